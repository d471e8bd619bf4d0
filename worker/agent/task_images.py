"""Gets the images of tasks. A tag may have moved in its registry, so each new task asks for it.

The image on the node is used if the registry fails: a service must be able to restart without it.
An image that is named by its digest comes from other nodes if they have it. But if a role for some
stacks has chosen a private image, the registry must have accepted a login of the task's stack once.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING

from common.asyncio_tasks import race
from common.compose.stack_labels import NEVER_PULL, PULL_POLICY
from common.docker.image_reference import Reference, is_shared_image, parse
from common.errors import Forbidden, Invalid, NotFound, ShoalError, Unavailable
from common.model.image import RegistryAuth
from common.model.proxy_network import NODE_HAPROXY
from common.model.task import Task
from common.protocol.layer_peers import ImageOffer
from common.reason_codes import Reason
from common.volumes.image_settings import telling_variables
from worker.agent.container_config import container_spec
from worker.agent.polling import BRIEF_S
from worker.images.store.manifest import parse_platform
from worker.images.store.singleflight import SingleFlight

if TYPE_CHECKING:
    from worker.images.image_service import ImageService
    from worker.images.registry.peer_layer_fetcher import LayerPeers
    from worker.images.store.image import Image

ANSWER_S = 5.0  # how long a task waits for the digest of a tag
# After a registry has missed that deadline, tasks wait only BRIEF_S for it during the next
# SLOW_FOR_S. Otherwise, each step of a rolling update would wait again.
SLOW_FOR_S = 60.0

FindPeers = Callable[[], Awaitable["LayerPeers | None"]]
_Offered = tuple[ImageOffer, "LayerPeers"]

log = logging.getLogger(__name__)


class TaskImages:
    """Pulls the images of tasks. Tasks that start together share their requests for a tag."""

    def __init__(self, images: "ImageService") -> None:
        self._images = images
        self._lookups: SingleFlight[str] = SingleFlight()
        self._pulls: SingleFlight[None] = SingleFlight()
        self._slow_until: dict[str, float] = {}  # by registry, in the event loop's time

    async def ensure_for_task(
        self, task: Task, auth: RegistryAuth | None, peers: FindPeers
    ) -> None:
        """Get the image of `task` in the way that its service asks for."""
        image = container_spec(task).image
        if image == NODE_HAPROXY:
            await self.ensure_scratch_image(image)
        elif task.service_annotations.labels.get(PULL_POLICY) == NEVER_PULL:
            await self.ensure_present(image, peers)
        else:
            await self.ensure_pulled(image, auth, peers, task.stack)

    async def ensure_pulled(
        self, name: str, auth: RegistryAuth | None, peers: FindPeers, stack: str = ""
    ) -> None:
        """Pull the image `name` if this node lacks it, or if its tag has moved.

        Raises the errors of a pull only if the node lacks the image.
        """

        async def pull(_: object = None) -> None:
            await self._images.pull(name, auth, peers=await peers(), user=stack)

        try:
            image = self._images.get(name)
        except NotFound:
            if "@" in name and not is_shared_image(name):
                await self._pull_by_digest(name, auth, peers, stack)
            else:
                await pull()
            return
        self._images.on_use(image.id)  # so that the image cleaner does not remove it now
        is_foreign = self._is_foreign(name, image)
        tag = parse(name) if is_foreign and "@" in name else tag_to_look_up(name, image)
        if tag is None:
            return
        # A task must not get the answer to another task's credentials.
        key = f"{name} {hash(auth)}"
        try:
            digest = await self._lookups.run(key, lambda _: self._digest(tag, auth), _no_progress)
            if is_foreign or tag.with_digest(digest).familiar_name not in image.repo_digests:
                await self._pulls.run(f"{key} {digest}", pull, _no_progress)
        except ShoalError as error:
            log.warning("using this node's image %s, which may be outdated: %s", name, error)

    def environment(self, name: str) -> tuple[str, ...]:
        """Return the `telling_variables` of an image; none if this node lacks the image."""
        try:
            config = self._images.get(name).config
        except NotFound:
            return ()
        return telling_variables(config.env or (), config.entrypoint, config.cmd)

    def exposes_ports(self, name: str) -> bool:
        """Say whether an image has an EXPOSE; no if this node lacks the image."""
        try:
            return bool(self._images.get(name).config.exposed_ports)
        except NotFound:
            return False

    def volumes(self, name: str) -> tuple[str, ...]:
        """Return the paths that an image declares as VOLUME; none if this node lacks the image."""
        try:
            return tuple(self._images.get(name).config.volumes or ())
        except NotFound:
            return ()

    async def ensure_present(self, name: str, find_peers: FindPeers) -> None:
        """Like `ensure_pulled`, but no registry is asked. Raises NotFound, Unavailable."""
        with contextlib.suppress(NotFound):
            self._images.on_use(self._images.get(name).id)
            return
        if is_shared_image(name):
            await self._images.pull(name, peers=await find_peers())
        elif "@" in name and (offered := await _find_offer(name, await find_peers())):
            await self._images.pull_from_nodes(name, *offered)
        else:
            raise NotFound(
                f"No such image: {name}, and its pull_policy forbids a pull; pull or load it on "
                "this node, or change pull_policy",
                reason=Reason.IMAGE_MISSING,
            )

    async def _pull_by_digest(
        self, name: str, auth: RegistryAuth | None, find_peers: FindPeers, stack: str
    ) -> None:
        """Pull from other nodes, or else from the registry.

        The nodes are asked again while the registry works or hangs: a new leader may not have known
        them yet.
        """
        peers = await find_peers()
        offered = await _find_offer(name, peers)
        # Otherwise, the end of the first pull would delete the layers that it has finished.
        async with self._images.incoming.pause_gc(pins=True):
            if offered is None:
                pulling = self._images.pull(name, auth, peers=peers, user=stack)
                async with race(pulling, self._wait_for_offer(name, find_peers)) as (pull, waiting):
                    if pull.done():
                        pull.result()
                        return
                    offered = waiting.result()
            try:
                await self._images.pull_from_nodes(name, *offered)
            except ShoalError as error:
                log.info("cannot get image %s from other nodes: %s", name, error)
            else:
                return
        await self._images.pull(name, auth, peers=peers, user=stack)

    async def _wait_for_offer(self, name: str, find_peers: FindPeers) -> _Offered:
        while True:
            await asyncio.sleep(ANSWER_S)
            offered = await _find_offer(name, await find_peers())
            # In each release, one node is first. The others must not unpack from the start again.
            if offered is not None and not self._images.is_unpacking:
                return offered

    def _is_foreign(self, name: str, image: "Image") -> bool:
        """Whether `image` is for another platform, and its index may have one for this node.

        `pull --platform` gives such an image the tag and the digest of the whole index.
        """
        if is_shared_image(name) or image.platform.match_rank(parse_platform()) is not None:
            return False
        return len(self._images.get_record(image.id).manifests) > 1

    async def check_access(
        self, name: str, auth: RegistryAuth | None, find_peers: FindPeers, stack: str
    ) -> None:
        """Raise Forbidden unless `stack` may use this node's image `name`. Raises NotFound."""
        image = self._images.get(name)
        if is_shared_image(name) or self._images.get_record(image.id).is_accessible_to(stack):
            return  # access to shared images was already checked by the managers
        peers = await find_peers()
        if peers is not None and await self._images.adopt_access(name, stack, peers):
            return
        own, reason = "", "no registry is known to have it"
        with contextlib.suppress(Invalid):
            own = parse(name).repository
        sources = (parse(one) for one in image.repo_digests if not is_shared_image(one))
        # The task's own repository comes last, because its error helps most.
        for source in sorted(sources, key=lambda one: one.repository == own):
            login = auth if source.repository == own else None
            try:
                await self._digest(source, login)
            except ShoalError as error:
                is_own = source.repository == own
                reason = str(error) if is_own else "it came from another repository"
            else:
                await self._images.record_pull_access(image.id, source, login, stack)
                return
        raise Forbidden(
            f"this node got image {name} with a login, and stack {stack} has not proved its right "
            f"to it: {reason}; log in to the image's registry, and deploy the name that it has "
            "there with --with-registry-auth",
            reason=Reason.REGISTRY_DENIED,
        )

    async def ensure_scratch_image(self, name: str) -> None:
        """Create an empty image under this name, unless the node has it."""
        try:
            self._images.on_use(self._images.get(name).id)
        except NotFound:
            await self._images.archives.import_image(_empty_tar(), *name.rsplit(":", 1))

    async def _digest(self, tag: Reference, auth: RegistryAuth | None) -> str:
        now = asyncio.get_running_loop().time()
        self._slow_until = {host: end for host, end in self._slow_until.items() if end > now}
        limit_s = BRIEF_S if tag.host in self._slow_until else ANSWER_S
        try:
            async with asyncio.timeout(limit_s):
                return await self._images.remote_digest(tag, auth)
        except TimeoutError:
            self._slow_until.setdefault(tag.host, now + SLOW_FOR_S)
            raise Unavailable(f"registry {tag.host} did not answer within {limit_s:g} s") from None


async def _find_offer(name: str, peers: "LayerPeers | None") -> _Offered | None:
    if peers is None:
        return None
    offer = await peers.find_offer(name)
    return None if offer is None else (offer, peers)


def tag_to_look_up(name: str, image: "Image") -> Reference | None:
    """Return the tag to look up for the local `image` that `name` refers to, or None.

    Ids and digests cannot move. An image without a digest in the tag's repository was neither
    pulled from there nor pushed there. Its name may belong to a stranger's image on Docker Hub.
    """
    try:
        tag = parse(name)
    except Invalid:
        return None
    if tag.digest or tag.familiar_name not in image.repo_tags:
        return None
    known = any(parse(one).repository == tag.repository for one in image.repo_digests)
    return tag if known else None


async def _empty_tar() -> AsyncIterator[bytes]:
    yield bytes(1024)


def _no_progress(_: object) -> None:
    """Tasks do not report the progress of pulls."""
