"""Has a second node keep the image of each service that runs on only one node, and can move.

If that node is lost, the successors get the image from the copy, whatever the registry does.
Nothing is stored: nodes report their copies in each session, and all leaders rank nodes alike.
All nodes also learn which images the services name, so that their clean-ups keep these.
"""

import asyncio
import datetime as dt
import hashlib
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from common.clock import Clock
from common.docker.image_reference import is_shared_image, parse
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol.layer_peers import HOLDERS_MAX, ImagePeer, KeepImages, KeptImages, SpareImage
from manager.dispatcher.assignments.task_index import TaskIndex
from manager.dispatcher.node_registry import NodeRegistry, event_loop_time
from manager.scheduler.filters import FilterKind, filters_for_task, passes_filters
from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.task_resources import required_resources
from manager.specs.local_volumes import ANYWHERE
from manager.store.store import Store
from manager.store.view import View
from manager.volume_rules import homes, sharing

CHECK_S = 5.0
RETRY_S = 300.0  # a node that could not keep an image is not asked for it again for this long
# A changed service gets its copy only after this time, so that the copy slows no release.
SETTLE = dt.timedelta(seconds=10)
_UPDATING = ("updating", "rollback_started")
# These depend on other tasks, which will have changed by the time that the copy is needed.
_PASSING = (
    FilterKind.RESOURCES,
    FilterKind.HOST_PORTS,
    FilterKind.MAX_REPLICAS,
    FilterKind.VOLUMES,
)


class _Need(NamedTuple):
    """An image of a service. `task` is one that uses it; `running` has one node at most."""

    image: str
    service: Service
    task: Task
    running: frozenset[str]


class _Attempt(NamedTuple):
    """A request for a copy. Without sources, it only finds a copy that the node has forgotten."""

    node_id: str
    image: str
    has_sources: bool


class SpareImages:
    """Chooses the nodes for spare copies, and knows which nodes have them."""

    def __init__(self, store: Store, clock: Clock, nodes: NodeRegistry, index: TaskIndex) -> None:
        self._store = store
        self._clock = clock
        self._nodes = nodes
        self._index = index
        self._holders: dict[str, set[str]] = {}  # image -> nodes that have reported a copy
        self._asked: dict[str, set[str]] = {}  # image -> nodes that should keep it
        self._refused: dict[_Attempt, float] = {}  # until when
        self._sent: dict[str, tuple[str, KeepImages]] = {}  # node id -> session id and request
        self._is_outdated = True

    def holders(self, image: str) -> list[str]:
        """Return the nodes that have a spare copy of `image`, and are not down."""
        reported = self._holders.get(image, ())
        return sorted(id for id in reported if not self._index.is_node_down(id))

    def sources(self, image: str) -> list[str]:
        """Return some nodes that have `image`, as a spare copy or for any service."""
        node_ids = dict.fromkeys((*self.holders(image), *self._index.nodes_running_image(image)))
        return list(node_ids)[:HOLDERS_MAX]

    def on_node_connected(self) -> None:
        """Tell the nodes again which images to keep, because a restarted daemon has forgotten."""
        self._is_outdated = True

    def on_report(self, node_id: str, report: KeptImages) -> None:
        """Note a node's copies. Names that no service uses are dropped by the next pass."""
        self._is_outdated = True
        for image, is_kept in report.is_kept.items():
            if is_kept:
                self._holders.setdefault(image, set()).add(node_id)
            elif node_id in self._asked.get(image, ()) or node_id in self.holders(image):
                self._holders.get(image, set()).discard(node_id)
                attempt = _Attempt(node_id, image, has_sources=bool(self.sources(image)))
                self._refused[attempt] = event_loop_time() + RETRY_S

    async def run(self) -> None:
        """Keep the nodes' lists of copies up to date, until cancelled."""
        version = -1
        while True:
            await asyncio.sleep(CHECK_S)
            view = self._store.view()
            if view.version != version or self._is_outdated or self._refused:
                version = view.version
                await self._reconcile(view)

    async def _reconcile(self, view: View) -> None:
        self._is_outdated = False
        now = event_loop_time()
        self._refused = {key: end for key, end in self._refused.items() if end > now}
        considered = {image: set(node_ids) for image, node_ids in self._holders.items()}
        stacks: dict[str, set[str]] = {}
        asked: dict[str, set[str]] = {}
        named = set()
        for service in list(view.all(Service)):
            if container := service.spec.task_template.container_spec:
                named.add(container.image)
            for need in _needs(view, service, self._index):
                stacks.setdefault(need.image, set()).add(need.task.stack)
                asked.setdefault(need.image, set()).update(self._choose(view, need))
            await asyncio.sleep(0)  # sessions go on meanwhile
        self._asked = asked
        # A copy that was reported during this pass has not been considered yet.
        for image, node_ids in asked.items():
            node_ids |= self._holders.get(image, set()) - considered.get(image, set())
        self._holders = {name: ids & self._holders.get(name, set()) for name, ids in asked.items()}
        self._send(stacks, tuple(sorted(named)))

    def _choose(self, view: View, need: _Need) -> set[str]:
        """Return the nodes that should keep an image. A copy stays until a better one is made."""
        holders = set(self.holders(need.image))
        could_run = _eligibility(need.task)

        def is_fit(node: Node) -> bool:
            return node.id not in need.running and could_run(node)

        if fit := [node.id for node in _existing(view, holders) if is_fit(node)]:
            return {fit[0]} if need.running else holders
        if self._is_changing(need.service):
            self._is_outdated = True
            return holders
        platforms = {node.description.platform for node in _existing(view, need.running | holders)}
        has_sources = bool(self.sources(need.image))
        candidates = [
            node.id
            for node in view.all(Node)
            if _Attempt(node.id, need.image, has_sources) not in self._refused
            and (not platforms or node.description.platform in platforms)
            and is_fit(node)
        ]
        has_image = set(self._index.nodes_running_image(need.image))
        return holders | set(rank_nodes(need.image, candidates, has_image)[:1])

    def _is_changing(self, service: Service) -> bool:
        if service.update_status is not None and service.update_status.state in _UPDATING:
            return True
        return abs(self._clock.now() - service.updated_at) < SETTLE

    def _send(self, stacks: dict[str, set[str]], named: tuple[str, ...]) -> None:
        """Send each node its list, unless it has got the same one in this session."""
        lists: dict[str, list[SpareImage]] = {id: [] for id in (*self._sent, *self._nodes.records)}
        for image, node_ids in sorted(self._asked.items()):
            spare = SpareImage(
                name=image, stacks=tuple(sorted(stacks[image])), nodes=self._peers(image)
            )
            for node_id in node_ids:
                lists.setdefault(node_id, []).append(spare)
        for node_id, images in lists.items():
            request = KeepImages(images=tuple(images), of_services=named)
            connection = self._nodes.connection(node_id)
            if connection is None:
                self._sent.pop(node_id, None)
            elif self._sent.get(node_id) != (connection.session_id, request):
                self._nodes.queue_message(node_id, request)
                self._sent[node_id] = (connection.session_id, request)

    def _peers(self, image: str) -> tuple[ImagePeer, ...]:
        return tuple(
            ImagePeer(node_id=id, address=connection.hello.listener, has=True)
            for id in self.sources(image)
            if (connection := self._nodes.connection(id)) and connection.hello.listener
        )


