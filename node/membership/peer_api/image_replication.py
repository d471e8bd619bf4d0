"""Keeps the cluster's shared images on the disks of its managers.

command       the manager that it talks to          every other manager
  share ────►   `share`: makes its own copy
                POST /images/hold NAME ───────────►   `handle_replicate`: reads /layers/DIGEST
        ◄────   returns when a majority has them

Besides, each manager fetches what the store names and it lacks, and removes the rest (`run`).
Before a manager is demoted, the others take over its images (`hand_over_images`).
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Collection, Sequence
from functools import partial

import msgspec
from aiohttp import web

from common.asyncio_tasks import cancel_and_wait, race, read_in_thread
from common.backoff import Backoff
from common.clock import Clock
from common.disk.disk_space import read_disk_space
from common.docker.image_reference import Reference, is_shared_image, parse
from common.errors import Conflict, Invalid, NotFound, ShoalError, Unavailable, describe_error
from common.log import rate_limited_logger
from common.model.node import Node, NodeState, Role
from common.model.service import Service
from common.protocol.layer_peers import ImageOfferRequest, ImagePeer
from common.reason_codes import Reason
from common.waiting import at_most, wait_for_event
from common.wire import rpc
from manager.api.manager_status import list_managers
from manager.deployments.history import old_release_images
from manager.manager import Manager
from manager.queries.needed_images import NeededImages
from node.membership.peer_api.layer_transfer import request_layer
from worker.images.image_service import ImageService
from worker.images.shared_image_store import (
    KEPT_ON_FULL_DISK_S,
    ExpendableImages,
    image_descriptors,
    keep_all,
)
from worker.images.store.content_store import DiskFull

log = rate_limited_logger(__name__)

PATH = "/images/hold"
NAME_PATH = "/images/name"
NAME_S = 5.0  # timeout for looking up an image name on another manager
CHECK_S = 600.0  # how often a manager looks at all its copies
PAUSE_S = 1.0  # shortest time between two looks at the store
RETRY_MAX_S = 60.0
WARN_S = 120.0  # a missing image is reported after this time
HOLD_S = 120.0  # a manager has this long to fetch an image, plus the time at SLOWEST
HAND_OVER_S = 20.0  # a demotion waits this long for copies; clients give up after a minute
CATCH_UP_S = 2.0  # a clean-up of the disk waits this long for the leader
LOST_S = 3.0  # how long to ask other nodes whether a rollback is possible
_ASKED_AT_ONCE = 8
SLOWEST = 250_000  # bytes a second
WORKERS_QUERIED = 16  # number of workers that a manager asks for a file that no manager has


class ReplicateRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Asks a manager to keep the image `name`, which the manager `sender` has.

    If it is the sender itself, it fetches nothing: so the answer says whether it has the image.
    """

    name: str
    sender: str


