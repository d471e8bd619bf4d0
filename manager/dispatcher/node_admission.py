"""Decides whether a node gets a session, and stores the node's description."""

import asyncio
import contextlib
import datetime as dt
import logging
from collections.abc import Callable

from msgspec.structs import replace

from common.errors import Invalid, ShoalError
from common.ids import IdGenerator
from common.model.cluster import Cluster, max_node_count
from common.model.node import Node
from common.protocol import validate_agent_reports
from common.protocol.dispatcher import (
    PROTOCOL_VERSION,
    FromAgent,
    Hello,
    Redirect,
    Refused,
    UnknownMessage,
    Welcome,
)
from common.protocol.node_resources import ResourceReport
from common.protocol.timeouts import ANSWER_S
from common.release_versions import describe_mismatch, is_compatible, release_for_agent
from common.version import VERSION
from manager.ca import revocation, root_rotation
from manager.ca.authority import node_removed_error
from manager.dispatcher import duplicate_nodes, node_status
from manager.dispatcher.agent_connection import AgentConnection
from manager.dispatcher.node_registry import NodeRegistry, event_loop_time
from manager.dispatcher.volume_reports import VolumeReports
from manager.scheduler.resource_reports import ResourceReports
from manager.store.store import Store, Tx

log = logging.getLogger(__name__)

WARNINGS_S = 2.0  # shortest time between two writes of a session's warnings


