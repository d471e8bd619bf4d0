"""Routes of /swarm: creating, joining, changing and leaving a cluster."""

from typing import Any

from aiohttp import web

from common.errors import Invalid, Unavailable
from common.model.base import Model, to_builtins
from common.model.caller_context import non_admin_caller
from common.model.cluster import Cluster, ClusterSpec
from common.reason_codes import Reason
from node.api.cluster.services import leading_manager
from node.api.cluster.spec_validation import check_log_driver
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.host.node_description import tls_info
from node.membership.addresses.init_join_requests import InitRequest, JoinRequest


class UnlockRequest(Model, frozen=True, kw_only=True):
    """The body of `POST /swarm/unlock`."""

    unlock_key: str = ""


class SwarmRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/swarm", self.inspect, on_leader=True, stale=True),
            Route("POST", "/swarm/init", self.init),
            Route("POST", "/swarm/join", self.join),
            Route("POST", "/swarm/leave", self.leave),
            Route("POST", "/swarm/unlock", self.unlock),
            Route("GET", "/swarm/unlockkey", self.get_unlock_key, on_leader=True),
            Route("POST", "/swarm/update", self.update, on_leader=True),
        ]

    async def init(self, request: web.Request) -> web.StreamResponse:
        from node.membership.create_cluster import create_cluster
        from node.membership.recover_cluster import force_new_cluster, preview_force_new_cluster

        asked = await params.read_body(request, InitRequest)
        if params.strict_flag(request, "dryRun"):
            if not asked.force_new_cluster:
                raise Invalid("dryRun can only be used with ForceNewCluster")
            return json_response(await preview_force_new_cluster(self._daemon.load_swarm()))
        if asked.force_new_cluster and self._daemon.swarm.state != "inactive":
            return json_response(await force_new_cluster(self._daemon.load_swarm(), asked))
        self._refuse_member()
        check_log_driver(asked.spec.task_defaults.log_driver, self._daemon.config)
        return json_response(await create_cluster(self._daemon.load_swarm(), asked))

    async def join(self, request: web.Request) -> web.StreamResponse:
        from node.membership.join_cluster import join_cluster

        self._refuse_member()
        asked = await params.read_body(request, JoinRequest)
        if warnings := await join_cluster(self._daemon.load_swarm(), asked):
            return json_response({"Warnings": warnings})
        return web.Response(status=200)

    def _refuse_member(self) -> None:
        if self._daemon.swarm.state != "inactive":
            self._daemon.swarm.check_unlocked()
            raise Unavailable(
                'This node is already part of a swarm. Use "swarm leave" to leave this swarm '
                "and join another one.",
                reason=Reason.ALREADY_MEMBER,
            )

    async def leave(self, request: web.Request) -> web.StreamResponse:
        from node.membership.leave_cluster import leave_cluster

        if self._daemon.swarm.state == "inactive":
            raise Unavailable("This node is not part of a swarm")
        await leave_cluster(self._daemon.load_swarm(), force=params.flag(request, "force"))
        return web.Response(status=200)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        return json_response(
            cluster_json(leading_manager(self._daemon).api.cluster.get(), tokens=True)
        )

    async def update(self, request: web.Request) -> web.StreamResponse:
        spec = await params.read_body(request, ClusterSpec)
        api = leading_manager(self._daemon).api.cluster
        if spec.task_defaults != api.get().spec.task_defaults:
            check_log_driver(spec.task_defaults.log_driver, self._daemon.config)
        cluster = await api.update(
            spec,
            params.object_version(request),
            rotate_worker_token=params.strict_flag(request, "rotateWorkerToken"),
            rotate_manager_token=params.strict_flag(request, "rotateManagerToken"),
            rotate_unlock_key=params.strict_flag(request, "rotateManagerUnlockKey"),
        )
        if (member := self._daemon.swarm.member) is not None:
            await member.lock.wait_applied(cluster.version.index)
        return web.Response(status=200)

    async def unlock(self, request: web.Request) -> web.StreamResponse:
        await self._daemon.load_swarm().unlock(
            (await params.read_body(request, UnlockRequest)).unlock_key
        )
        return web.Response(status=200)

    async def get_unlock_key(self, request: web.Request) -> web.StreamResponse:
        """Return the unlock key. It is empty if autolock is off."""
        return json_response(
            {"UnlockKey": leading_manager(self._daemon).api.cluster.get().unlock_key}
        )


def cluster_json(cluster: Cluster, *, tokens: bool) -> dict[str, Any]:
    """Return the cluster in the form of Docker's API, without its secret keys.

    With `tokens`, it contains the join tokens.
    """
    data: dict[str, Any] = to_builtins(cluster)
    for private in ("RootCA", "UnlockKey", "BackupKey", "RemovedNodes", "NodePool", "Ingress"):
        data.pop(private, None)
    if non_admin_caller():  # the options of a log driver may have a password
        data["Spec"]["TaskDefaults"] = {}
    data |= {
        "TLSInfo": to_builtins(tls_info(cluster.root_ca.target_root.encode())),
        "RootRotationInProgress": cluster.root_ca.is_rotating,
        "DataPathPort": cluster.data_path_port,
        "DefaultAddrPool": list(cluster.default_addr_pool),
        "SubnetSize": cluster.subnet_size,
        "Release": cluster.release,
    }
    if tokens:
        data["JoinTokens"] = {
            "Worker": cluster.root_ca.join_token_worker,
            "Manager": cluster.root_ca.join_token_manager,
        }
    return data