class ImageReplicator:
    """Does this node's part in keeping shared images."""

    def __init__(
        self,
        *,
        images: ImageService,
        users: Callable[[str], Sequence[str]],
        client: rpc.Client,
        node_id: str,
        clock: Clock,
        rng: random.Random,
    ) -> None:
        """`users` returns the ids of the containers that use an image."""
        self._images = images
        self._users = users
        self._client = client
        self._node_id = node_id
        self._clock = clock
        self._rng = rng
        self._lacking: dict[str, tuple[type[ShoalError], float]] = {}  # why, and since when
        # Only these get a warning: for a lost image of an earlier revision, there is no remedy.
        self._in_use: dict[str, Reference] = {}
        # Digests that the store has named since they were shared. Others may await their service.
        self._was_named: set[str] = set()

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return a warning for each image that has been missing for a while."""
        return tuple(
            f"this manager lacks the shared image {self._in_use[digest].familiar_name}: "
            + ("deploy or share it again" if kind is NotFound else "its log says why")
            for digest, (kind, since) in sorted(self._lacking.items())
            if digest in self._in_use and self._now() - since >= WARN_S
        )

    async def share(
        self, manager: Manager, name: Reference, *, is_local: bool = False
    ) -> list[str]:
        """Bring an image to a majority of the managers, and return the names of those that have it.

        `is_local` says that it is among this node's images, so the others can fetch it at once.
        Raises NotFound if no node that answers has the image, and Unavailable.
        """
        self._was_named.discard(name.digest)
        if not is_local:
            return await self._replicate(manager, name, await self._make_own_copy(manager, name))
        source = self._images.shared_source(
            name, self._nodes(manager), partial(request_layer, self._client)
        )
        size = sum(part.size for part in await image_descriptors(name, source))
        copying = self._make_own_copy(manager, name)
        async with race(self._replicate(manager, name, size), copying) as (others, own):
            await own  # its error comes first, as it may be the cause of the others' errors
            return await others

    async def _make_own_copy(self, manager: Manager, name: Reference) -> int:
        try:
            return await self._hold(manager, name)
        except DiskFull:
            raise
        except Unavailable as error:
            raise NotFound(str(error)) from error

    async def _replicate(self, manager: Manager, name: Reference, size: int) -> list[str]:
        """Wait until enough other managers have an image to make a majority with this one."""
        voters = [one for one in manager.raft.status.members if not one.learner]
        majority = len(voters) // 2 + 1
        holders = [_hostname(manager, one.node_id) for one in voters if self._is_own(one.node_id)]
        reasons, unanswered = [], []

        async def tell(node_id: str, address: str) -> None:
            asked, limit_s = (
                ReplicateRequest(name=name.full_name, sender=self._node_id),
                HOLD_S + size / SLOWEST,
            )
            try:
                await self._client.call(
                    address, "POST", PATH, asked, host=node_id, timeout_s=limit_s
                )
            except ShoalError as error:
                reasons.append(f"{_hostname(manager, node_id)}: {error}")
                if rpc.is_unanswered(error):
                    unanswered.append(node_id)
            else:
                holders.append(_hostname(manager, node_id))

        others = [one for one in voters if not self._is_own(one.node_id)]
        async with asyncio.TaskGroup() as group:
            waiting = {group.create_task(tell(one.node_id, one.address)) for one in others}
            while waiting and len(holders) < majority:
                _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            await cancel_and_wait(*waiting)  # these managers fetch it when a service names it
        if len(holders) < majority:
            # The CLI retries on NO_LEADER, which helps if the unreachable managers come back.
            may_pass = len(holders) + len(unanswered) >= majority
            raise Unavailable(
                f"only {len(holders)} of {len(voters)} managers have the image, and {majority} "
                f"must: {'; '.join(sorted(reasons))}",
                reason=Reason.NO_LEADER if may_pass else Reason.NONE,
            )
        return sorted(holders)

    async def hand_over_images(self, manager: Manager, leaving: str) -> None:
        """Bring the needed images that the manager `leaving` has to the managers that remain.

        Raises Conflict. Managers that are down, and images that it lacks, are passed over.
        """
        if not _is_reachable(manager, leaving) or not _remaining(manager, leaving):
            return
        names = await read_in_thread(NeededImages().collect, manager.store.view(), with_tasks=True)
        image, reasons = "", dict[str, str]()
        try:
            async with asyncio.timeout(HAND_OVER_S):
                for name in names.values():
                    image, reasons = name.familiar_name, {}
                    if not await self._request_replica(manager, leaving, name, leaving):
                        await self._copy(manager, name, leaving, reasons)
        except TimeoutError:
            if _is_reachable(manager, leaving):
                why = "; ".join(f"{_hostname(manager, id)}: {text}" for id, text in reasons.items())
                raise Conflict(
                    f"can't demote {_hostname(manager, leaving)} yet: too few other managers have "
                    f"its image {image} ({why or 'none has answered'}); they keep fetching it, so "
                    "try again later"
                ) from None

    async def _copy(
        self, manager: Manager, name: Reference, leaving: str, reasons: dict[str, str]
    ) -> None:
        """Wait until most remaining managers, or all that run, have an image.

        Meanwhile, `reasons` says by node why it does not have it.
        """
        holders: set[str] = set()

        async def tell(node_id: str) -> None:
            reasons.setdefault(node_id, "the copy is not complete")
            while reason := await self._request_replica(manager, node_id, name, leaving):
                reasons[node_id] = reason
                await asyncio.sleep(PAUSE_S)
            del reasons[node_id]
            holders.add(node_id)

        remaining = _remaining(manager, leaving)
        async with asyncio.TaskGroup() as group:
            waiting = {group.create_task(tell(id)) for id in remaining}
            while len(holders) <= len(remaining) // 2 and _is_reachable(manager, leaving):
                if holders and all(id in holders or _is_down(manager, id) for id in remaining):
                    break
                _, waiting = await asyncio.wait(
                    waiting, timeout=PAUSE_S, return_when=asyncio.FIRST_COMPLETED
                )
            await cancel_and_wait(*waiting)

    async def _request_replica(
        self, manager: Manager, node_id: str, name: Reference, sender: str
    ) -> str:
        """Return why a manager cannot keep an image, or "" when it has it."""
        addresses = {one.node_id: one.address for one in manager.raft.status.members}
        if node_id not in addresses:
            return "it has not joined the managers yet"
        try:
            if self._is_own(node_id):
                await self._hold(manager, name, sender)
            else:
                asked = ReplicateRequest(name=name.full_name, sender=sender)
                await self._client.call(
                    addresses[node_id], "POST", PATH, asked, host=node_id, timeout_s=HOLD_S
                )
        except ShoalError as error:
            return describe_error(error)
        return ""

    async def handle_replicate(
        self, manager: Manager, asked: ReplicateRequest
    ) -> web.StreamResponse:
        """Answer another manager's `share`. The cluster listener has checked its certificate."""
        if not is_shared_image(asked.name):
            raise Invalid(f"{asked.name[:300]!r} is not the name of a shared image")
        self._was_named.discard(parse(asked.name).digest)
        await self._hold(manager, parse(asked.name), asked.sender)
        return web.json_response({})

    async def peers_have_image(self, manager: Manager, image: str) -> bool:
        """Whether another manager that answers has shared or pulled `image` under this name."""

        async def has_name(node_id: str, address: str) -> bool:
            asked = ReplicateRequest(name=image, sender=self._node_id)
            try:
                await self._client.call(
                    address, "POST", NAME_PATH, asked, host=node_id, timeout_s=NAME_S
                )
            except ShoalError:
                return False
            return True

        others = (one for one in manager.raft.status.members if not self._is_own(one.node_id))
        async with asyncio.TaskGroup() as group:
            asking = [group.create_task(has_name(one.node_id, one.address)) for one in others]
            for answer in asyncio.as_completed(asking):
                if await answer:
                    await cancel_and_wait(*asking)
                    return True
        return False

    def handle_image_query(self, asked: ReplicateRequest) -> web.StreamResponse:
        """Answer another manager's `peers_have_image`. Raises NotFound."""
        if not self._images.has_repo_digest(asked.name):
            raise NotFound(f"No such image: {asked.name[:300]}")
        return web.json_response({})

    def handle_offer_request(self, asked: ImageOfferRequest) -> web.StreamResponse:
        """Answer another node's `request_offer`. Raises NotFound, Invalid."""
        offer = self._images.offer(asked)
        return web.Response(body=msgspec.json.encode(offer), content_type="application/json")

    async def run(self, manager: Manager) -> None:
        """Fetch the images that the cluster needs, and remove the others, until cancelled."""
        self._images.shared.expendable = partial(self._expendable, manager)
        try:
            await self._run(manager)
        finally:
            self._images.shared.expendable = keep_all

    async def _expendable(self, manager: Manager) -> ExpendableImages:
        """Return the copies that may go when the disk is short. Raises ShoalError."""
        kept = await read_in_thread(self._images.shared.kept_since)
        if not kept:
            return ExpendableImages()
        try:
            async with asyncio.timeout(CATCH_UP_S):
                await manager.catch_up()  # an outdated store would not name the newest images
        except TimeoutError:
            return ExpendableImages()
        view = manager.store.view()
        named = await read_in_thread(NeededImages().collect, view, with_tasks=True)
        old = await read_in_thread(old_release_images, view, named)
        self._was_named &= kept.keys()
        long_ago = self._now() - KEPT_ON_FULL_DISK_S
        unneeded = [
            digest
            for digest in sorted(kept.keys() - named.keys(), key=kept.__getitem__)
            if digest in self._was_named or kept[digest] < long_ago
        ]
        # An old release may have been built or shared again just now, for a new deployment.
        old = [digest for digest in old if digest in kept and digest in self._was_named]
        return ExpendableImages(tuple(unneeded), tuple(old))

    async def lost_images(self, manager: Manager, images: Collection[str]) -> set[str]:
        """Return those of the shared `images` that all nodes that were asked deny having.

        If one of them does not answer, the image does not count as lost.
        """
        lost = set()
        nodes = self._nodes(manager)

        async def ask(image: str) -> None:
            name = parse(image)
            source = self._images.shared_source(name, nodes, partial(request_layer, self._client))
            with contextlib.suppress(Unavailable):
                try:
                    await source.manifest(name.digest)
                except NotFound:
                    lost.add(image)

        slots = asyncio.Semaphore(_ASKED_AT_ONCE)
        async with at_most(LOST_S), asyncio.TaskGroup() as group:
            for image in images:
                await slots.acquire()
                group.create_task(ask(image)).add_done_callback(lambda _: slots.release())
        return lost

    async def _run(self, manager: Manager) -> None:
        news = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(_watch_services(manager, news), name="services with shared images")
            needed, backoff = NeededImages(), Backoff(PAUSE_S, RETRY_MAX_S)
            checked: dict[str, float] = {}
            while True:
                await asyncio.sleep(PAUSE_S)
                news.clear()
                wait_s = CHECK_S
                try:
                    await self._reconcile(manager, needed, checked)
                    backoff.reset()
                except (ShoalError, TimeoutError):  # there is no leader, or an image is missing
                    wait_s = backoff.next_delay_s()
                except OSError as error:
                    log.warning("cannot remove unused shared images", extra={"reason": str(error)})
                    wait_s = RETRY_MAX_S
                except Exception:  # the manager also works without this
                    log.exception("cannot look after the shared images")
                    wait_s = RETRY_MAX_S
                await wait_for_event(news, wait_s)

    async def prune_after_demotion(self, is_worker: Callable[[], bool]) -> None:
        """Remove the copies of a former manager, but not at once: new managers may need them."""
        while True:
            await asyncio.sleep(CHECK_S)
            with contextlib.suppress(OSError):
                if is_worker():
                    await self._images.shared.remove_expired((), self._now())

    async def _reconcile(
        self, manager: Manager, needed: NeededImages, checked: dict[str, float]
    ) -> None:
        """`checked` says when this manager last found each image complete, or lost."""
        may_remove = await read_in_thread(self._images.shared.has_images)
        if may_remove:
            async with asyncio.timeout(rpc.CALL_S):
                await manager.catch_up()  # an outdated store would not name the newest images
        names = await read_in_thread(needed.collect, manager.store.view(), with_tasks=may_remove)
        for digest, at in list(checked.items()):
            if (
                digest not in names
                or digest in self._images.shared.removed
                or not 0 <= self._now() - at < CHECK_S
            ):
                del checked[digest]
        self._lacking = {key: value for key, value in self._lacking.items() if key in names}
        self._was_named |= names.keys()
        for digest in await self._without_room(manager, names, names.keys() - checked.keys()):
            checked[digest] = self._now()
        for digest in names.keys() - checked.keys():
            try:
                await self._hold(manager, names[digest])
                checked[digest] = self._now()
            except ShoalError as error:
                if self._is_lost(digest, error):
                    checked[digest] = self._now()
        self._in_use = needed.in_use() if self._lacking else {}
        if may_remove:
            gone = await self._images.shared.remove_expired(names, self._now())
            await self._images.remove_shared(gone, self._users)
        if len(checked) < len(names):
            raise Unavailable("images are missing")

    async def _without_room(
        self, manager: Manager, names: dict[str, Reference], digests: set[str]
    ) -> set[str]:
        """Return those of `digests` that are old releases which this disk cannot afford."""
        shared = self._images.shared
        shared.removed &= names.keys()
        lacking = {digest for digest in digests if not shared.has_all([digest])}
        if lacking and not (await read_in_thread(read_disk_space, self._images.directory)).is_low:
            lacking &= shared.removed
        if not lacking:
            return set()
        return lacking.intersection(
            await read_in_thread(old_release_images, manager.store.view(), names)
        )

    def _is_lost(self, digest: str, error: ShoalError) -> bool:
        """Log a new reason for a missing image. Return whether no node has had it for long."""
        if digest not in self._lacking or self._lacking[digest][0] is not type(error):
            log.warning("this manager lacks a shared image", extra={"reason": str(error)})
            self._lacking[digest] = type(error), self._now()
        # Not at once: after a restore, the nodes that have it may not have connected yet.
        return isinstance(error, NotFound) and self._now() - self._lacking[digest][1] >= CHECK_S

    async def _hold(self, manager: Manager, name: Reference, sender: str = "") -> int:
        others = [] if self._is_own(sender) else self._nodes(manager)
        nodes = sorted(others, key=lambda node: node.node_id != sender)
        source = self._images.shared_source(name, nodes, partial(request_layer, self._client))
        try:
            size = await self._images.shared.fetch_image(name, source, self._now())
        except OSError as error:
            raise Unavailable(
                f"cannot store {name.familiar_name}: {describe_error(error)}"
            ) from error
        self._lacking.pop(name.digest or "", None)
        return size

    def _nodes(self, manager: Manager) -> list[ImagePeer]:
        """Return the other managers, and then some workers. Managers that are down come last."""
        managers = {one.node_id: one.address for one in manager.raft.status.members}
        workers = [
            (node.id, node.listener)
            for node in manager.store.view().all(Node)
            if node.listener and node.id not in managers and node.status.state is NodeState.READY
        ]
        chosen = [*managers.items(), *self._rng.sample(workers, min(len(workers), WORKERS_QUERIED))]
        # Asking a node that is down costs a connection timeout for each image.
        chosen.sort(key=lambda peer: _is_node_down(manager, peer[0]))
        return [
            ImagePeer(node_id=id, address=address, has=True)
            for id, address in chosen
            if not self._is_own(id)
        ]

    def _is_own(self, node_id: str) -> bool:
        return node_id == self._node_id

    def _now(self) -> float:
        return self._clock.now().timestamp()