class NodeAdmission:
    """Checks the first message (hello) of each session, and registers the node."""

    def __init__(
        self,
        *,
        store: Store,
        ids: IdGenerator,
        heard: Callable[[str], None],
        nodes: NodeRegistry,
        now: Callable[[], dt.datetime],
        volume_reports: VolumeReports,
        resources: ResourceReports,
    ) -> None:
        """`heard(node_id)` is called when a node of the cluster registers."""
        self._nodes = nodes
        self._store = store
        self._resources = resources
        self._ids = ids
        self._heard = heard
        self._now = now
        self._volume_reports = volume_reports

    async def admit(
        self, node_id: str, hello: FromAgent | UnknownMessage
    ) -> Welcome | Refused | Redirect:
        """Return the answer to the hello of a node whose certificate has been checked.

        If the answer is a Welcome, the node is stored as READY. If the node gets no index in time,
        it is refused and set to DOWN.
        """
        if not isinstance(hello, Hello):
            return Refused(reason="the first message of a session must be hello")
        if hello.protocol != PROTOCOL_VERSION:
            return Refused(
                reason=f"the manager uses protocol {PROTOCOL_VERSION}, the agent"
                f" {hello.protocol}; install the same release of Shoal on both"
            )
        try:
            validate_agent_reports.check_hello(hello)
        except Invalid as error:
            return Refused(reason=str(error))
        # Before the rate limit, of which a copy must not use up the original's share
        if refused := await duplicate_nodes.refuse_if_duplicate(self._nodes, node_id, hello):
            return refused
        rate = self._nodes.records[node_id].registrations
        if not rate.admit(event_loop_time(), self._nodes.liveness.period_s):
            return Refused(reason="too many registrations; slow down")
        release = hello.description.engine.engine_version
        if release and not is_compatible(release):
            return await self._refuse_release(node_id, hello)
        # Before the node is stored as READY, which lets the scheduler use it
        self.on_resources(node_id, hello.resources)
        try:
            node = await self._register(node_id, hello)
        except TimeoutError:
            reason, now = self._no_index(), self._now()
            # The node's status tells users why the node gets no tasks.
            with contextlib.suppress(ShoalError):
                await self._store.update(
                    lambda tx: node_status.set_down(tx, [node_id], now, reason)
                )
            return Refused(reason=reason)
        except ShoalError as error:
            log.info("cannot register node %s: %s", node_id, error)
            return Redirect(leader=None)
        if node is None:
            return Refused(reason=str(node_removed_error(node_id)), removed=True)
        return self._welcome(node)

    async def _refuse_release(self, node_id: str, hello: Hello) -> Refused:
        """Refuse a node whose release is too old or too new, and tell users in its status."""
        reason = describe_mismatch(hello.description.engine.engine_version, VERSION)
        with contextlib.suppress(ShoalError):  # the node asks again
            await self._store.update(lambda tx: node_status.set_refused(tx, node_id, hello, reason))
        return Refused(reason=reason)

    def on_resources(self, node_id: str, report: ResourceReport | None) -> None:
        """Put a report into the leader's table. After an invalid one, the node has none."""
        if report is not None and not validate_agent_reports.is_valid_resource_report(report):
            log.warning("ignoring an invalid resource report of node %s", node_id)
            report = None
        self._resources.put(node_id, report)

    def on_warnings(self, connection: AgentConnection, warnings: tuple[str, ...]) -> None:
        """Pass changed warnings to `store_warnings`, if a hello with them would be valid."""
        described = replace(connection.hello.description, warnings=warnings)
        hello = replace(connection.hello, description=described)
        try:
            validate_agent_reports.check_hello(hello)
        except Invalid as error:
            connection.end(Refused(reason=str(error)))
        else:
            connection.hello = hello
            connection.warned.set()

    async def store_warnings(self, connection: AgentConnection) -> None:
        """Store the node's warnings when they change, until cancelled at the session's end."""
        node_id = connection.node_id

        def write(tx: Tx) -> None:
            # The hello of the node's next session has newer warnings.
            if not connection.ended and node_id not in self._nodes.registering:
                connection.warned.clear()
                node_status.set_warnings(tx, node_id, connection.hello.description.warnings)

        while True:
            await connection.warned.wait()
            try:
                await self._store.update(write)
            except ShoalError as error:
                log.info("cannot store the warnings of node %s: %s", node_id, error)
                connection.warned.set()
            await asyncio.sleep(WARNINGS_S)

    async def _register(self, node_id: str, hello: Hello) -> Node | None:
        """Store the description that the node sent, and set the node to READY.

        Return the stored node, or None if it was removed from the cluster. Raises TimeoutError if
        the node gets no index, and the errors of Store.update.
        """
        if self._store.view().get(Node, node_id) is None:
            # A node that is told that it was removed never tries again. So look for it in a
            # transaction: a majority of the managers confirms what the transaction has read.
            known = await self._store.update(lambda tx: tx.get(Node, node_id) is not None)
            if not known:
                return None
        if not await self._wait_for_index(node_id, hello):
            return None
        self._nodes.registering.append(node_id)
        try:
            await self._volume_reports.on_node_connected(node_id, hello.volume_report)
            self._heard(node_id)
            await self._store.update(lambda tx: node_status.set_ready(tx, node_id, hello))
            self._heard(node_id)
        finally:
            self._nodes.registering.remove(node_id)
        return self._store.view().get(Node, node_id)

    async def _wait_for_index(self, node_id: str, hello: Hello) -> bool:
        """Wait until the allocator has assigned the node's index, the number of its subnet.

        Return False if the node was removed. Raises TimeoutError after ANSWER_S, and the errors of
        Store.update.
        """
        node = self._store.view().get(Node, node_id)
        if node is not None and not node.index:
            # The allocator gives an index only to nodes that have described their networks.
            await self._store.update(lambda tx: node_status.set_ready(tx, node_id, hello))
        async with asyncio.timeout(ANSWER_S):
            with self._store.watch() as watcher:
                while (node := self._store.view().get(Node, node_id)) and not node.index:
                    await watcher.wait()
        return node is not None

    def _no_index(self) -> str:
        """Return an error text that explains why the allocator gave the new node no index."""
        view = self._store.view()
        cluster = next(iter(view.find(Cluster)), None)
        taken = sum(bool(node.index) for node in view.find(Node))
        if cluster is None or taken < (room := max_node_count(cluster.node_pool)):
            return "the managers have not assigned a subnet to the node yet; try again"
        return (
            f"the cluster has the {room} nodes that its node_pool {cluster.node_pool} has subnets"
            " for; remove nodes that are gone (node rm)"
        )

    def _welcome(self, node: Node) -> Welcome:
        view = self._store.view()
        cluster = next(iter(view.find(Cluster)), None)
        return Welcome(
            session_id=self._ids.new(),
            node_id=node.id,
            heartbeat_s=self._nodes.liveness.period_s,
            role=node.spec.role.value,
            managers=self._nodes.managers,
            node_index=node.index,
            node_pool="" if cluster is None else cluster.node_pool,
            data_path_port=0 if cluster is None else cluster.data_path_port,
            trust=root_rotation.build_trust_update(view, node),
            ingress=node_status.ingress_network_name(view),
            revoked=revocation.revocation_list(view, self._now()),
            release=release_for_agent(node.description.engine.engine_version),
        )
