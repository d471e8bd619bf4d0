"""Routes of /shoal/backups: backups in a restic repository. Not in Docker's API.

Each parameter `name` is a volume, a service, a stack or /cluster. Long requests send their progress
as JSON objects, of which the last has `IsDone` or `Error`.
"""

from typing import TYPE_CHECKING

from aiohttp import web
from msgspec.structs import replace

from common.cpu_offload import run_in_thread
from common.errors import Invalid
from common.model.backups import BackupPlanCreate, backup_version
from common.protocol.exec import ExecRequest
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.progress import send_progress
from node.api.server.route import Route, json_response

if TYPE_CHECKING:
    from manager.backups.restore.node_recovery import NodeRecovery
    from manager.backups.restore.request import RestoreRequest


class BackupRepositoryRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/backups", self.overview, on_leader=True, stale=True),
            Route("POST", "/shoal/backups", self.enable, on_leader=True, endless=True),
            Route("DELETE", "/shoal/backups", self.disable, on_leader=True),
            Route("GET", "/shoal/backups/kit", self.recovery_kit, on_leader=True),
            Route(
                "GET", "/shoal/backups/versions", self.list_versions, on_leader=True, endless=True
            ),
            Route("POST", "/shoal/backups/run", self.run_backup, on_leader=True, endless=True),
            Route("POST", "/shoal/backups/check", self.check_backups, on_leader=True, endless=True),
            Route("POST", "/shoal/backups/restore", self.restore, on_leader=True, endless=True),
            Route(
                "GET",
                "/shoal/backups/silent-homes",
                self.list_silent_homes,
                on_leader=True,
                endless=True,
            ),
            Route(
                "GET", "/shoal/nodes/{id}/recover", self.plan_recovery, on_leader=True, endless=True
            ),
            Route(
                "POST", "/shoal/nodes/{id}/recover", self.recover_node, on_leader=True, endless=True
            ),
            # Earlier releases would ignore `path` and restore everything, but refuse this route.
            Route(
                "POST", "/shoal/backups/restore-path", self.restore, on_leader=True, endless=True
            ),
            Route(
                "POST",
                "/shoal/backups/copy-from",
                self.copy_from_backup,
                on_leader=True,
                endless=True,
            ),
        ]

    async def overview(self, request: web.Request) -> web.StreamResponse:
        from manager.backups.coverage import overview  # only managers need it

        view, now = leading_manager(self._daemon).store.view(), self._daemon.clock.now()
        return json_response(await run_in_thread(lambda: overview(view, now)))

    async def enable(self, request: web.Request) -> web.StreamResponse:
        asked = await params.read_body(request, BackupPlanCreate)
        return await send_progress(
            request, leading_manager(self._daemon).leader_components.plans.enable(asked)
        )

    async def disable(self, request: web.Request) -> web.StreamResponse:
        await leading_manager(self._daemon).leader_components.plans.disable()
        return web.Response(status=204)

    async def recovery_kit(self, request: web.Request) -> web.StreamResponse:
        return json_response(leading_manager(self._daemon).leader_components.plans.recovery_kit())

    async def list_versions(self, request: web.Request) -> web.StreamResponse:
        backups = leading_manager(self._daemon).leader_components.backups
        return json_response(await backups.list_snapshots(request.query.getall("name", [])))

    async def run_backup(self, request: web.Request) -> web.StreamResponse:
        """Each `allowEmpty` names a volume that may have become empty since its last backup."""
        names, empty = request.query.getall("name", []), request.query.getall("allowEmpty", [])
        backups = leading_manager(self._daemon).leader_components.backups
        return await send_progress(request, backups.back_up(names, empty))

    async def check_backups(self, request: web.Request) -> web.StreamResponse:
        backups = leading_manager(self._daemon).leader_components.backups
        return await send_progress(request, backups.verify(request.query.getall("name", [])))

    async def restore(self, request: web.Request) -> web.StreamResponse:
        """Like `POST /shoal/services/{id}/restore`. `from` names another stack or volume."""
        if request.path.endswith("-path") and not request.query.get("path"):
            raise Invalid("parameter path is missing: give a file or directory")
        return await restore_from_repository(self._daemon, request, _one_name(request))

    async def list_silent_homes(self, request: web.Request) -> web.StreamResponse:
        """Check a restore, and list the nodes that its parameter `stopped` has to name.

        With `job`, it is that of `POST /shoal/services/{id}/restore`.
        """
        asked = replace(_read(request, _one_name(request)), prefers_job=params.flag(request, "job"))
        restores = leading_manager(self._daemon).leader_components.restores
        return json_response(await restores.find_silent_homes(asked))

    async def plan_recovery(self, request: web.Request) -> web.StreamResponse:
        """List the volumes that wait for a lost node, and where each would be restored."""
        return json_response(await self._recovery(request).plan())

    async def recover_node(self, request: web.Request) -> web.StreamResponse:
        """Restore each VOLUME=NODE in `to`, all or none. `stopped` has to name the lost node."""
        targets = dict(pair.partition("=")[::2] for pair in request.query.getall("to", []))
        stopped = request.query.getall("stopped", [])
        return await send_progress(request, await self._recovery(request).start(targets, stopped))

    def _recovery(self, request: web.Request) -> "NodeRecovery":
        from manager.backups.restore.node_recovery import NodeRecovery  # only managers need it

        manager = leading_manager(self._daemon)
        restores = manager.leader_components.restores
        return NodeRecovery(
            manager.store,
            restores,
            request.match_info["id"],
            may_be_empty=request.query.getall("allowEmpty", []),
            old_home_flags=_old_home_flags(request),
        )

    async def copy_from_backup(self, request: web.Request) -> web.StreamResponse:
        """Like `POST /services/{id}/copy-from`, for `path` in the backup `version`."""
        manager = leading_manager(self._daemon)
        node_id, transfer = await manager.leader_components.restores.prepare_download(
            _read(request, _one_name(request))
        )
        wanted = ExecRequest(request_id="", task_id="", command=(), transfer=transfer)
        id = manager.dispatcher.execs.create(node_id, wanted).request.request_id
        return json_response(
            {"Id": id, "Version": backup_version(transfer.snapshot.made_at)}, status=201
        )


async def restore_from_repository(
    daemon: Backend, request: web.Request, name: str, *, prefers_job: bool = False
) -> web.StreamResponse:
    asked = replace(_read(request, name), prefers_job=prefers_job)
    restores, background = (
        leading_manager(daemon).leader_components.restores,
        params.flag(request, "background"),
    )
    return await send_progress(request, await restores.restore(asked, background=background))


def _one_name(request: web.Request) -> str:
    if len(names := request.query.getall("name", [])) != 1 or not names[0]:
        raise Invalid("give the parameter name once: a service, a volume or a stack")
    return names[0]


def _read(request: web.Request, name: str) -> "RestoreRequest":
    from manager.backups.restore.request import RestoreRequest  # only managers need it

    return RestoreRequest(
        name=name,
        version=request.query.get("version", "") or "latest",
        to=request.query.get("to", ""),
        source=request.query.get("from", ""),
        path=request.query.get("path", ""),
        may_be_empty=tuple(request.query.getall("allowEmpty", [])),
        stopped_nodes=tuple(request.query.getall("stopped", [])),
        old_home_flags=_old_home_flags(request),
    )


def _old_home_flags(request: web.Request) -> tuple[str, ...]:
    """Return the flags that advised commands have to repeat. They have no other effect here."""
    flags = ["--machine-is-off"] if params.flag(request, "machineIsOff") else []
    if host := request.query.get("oldHost"):
        flags += ("--old-host", host)
    return tuple(flags)