async def _watch_services(manager: Manager, news: asyncio.Event) -> None:
    while True:
        async for _ in manager.store.events(frozenset({Service})):
            news.set()
        news.set()  # changes were missed


def _remaining(manager: Manager, leaving: str) -> list[str]:
    """Return the ids of the other managers, with those that were promoted only just now."""
    nodes = manager.store.view().all(Node)
    return [node.id for node in nodes if node.spec.role is Role.MANAGER and node.id != leaving]


def _is_reachable(manager: Manager, node_id: str) -> bool:
    members = list_managers(manager.raft.status)
    return any(one.node_id == node_id and one.reachability != "unreachable" for one in members)


def _is_down(manager: Manager, node_id: str) -> bool:
    """Whether it is useless to wait for a manager. Raft does not know that of a new one."""
    if any(one.node_id == node_id and not one.learner for one in manager.raft.status.members):
        return not _is_reachable(manager, node_id)
    return _is_node_down(manager, node_id)


def _is_node_down(manager: Manager, node_id: str) -> bool:
    node = manager.store.view().get(Node, node_id)
    return node is None or node.status.state is NodeState.DOWN


def _hostname(manager: Manager, node_id: str) -> str:
    node = manager.store.view().get(Node, node_id)
    return (node.description.hostname if node is not None else "") or node_id
