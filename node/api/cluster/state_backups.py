"""Routes for backups: the state of the cluster as one encrypted file."""

import random
import tempfile
from typing import TYPE_CHECKING, BinaryIO

from aiohttp import web

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.errors import Conflict, Unavailable
from node.api.cluster.leader_routing import (
    check_store_loaded,
    mark_response_stale,
    require_manager,
    sync_with_leader,
)
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.api.server.streaming import ResponseWriter
from node.membership.addresses.init_join_requests import IN_A_CLUSTER, InitRequest

if TYPE_CHECKING:
    from manager.manager import Manager

# The backup key is sent in a header, because proxies write query parameters to their logs.
KEY_HEADER = "X-Shoal-Backup-Key"
_CHUNK = 1 << 20
_AT_ONCE = 4  # highest number of simultaneous backups; each keeps a state of the cluster in memory
# A client may pause the download of a backup for this long. The backup's state stays in memory
# until the download ends.
_IDLE_S = 60.0


class StateBackupRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon
        self._running = 0

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/swarm/backup", self.backup),
            Route(
                "POST", "/shoal/swarm/backup-key", self.get_backup_key, on_leader=True, stale=True
            ),
            Route("POST", "/shoal/swarm/restore", self.restore),
        ]

    async def backup(self, request: web.Request) -> web.StreamResponse:
        """Send a backup of the state that this manager has, whether it leads or not.

        If no leader can be reached, newer changes may be missing, and the response says so.
        """
        manager = require_manager(self._daemon)
        if self._running >= _AT_ONCE:
            raise Unavailable(
                f"{_AT_ONCE} backups are already running on this manager; wait until one has ended"
            )
        self._running += 1
        try:
            return await self._send(request, manager)
        finally:
            self._running -= 1

    async def _send(self, request: web.Request, manager: "Manager") -> web.StreamResponse:
        # Imported on first use, because only managers need it.
        from manager.state_backups.online_backup import live_backup

        if not (is_current := await sync_with_leader(manager)):
            check_store_loaded(manager)
        pieces = live_backup(
            manager.store,
            manager.node_id,
            manager.raft.status.term,
            self._daemon.clock.now(),
            is_current=is_current,
        )
        sink = ResponseWriter(
            request=request, content_type="application/octet-stream", headers={}, idle_s=_IDLE_S
        )
        if not is_current:
            mark_response_stale(sink.response, manager)
        async with sink:
            while piece := await run_in_thread_shielded(next, pieces, b""):
                await sink.write(piece)
        return sink.response

    async def get_backup_key(self, request: web.Request) -> web.StreamResponse:
        """Return the cluster's backup key. The first call creates the key; `rotate` replaces it."""
        from common.state_backups.backup_key import new_backup_key, parse_backup_key
        from manager.state_backups.encryption_key import ensure_backup_key

        rng = random.SystemRandom()
        key = await ensure_backup_key(
            leading_manager(self._daemon).store,
            lambda: new_backup_key(rng),
            rotate=params.strict_flag(request, "rotate"),
        )
        return json_response({"BackupKey": key, "ID": parse_backup_key(key).id})

    async def restore(self, request: web.Request) -> web.StreamResponse:
        """Make this node the only manager of the cluster whose backup is in the body.

        With `dryRun`, change nothing, and return the effects of a restore and the reasons against
        it.
        """
        from manager.state_backups.restore import read_backup

        asked = InitRequest(
            listen_addr=request.query.get("listenAddr", ""),
            advertise_addr=request.query.get("advertiseAddr", ""),
            data_path_addr=request.query.get("dataPathAddr", ""),
        )
        is_dry_run = params.strict_flag(request, "dryRun")
        if not is_dry_run and self._daemon.swarm.state != "inactive":
            raise Conflict(IN_A_CLUSTER)
        key = request.headers.get(KEY_HEADER, "")
        with tempfile.TemporaryFile(dir=self._daemon.config.state_dir) as file:
            async for chunk in request.content.iter_chunked(_CHUNK):
                await run_in_thread_shielded(_append, file, chunk)
            file.seek(0)
            backup = await read_in_thread(read_backup, file, "the backup", key)
        from node.membership.recover_cluster import preview_restore, restore_cluster

        swarm = self._daemon.load_swarm()
        plan = await (preview_restore if is_dry_run else restore_cluster)(swarm, backup, asked)
        return json_response(plan)


def _append(file: BinaryIO, data: bytes) -> None:
    try:
        file.write(data)
    except OSError as error:
        raise Unavailable(f"the backup does not fit on this disk: {error.strerror}") from error
