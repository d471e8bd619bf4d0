"""Has each node try the overlay data path to a few others, and stores what is wrong.

The leader chooses the peers, because it knows which nodes can answer: not those that are down or
still joining. A node's work does not grow with the cluster.

A new node is unreached until one of its probes has passed to a witness: a node that is not.
"""

import asyncio
import contextlib
import itertools
import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from common.clock import Clock
from common.errors import ShoalError
from common.model.node import Node, NodeCheckResults, NodeState, UnreachablePeer
from common.protocol import validate_agent_reports
from common.protocol.overlay_probes import SAMPLES, PathCheck, PathReport
from common.protocol.timeouts import ANSWER_S, WORK_S
from manager.store.node_version_checks import cluster_supports
from manager.store.store import Store, Tx

log = logging.getLogger(__name__)

CHECK_S = 10.0  # seconds between two checks of a node
CHECKS_PER_S = 100  # in a large cluster, that time is so long that the leader gets no more reports
SUSPECT_SHARE = 0.2  # while a loss is not confirmed yet, the next check follows this much sooner
NEW_PEERS = 2  # number of peers that are chosen at random for each check
LOST_MAX = 3  # maximum number of lost paths that a node tries again, and that are stored for it
MISSES = 3  # a path counts as lost after this many checks in a row
# The same for a tunnel. These take over 20 s: WireGuard replaces a dead session only after 15 s.
TUNNEL_MISSES = 8
LOSS_CHECKS = 5  # a path is lossy once `MISSES` of so many checks lost packets, and until none did
CLOCK_S = 5  # clocks may differ by less than this many seconds
# A join waits for the first probes. So while a node cannot send them yet, or is unreached, this
# many checks of its session follow each other quickly.
QUICK_CHECKS = 20
# The pause between these checks grows by this many seconds each time.
QUICK_S = 0.02


def clock_offset(asked: float, report: PathReport, answered: float, known: int) -> int:
    """Return by how many seconds a node's clock is at least ahead (or behind: negative), or 0.

    The node read its clock between the leader's times `asked` and `answered`, so slow messages
    cannot cause an offset. `known` is the last result; it is kept if it is about right.
    """
    offset = min(report.began - asked, 0) + max(report.ended - answered, 0)
    if known and abs(offset - known) < CLOCK_S / 2:
        return known
    return round(offset) if abs(offset) >= CLOCK_S else 0


@dataclass
class _MissedProbes:
    """The checks in a row in which the session `peer` did not answer a node's probes."""

    peer: "_Session"
    reports: int  # the number of the peer's reports at the last check that was counted
    count: int = 1


@dataclass
class _Session:
    send: Callable[[PathCheck], None]
    source: str  # the address from which the node has connected
    reports: int = 0
    last: PathReport | None = None
    misses: dict[str, _MissedProbes] = field(default_factory=dict)
    # Node id -> for each of the last checks, whether it lost some packets
    losses: dict[str, tuple[bool, ...]] = field(default_factory=dict)
    # Node id -> the checks in a row in which it answered through the overlay, but not in the tunnel
    tunnel_misses: dict[str, int] = field(default_factory=dict)
    answer: asyncio.Future[PathReport] | None = None
    number: int = 0
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)  # one request at a time

    @property
    def can_probe(self) -> bool:
        return self.last is not None and self.last.probes

    @property
    def has_suspects(self) -> bool:
        in_tunnel = any(count < TUNNEL_MISSES for count in self.tunnel_misses.values())
        return in_tunnel or any(miss.count < MISSES for miss in self.misses.values())