def rank_nodes(image: str, candidates: Iterable[str], has_image: Collection[str]) -> list[str]:
    """Return `candidates`, the best first. A copy costs nothing on a node that has the image."""
    # The releases of one repository go to the same node, which then gets only their new layers.
    repository = parse(image).repository

    def rank(node_id: str) -> tuple[bool, bytes]:
        return node_id not in has_image, hashlib.sha256(f"{repository} {node_id}".encode()).digest()

    return sorted(candidates, key=rank)


def _needs(view: View, service: Service, index: TaskIndex) -> list[_Need]:
    """Return the images of `service` that need a copy. During an update, it has two."""
    if service.spec.mode.replicated is None:
        return []
    tasks: dict[str, list[Task]] = {}
    for task in view.find(Task, service_id=service.id):
        image = task.spec.container_spec.image if task.spec.container_spec else ""
        # Only a digest proves what another node sends. The managers keep the shared images.
        if task.desired_state <= TaskState.RUNNING and "@" in image:
            tasks.setdefault(image, []).append(task)
    needs = []
    for image, users in tasks.items():
        running = frozenset(
            task.node_id
            for task in users
            if task.status.state is TaskState.RUNNING and not index.is_node_down(task.node_id)
        )
        if len(running) > 1 or is_shared_image(image):
            continue
        if movable := next((task for task in users if _can_move(view, service, task)), None):
            needs.append(_Need(image, service, movable, running))
    return needs


def _can_move(view: View, service: Service, task: Task) -> bool:
    if sharing.service_policy(view, service) == ANYWHERE:
        return True
    return not any(home.node_id for home in homes.locate_all(view, service, task.slot, task.spec))


def _eligibility(task: Task) -> Callable[[Node], bool]:
    """Return a test of whether a node could run `task`."""
    every = filters_for_task(task, required_resources(task), NodeSet())
    lasting = [each for each in every if each.need not in _PASSING]

    def could_run(node: Node) -> bool:
        info = NodeInfo(node.id)
        info.node = node
        return passes_filters(lasting, info)

    return could_run


def _existing(view: View, node_ids: Iterable[str]) -> list[Node]:
    return [node for id in sorted(node_ids) if (node := view.get(Node, id)) is not None]
