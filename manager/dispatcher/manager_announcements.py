"""Sends the addresses of all managers to nodes that have no session with the leader.

A node without a session searches for managers at the last addresses that it got. If the cluster was
restored on another machine, all of these addresses may be wrong. Then only the leader can contact
the node.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable

import msgspec

from common.backoff import Backoff
from common.errors import NotLeader, ShoalError
from common.model.node import Node
from common.protocol.manager_addresses import PATH, ManagerListNotice, ManagerListReply
from common.protocol.timeouts import CONNECT_S
from common.wire import rpc
from manager.dispatcher.node_status import list_managers
from manager.store.store import Store

log = logging.getLogger(__name__)

LOOK_S = 1.0  # seconds between two searches for nodes without a session with this manager
MOST_S = 60.0  # maximum number of seconds between two notices to a node
AT_ONCE = 32  # maximum number of nodes that get a notice at the same time


class AnnouncementSchedule:
    """Decides which nodes get a notice with the managers' addresses now."""

    def __init__(self) -> None:
        # Node id -> time of the next notice to this node, and the delays between further notices
        self._waits: dict[str, tuple[float, Backoff]] = {}

    def take_due_nodes(self, apart: Iterable[Node], now: float) -> list[Node]:
        """Return at most AT_ONCE nodes that get a notice now, and plan their next notice.

        `apart` has the nodes with a cluster listener, but without a session with this manager.
        """
        known, self._waits = self._waits, {}
        due: list[Node] = []
        for node in apart:
            at, backoff = known.get(node.id) or (now, Backoff(LOOK_S, MOST_S))
            if at <= now and len(due) < AT_ONCE:
                due.append(node)
                at = now + backoff.next_delay_s()
            self._waits[node.id] = at, backoff
        return due


class ManagerAnnouncer:
    """Sends the managers' addresses to nodes without a session, while this manager leads."""

    def __init__(self, store: Store, client: rpc.Client, listener_of: Callable[[str], str]) -> None:
        """`listener_of` returns the address of a node.

        It returns "" if the node has no session with this manager, and raises NotLeader while this
        manager does not lead.
        """
        self._store = store
        self._client = client
        self._listener_of = listener_of
        self._schedule = AnnouncementSchedule()

    async def run(self) -> None:
        """Search for nodes without a session until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(LOOK_S)
            view = self._store.view()
            try:
                apart = [
                    node
                    for node in view.all(Node)
                    if node.listener and not self._listener_of(node.id)
                ]
            except NotLeader:
                continue
            if due := self._schedule.take_due_nodes(apart, loop.time()):
                known = list_managers(view)
                notice = ManagerListNotice(managers=known, index=view.version)
                await asyncio.gather(*(self._notify(node, notice) for node in due))

    async def _notify(self, node: Node, notice: ManagerListNotice) -> None:
        try:
            other = await announce_managers(self._client, node, notice)
        except ShoalError as error:
            log.debug("cannot reach node %s: %s", node.id, error)
            return
        if other and other not in {manager.address for manager in notice.managers}:
            log.warning(
                "node %s follows a manager of another cluster with the same certificates: %s. One "
                "of the two was restored from a backup, and the older one ends by itself soon",
                node.description.hostname or node.id,
                other,
            )


async def announce_managers(client: rpc.Client, node: Node, notice: ManagerListNotice) -> str:
    """Send `notice` to `node`.

    Return the address of the manager with which the node has a session, or "".

    Raises ShoalError.
    """
    answer = await client.call(
        node.listener, "POST", PATH, notice, host=node.id, timeout_s=CONNECT_S
    )
    try:
        return msgspec.json.decode(answer, type=ManagerListReply).connected_to
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return ""