class ConnectivityChecks:
    """Runs the checks of all nodes that have a session with this leader."""

    def __init__(self, store: Store, clock: Clock, rng: random.Random) -> None:
        self._store = store
        self._clock = clock
        self._rng = rng
        self._sessions: dict[str, _Session] = {}
        # Cached node ids and the smallest MTU, shared by all checks. They expire at `_stale_at`.
        self._ids: list[str] = []
        self._mtu = 0
        self._stale_at = 0.0

    async def run(self, node_id: str, send: Callable[[PathCheck], None], source: str = "") -> None:
        """Check a node regularly, until cancelled at the end of its session."""
        session = self._sessions[node_id] = _Session(send, source)
        try:
            for count in itertools.count(1):
                try:
                    async with session.turn:
                        await self._check(node_id, session)
                except (TimeoutError, ShoalError) as error:
                    log.info("no check of the paths of node %s: %r", node_id, error)
                wait_s = max(CHECK_S, len(self._sessions) / CHECKS_PER_S)
                node = self._store.view().get(Node, node_id)
                is_unreached = node is not None and node.is_unreached
                if count < QUICK_CHECKS and (is_unreached or not session.can_probe):
                    wait_s = QUICK_S * count
                elif is_unreached or session.has_suspects:
                    wait_s *= SUSPECT_SHARE
                await asyncio.sleep(wait_s * self._rng.uniform(0.8, 1.2))
        finally:
            if self._sessions.get(node_id) is session:
                del self._sessions[node_id]

    def on_report(self, node_id: str, report: PathReport) -> None:
        """Accept a node's report, if it is the one that was asked for."""
        session = self._sessions.get(node_id)
        if (
            session
            and session.answer
            and not session.answer.done()
            and report.number == session.number
        ):
            session.answer.set_result(report)

    async def probe_now(self, peers: Mapping[str, Sequence[int]]) -> dict[str, PathReport]:
        """Have nodes probe at once: node id -> indexes of its peers. Return their reports.

        Nodes that send no probes in time are left out.
        """
        reports: dict[str, PathReport] = {}

        async def prepare(node_id: str, session: _Session) -> None:
            # A new node answers probes only after a check, and may lower the cluster's MTU.
            if not session.can_probe:
                await self._check(node_id, session)

        async def probe(node_id: str, session: _Session) -> None:
            if (report := await self._request_report(session, peers[node_id])).probes:
                reports[node_id] = report

        async def in_turn(step: Callable[[str, _Session], Awaitable[None]], node_id: str) -> None:
            if session := self._sessions.get(node_id):
                with contextlib.suppress(TimeoutError, ShoalError):
                    async with asyncio.timeout(ANSWER_S), session.turn:
                        await step(node_id, session)

        for step in (prepare, probe):
            async with asyncio.TaskGroup() as group:
                for node_id in peers:
                    group.create_task(in_turn(step, node_id))
        return reports

    async def _request_report(self, session: _Session, peers: Iterable[int]) -> PathReport:
        session.number += 1
        session.answer = asyncio.get_running_loop().create_future()
        session.send(PathCheck(number=session.number, mtu=self._mtu, peers=tuple(peers)))
        async with asyncio.timeout(WORK_S):
            report = await session.answer
        validate_agent_reports.check_data_path_report(report)
        return report

    async def _check(self, node_id: str, session: _Session) -> None:
        self._refresh()
        node = self._store.view().get(Node, node_id)
        if node is None:
            return
        known = node.checks or NodeCheckResults()
        was_lost = [path.node_id for path in known.lost]
        witnesses = self._witnesses() if known.is_unreached else []
        drawn = self._rng.sample(witnesses, min(NEW_PEERS, len(witnesses)))
        tunnels = *known.closed_tunnels, *session.tunnel_misses
        again = [*was_lost, *session.misses, *session.losses, *tunnels, *drawn]
        peers = self._peers(node_id, again)
        if known.is_unreached:  # two new nodes may reach only each other
            peers = {index: peer for index, peer in peers.items() if peer[0] in witnesses}
        asked = self._clock.now().timestamp()
        report = await self._request_report(session, peers)
        answered = self._clock.now().timestamp()
        session.last, session.reports = report, session.reports + 1
        before, session.misses = session.misses, {}
        if not report.probes:
            peers = {}
        has_passed = any(report.lost.get(index) != 0 for index in peers)
        cannot_tell = not witnesses or (report.mtu and not report.probes)  # no packet socket
        is_unreached = known.is_unreached and not has_passed and not cannot_tell
        lost = []
        for index, (id, peer) in peers.items():
            if (
                index in report.lost
                and self._sessions.get(id) is peer
                and len(session.misses) < LOST_MAX
            ):
                session.misses[id] = miss = _missed(before.get(id), peer, is_unreached)
                if miss.count >= MISSES or id in was_lost:
                    there = peer.last.refused if peer.last else ()
                    path = UnreachablePeer(node_id=id, largest=report.lost[index])
                    lost.append(replace(path, refused_here=report.refused, refused_there=there))
        # A new session of the peer, as after each change of its description, mends nothing.
        tried = {id for id, peer in peers.values() if self._sessions.get(id) is peer}
        untried = (path for path in known.lost if path.node_id not in tried)
        lost += (path for path in untried if self._may_be_up(path.node_id))
        dropped = {id: report.dropped.get(index, 0) for index, (id, _) in peers.items()}
        session.losses = _add_losses(session.losses, dropped)
        lossy = (id for id, n in session.losses.items() if sum(n) >= MISSES or id in known.lossy)
        silent = [id for index, (id, _) in peers.items() if index in report.closed_tunnels]
        names_source = lost and cluster_supports(self._store.view(), "overlay_check")
        found = NodeCheckResults(
            mtu=report.mtu or known.mtu,
            lost=tuple(sorted(lost[:LOST_MAX], key=lambda path: path.node_id)),
            lossy=tuple(sorted(lossy)),
            clock_s=clock_offset(asked, report, answered, known.clock_s),
            conntrack_full=report.conntrack_full,
            is_unreached=is_unreached,
            connects_from=session.source if names_source else "",
            closed_tunnels=self._closed_tunnels(session, known.closed_tunnels, tried, silent),
        )
        if found.mtu:
            self._mtu = min(self._mtu or found.mtu, found.mtu)
        if found != known:
            await self._store.update(partial(_store, node_id=node_id, checks=found))

    def _closed_tunnels(
        self, session: _Session, known: Sequence[str], tried: set[str], silent: Sequence[str]
    ) -> tuple[str, ...]:
        """Count the misses of a check, and return `NodeCheckResults.closed_tunnels`."""
        before = session.tunnel_misses
        session.tunnel_misses = {id: before.get(id, 0) + 1 for id in silent[:LOST_MAX]}
        if not cluster_supports(self._store.view(), "tunnel_check"):
            return ()
        kept = (id for id in known if id in silent or (id not in tried and self._may_be_up(id)))
        found = (id for id, count in session.tunnel_misses.items() if count >= TUNNEL_MISSES)
        return tuple(sorted([*dict.fromkeys((*kept, *found))][:LOST_MAX]))

    def _witnesses(self) -> list[str]:
        """Return the nodes that a new node probes, to show that the overlay reaches it.

        They are up, and reached themselves. One that cannot probe yet counts during its first
        checks, because it may only be starting.
        """
        unable = {
            id
            for id, session in self._sessions.items()
            if not session.can_probe and session.reports >= QUICK_CHECKS
        }
        return [
            node.id
            for node in self._store.view().find(Node)
            if node.index and not node.is_unreached and node.id not in unable
            if node.status.state is not NodeState.DOWN
        ]

    def _may_be_up(self, node_id: str) -> bool:
        node = self._store.view().get(Node, node_id)
        return node is not None and node.status.state is not NodeState.DOWN

    def _refresh(self) -> None:
        now = asyncio.get_running_loop().time()
        if now >= self._stale_at:
            self._stale_at = now + CHECK_S / 2
            self._ids = list(self._sessions)
            # Nodes that are down count, too: the MTU should not change with each reboot.
            checks = (node.checks for node in self._store.view().all(Node))
            self._mtu = min((one.mtu for one in checks if one and one.mtu), default=0)

    def _peers(self, node_id: str, again: list[str]) -> dict[int, tuple[str, _Session]]:
        """Return the nodes to probe, by index: those of `again` that can answer, and some more."""
        view, found = self._store.view(), {}
        drawn = self._rng.sample(self._ids, min(NEW_PEERS + 1, len(self._ids)))
        for id in (*again, *[id for id in drawn if id != node_id][:NEW_PEERS]):
            node, peer = view.get(Node, id), self._sessions.get(id)
            if node and peer and peer.can_probe:
                found[node.index] = id, peer
        return found


def _missed(before: _MissedProbes | None, peer: _Session, is_unreached: bool) -> _MissedProbes:
    """Count a check without an answer, if the peer has shown since the last one that it lives.

    For an unreached node, each check counts, because its join waits for the result.
    """
    if before is None or before.peer is not peer:
        return _MissedProbes(peer, peer.reports)
    if peer.reports == before.reports and not is_unreached:
        return before
    return _MissedProbes(peer, peer.reports, before.count + 1)


def _add_losses(
    before: Mapping[str, tuple[bool, ...]], dropped: Mapping[str, int]
) -> dict[str, tuple[bool, ...]]:
    """Return `_Session.losses` after a check. A peer that has answered no sample was just busy."""
    every = {
        id: (*before.get(id, ()), 0 < count < SAMPLES)[-LOSS_CHECKS:]
        for id, count in dropped.items()
    }
    return dict([item for item in every.items() if any(item[1])][:LOST_MAX])


def _store(tx: Tx, node_id: str, checks: NodeCheckResults) -> None:
    node = tx.get(Node, node_id)
    if node is not None:
        tx.put(replace(node, checks=checks))
