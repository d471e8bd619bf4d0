"""Routes with which `node add --restore` gets a cluster back from its recovery kit.

Both take the kit as their body, and each `version` is a value of the option --restore-version.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import msgspec
from aiohttp import web

from common.errors import Conflict, Invalid, ShoalError, Unverified, describe_error
from common.model.backups import RecoveryKit
from common.model.node import Node
from common.readiness_verdict import VerdictState
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.api.server.streaming import start_response
from node.membership.addresses.init_join_requests import IN_A_CLUSTER, InitRequest

Say = Callable[[str], Awaitable[None]]


class RecoveryRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon
        self._busy = asyncio.Lock()

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/shoal/swarm/recover", self.restore_state, endless=True),
            Route(
                "POST",
                "/shoal/nodes/recover",
                self.replace_lost_nodes,
                on_leader=True,
                endless=True,
            ),
        ]

    async def restore_state(self, request: web.Request) -> web.StreamResponse:
        """Restore the state and the images, and make this node the only manager."""
        # Imported on first use, because few daemons ever need them.
        from manager.backups.recovery.lost_volumes import RequestedVersions
        from node.membership.restore_from_kit import RecoveryKitRestore
        from worker.backups.restic import Restic
        from worker.backups.restic_container import ResticRunner

        daemon, kit = self._daemon, await params.read_body(request, RecoveryKit)
        wanted = RequestedVersions.parse(request.query.getall("version", []))
        dry_run = params.strict_flag(request, "dryRun")
        is_drill = params.strict_flag(request, "drill")
        asked = InitRequest(
            advertise_addr=request.query.get("advertiseAddr", ""),
            data_path_addr=request.query.get("dataPathAddr", ""),
        )

        async def work(say: Say) -> None:
            if daemon.swarm.state != "inactive":
                raise Conflict(IN_A_CLUSTER)
            restic = Restic(
                ResticRunner(daemon.engine, daemon.images, daemon.config), kit.repository
            )
            swarm, images = daemon.load_swarm(), daemon.images.shared
            restore = RecoveryKitRestore(
                swarm=swarm, restic=restic, images=images, say=say, is_drill=is_drill
            )
            await restore.run(kit, wanted, asked, dry_run=dry_run)

        return await self._with_progress(request, work)

    async def replace_lost_nodes(self, request: web.Request) -> web.StreamResponse:
        """Let each `node` take the place of lost ones, and restore their volumes.

        With `dryRun`, only check that the cluster was restored from the kit.
        """
        from manager.backups.recovery.cluster_recovery import ClusterRecovery, check_kit_matches
        from manager.backups.recovery.lost_volumes import RequestedVersions

        manager, kit = leading_manager(self._daemon), await params.read_body(request, RecoveryKit)
        wanted = RequestedVersions.parse(request.query.getall("version", []))
        plan = check_kit_matches(manager.store.view(), kit)
        if params.strict_flag(request, "dryRun"):
            return json_response({"IsRecovering": plan.is_recovering, "IsDrill": plan.is_drill})
        if not (ids := request.query.getall("node", [])):
            raise Invalid("parameter node is missing: give the id of each new machine's node")

        async def work(say: Say) -> None:
            await ClusterRecovery(
                store=manager.store,
                asks=manager.dispatcher.local_volumes,
                nodes=manager.api.nodes,
                answers=self._answers,
                clock=self._daemon.clock,
                say=say,
                routes=manager.leader_components.routes,
            ).run(kit, ids, wanted)

        return await self._with_progress(request, work)

    async def _answers(self, node: Node) -> bool:
        """Whether `node` itself answers. A new machine may have its address."""
        from common.protocol.manager_addresses import ManagerListNotice
        from manager.dispatcher.manager_announcements import announce_managers

        if (member := self._daemon.swarm.member) is None or not node.listener:
            return False
        try:
            await announce_managers(member.trust.client, node, ManagerListNotice())
        except ShoalError:
            return False
        return True

    async def _with_progress(
        self, request: web.Request, work: Callable[[Say], Awaitable[None]]
    ) -> web.StreamResponse:
        """Send what `work` says as JSON objects, in the form of a move's progress."""
        response = await start_response(request, "application/json")

        async def send(report: dict[str, object]) -> None:
            with contextlib.suppress(ConnectionError):  # this handler is about to be cancelled
                await response.write(msgspec.json.encode(report) + b"\n")

        if self._busy.locked():
            await send({"Step": "waiting for the end of an earlier attempt"})
        try:
            async with self._busy:
                await work(lambda text: send({"Step": text}))
        except Unverified as error:
            await send({"Error": str(error), "Verdict": VerdictState.UNVERIFIED})
        except (ShoalError, OSError) as error:
            is_empty = self._daemon.swarm.state == "inactive"
            text = str(error) if isinstance(error, ShoalError) else describe_error(error)
            await send({"Error": text + "\nNo cluster was created." * is_empty})
        else:
            await send({"IsDone": True})
        await response.write_eof()
        return response
