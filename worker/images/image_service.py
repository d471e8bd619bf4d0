"""The images of one node: pulls, tags, pushes and removes them."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.config import DaemonConfig, HttpProxyConfig
from common.docker.image_reference import (
    SHARED_HOST,
    Reference,
    from_repo_and_tag,
    is_shared_image,
    parse,
)
from common.errors import Conflict, Invalid, NotFound, ShoalError
from common.model.image import RegistryAuth
from common.protocol.layer_peers import ImageOffer, ImageOfferRequest, ImagePeer
from common.volumes.image_settings import ImageSettings
from worker.images.catalog import AGAIN, Events, ImageCatalog, explain_missing_files
from worker.images.load_and_save import ImageArchives
from worker.images.registry.digest_resolver import (
    ImageResolver,
    ResolvedImage,
    current_digest,
    declared_settings,
    lookup_deadline,
)
from worker.images.registry.peer_layer_fetcher import Ask, LayerPeers
from worker.images.registry.pull import Puller
from worker.images.registry.push import Pusher
from worker.images.registry.registry_pool import RegistryPool
from worker.images.registry.repository import ImageSource
from worker.images.registry.search import SearchResult
from worker.images.shared_image_source import SharedImageSource
from worker.images.shared_image_store import SharedImageStore
from worker.images.store import archive_formats, multi_platform, tags
from worker.images.store import manifest as manifests
from worker.images.store.build_cache import BuildCache
from worker.images.store.content_store import ContentStore, DiskFull
from worker.images.store.history import parse_history
from worker.images.store.image import Image
from worker.images.store.index import ImageRecord, Layer
from worker.images.store.ingest import ImageIngest
from worker.images.store.layer_store import LayerStore
from worker.images.store.singleflight import Report

Rows = list[dict[str, str]]
History = list[dict[str, Any]]
Hits = list[SearchResult]
_EMPTY = "empty"  # directory that serves as the only layer of an image without layers
_ANONYMOUS_S = 5.0  # how long a pull with a login waits to learn whether the image is public

# A client waits for a minute. If the lookup took longer, it would blame the daemon.
_LOOKUP_S = 50.0


class ImageService:
    """All images of a node. Its methods may run concurrently on one event loop.

    `events` is called with ("image", action, id or name, attributes) for each event.
    """

    def __init__(self, config: DaemonConfig, events: Events | None = None) -> None:
        self._registries = RegistryPool(config)
        self._store = ContentStore(config.state_dir / "images")
        self._layers = LayerStore(self._store)
        self.shared = SharedImageStore(self._store)
        # How to reach the other managers, which keep the shared images; None outside a cluster.
        self.managers: tuple[Callable[[], Sequence[ImagePeer]], Ask] | None = None
        self._puller = Puller(self._store, self._layers, self.shared.blob_path)
        self._pusher = Pusher(self._store)
        self._resolver = ImageResolver()
        self.incoming = ImageIngest(self._store, self._layers)
        self.build_cache = BuildCache(self._store.directory / "steps", self._store.sync_to_disk)
        self._store.others = lambda: self.build_cache.referenced_images
        self._catalog = ImageCatalog(
            self._store, self.build_cache, events, lambda id: self.on_use(id)
        )
        self.archives = ImageArchives(self._store, self._catalog, self.incoming)
        # Called with the id of an image that was added or named, or that a container will use.
        self.on_use: Callable[[str], None] = _nothing
        # Called if the disk has no room for a pulled image. The argument is the approximate number
        # of bytes to free.
        self.on_full: Callable[[int], None] = _nothing
        # The images that this node keeps for the services of other nodes (`spare_images.py`)
        self.spare_names: frozenset[str] = frozenset()
        # The images in the specs of the cluster's services. None: the leader has not said yet.
        self.service_images: tuple[str, ...] | None = ()

    async def open(self) -> None:
        """Read the images from disk, and clean up after a crash. Raises Unavailable."""
        await run_in_thread_shielded(self._open)

    async def close(self) -> None:
        """Stop all downloads and uploads, and close the connections to registries.

        The files of downloads are kept, so that the downloads can continue later.
        """
        await self._puller.close()
        await self._pusher.close()
        await self._layers.close()
        await self._registries.close()

    @property
    def http_proxies(self) -> HttpProxyConfig:
        """The proxies through which this node reaches web servers."""
        return self._registries.proxies

    @property
    def directory(self) -> Path:
        """The directory with the images of this node."""
        return self._store.directory

    @property
    def is_unpacking(self) -> bool:
        """Whether a pull is unpacking a layer. Unlike a download, that cannot be resumed."""
        return self._layers.is_unpacking

    def records(self) -> dict[str, ImageRecord]:
        """Return the store's records of all images, by id."""
        return dict(self._store.index.images)

    def service_image_ids(self) -> set[str]:
        """Return the ids of the images that services may need, which automatic clean-ups keep."""
        if self.service_images is None:
            return set(self._store.index.images)
        ids = set()
        for name in (*self.service_images, *self.spare_names):
            with contextlib.suppress(NotFound, Invalid, Conflict):  # it is not on this node
                ids.add(self.get_record(name).id)
        return ids

    def name_of(self, image_id: str) -> str:
        """Return a name by which users know an image, or "" if it is gone or has none."""
        with contextlib.suppress(ShoalError):
            image = self.get(image_id)
            return next(iter((*image.repo_tags, *image.repo_digests)), "")
        return ""

    def build_cache_layers(self) -> frozenset[str]:
        """Return the diff ids of the layers that the build cache or a running build needs."""
        return frozenset(
            layer.diff_id for each in self.build_cache.referenced_images for layer in each.layers
        )

    def get(self, ref: str) -> Image:
        """Return an image by its name, digest, id or the beginning of its id.

        The result of a build step can be found by its id, too.

        Raises NotFound if there is no such image. If `ref` is the name of a corrupt image, raises
        NotFound, too, so that clients pull the image again. Raises Invalid if the ids of several
        images begin with `ref`.
        """
        record = self.get_record(ref)
        is_damaged = self._catalog.is_damaged(record)
        if is_damaged and not record.id.startswith(f"sha256:{ref.removeprefix('sha256:')}"):
            raise NotFound(f"image {ref} is damaged; {AGAIN}")
        return self._catalog.to_image(record)

    def get_record(self, ref: str) -> ImageRecord:
        """Return the store's record of an image, found as in `get`. Raises NotFound, Invalid."""
        return self._catalog.get_record(ref)

    def has_repo_digest(self, ref: str) -> bool:
        """Whether an image got this name with a digest here. The digest alone is not enough."""
        return parse(ref).full_name in self._store.index.digests

    def list(self) -> list[Image]:
        """Return all images, newest first."""
        found = [self._catalog.to_image(record) for record in self._store.index.images.values()]
        return sorted(found, key=lambda one: (one.created, one.id), reverse=True)

    def history(self, ref: str) -> History:
        """Return the entries of an image's history, newest first, each with its `size`.

        Raises NotFound, Invalid.
        """
        record = self.get_record(ref)
        sizes = [self._store.layer_size(layer.diff_id) for layer in record.layers]
        return parse_history(self._catalog.parsed_config(record).raw, sizes)

    def layer_sizes(self, *, packed: bool = True) -> dict[str, int]:
        """Return the disk space of all images' layers in bytes, by diff id.

        The packed files of the layers count, too, unless `packed` is false. Layers that only the
        build cache needs are left out.
        """
        index = self._store.index
        sizes = {diff_id: self._store.layer_size(diff_id) for diff_id in index.referenced_layers}
        if not packed:
            return sizes
        blobs = {layer.blob: layer for each in index.images.values() for layer in each.layers}
        for layer in blobs.values():
            sizes[layer.diff_id] += self._packed_size(layer)
        return sizes

    def stored_size(self, layer: Layer) -> int:
        """Return the disk space of a layer in bytes, packed and unpacked."""
        return self.layer_size(layer) + self._packed_size(layer)

    def _packed_size(self, layer: Layer) -> int:
        # A manager's shared images have the same file, and keep it when the layer is removed.
        return 0 if self.shared.blob_path(layer.blob).exists() else layer.blob_size

    def shared_names(self) -> dict[str, set[str]]:
        """Return the digests of the images that have only shared names, by the image's id."""
        index = self._store.index
        others = set(index.tags.values())
        digests: dict[str, set[str]] = {}
        for name, image_id in index.digests.items():
            if is_shared_image(name):
                digests.setdefault(image_id, set()).add(name.partition("@")[2])
            else:
                others.add(image_id)
        return {image_id: digests[image_id] for image_id in digests.keys() - others}

    def has_layer(self, diff_id: str) -> bool:
        """Whether the layer exists on disk, for an image or for the build cache."""
        return self._store.has_layer(diff_id)

    def layer_size(self, layer: Layer) -> int:
        """Return the total size of a layer's files, in bytes."""
        return self._store.layer_size(layer.diff_id)

    def lower_dirs(self, image_id: str) -> tuple[Path, ...]:
        """Return the directories of an image's unpacked layers, topmost first, for overlayfs.

        Raises NotFound.
        """
        record = self.get_record(image_id)
        if lost := self._store.find_missing_layer(record):
            raise NotFound(
                f"image {self._catalog.display_name(record)} has lost its layer {lost[7:19]}; "
                f"{AGAIN}"
            )
        self.on_use(record.id)  # the container may be gone before the cleaner's next check
        return self.layer_directories(record.layers)

    def layer_directories(self, layers: Sequence[Layer]) -> tuple[Path, ...]:
        """Return the directories of the unpacked `layers`, topmost first.

        In `layers`, the lowest layer is the first.
        """
        # overlayfs refuses a layer that occurs twice; the upper copy hides the lower one anyway
        ids = dict.fromkeys(layer.diff_id for layer in reversed(layers))
        found = tuple(self._store.layer_path(diff_id) / "fs" for diff_id in ids)
        return found or (self._store.directory / _EMPTY,)

    async def pull(
        self,
        ref: str,
        auth: RegistryAuth | None = None,
        platform: str = "",
        progress: Report | None = None,
        peers: LayerPeers | None = None,
        user: str = "",
        *,
        for_build: bool = False,
    ) -> Image:
        """Pull an image from its registry.

        Layers are downloaded from other nodes (`peers`) if possible. `progress` is called with
        Docker's JSON messages. `user` owns the login `auth`; see `ImageRecord.users`. Raises
        NotFound (also for "access denied"), Forbidden, Unavailable, Invalid.

        With `for_build`, an image for another platform gets no name. Tasks and later builds would
        otherwise get it in place of the one for this machine.
        """
        reference, wanted = parse(ref), manifests.parse_platform(platform)
        report = progress or _nothing
        async with self.incoming.pause_gc(pins=True):
            is_for_task = peers is not None  # only an agent knows other nodes
            repository = await self._source(reference, auth, peers)
            if is_shared_image(ref) and self.shared.blob_path(reference.digest).exists():
                peers = None  # this manager has the layers itself
            try:
                pulled = await self._puller.pull(
                    repository, reference, wanted, report, peers, is_for_task=is_for_task
                )
            except DiskFull as error:
                self.on_full(error.missing)
                raise
            by_digest = reference.with_digest(pulled.digest)
            named = [by_digest] if reference.digest else [reference, by_digest]
            if for_build and wanted != manifests.parse_platform():
                named = []
            elif wanted != manifests.parse_platform() and self.has_repo_digest(by_digest.full_name):
                # Tasks find their image by the digest of the index, so that name stays with the
                # image that has it. The one for another platform gets its manifest's digest.
                named = [named[0], reference.with_digest(pulled.record.manifests[0])]
            users = await self._users(pulled.record.id, by_digest, auth, user)
            before = self._store.index.tags.get(reference.full_name)
            await self._catalog.add(
                msgspec.structs.replace(pulled.record, pulled=True, users=users), named
            )
            pulled_image = self._catalog.to_image(self._store.index.images[pulled.record.id])
        report({"status": f"Digest: {pulled.digest}"})
        if platform and not pulled_image.platform.matches(wanted):
            # If the name stands for a single image, the registry returns this image, whatever
            # platform was requested.
            warning = (
                f"WARNING: image with reference {reference.familiar_name} was found but does "
                "not match "
                f"the specified platform: wanted {wanted}, actual: {pulled_image.platform}"
            )
            report({"status": warning})
        same = not pulled.new and (
            before == pulled.record.id or bool(reference.digest) or not named
        )
        word = "Image is up to date" if same else "Downloaded newer image"
        report({"status": f"Status: {word} for {reference.familiar_name}"})
        self._catalog.publish_event(
            "pull", reference.familiar_name, {"name": reference.familiar_repository}
        )
        return pulled_image

    def offer(self, request: ImageOfferRequest) -> ImageOffer:
        """Describe an image for another node. Raises NotFound, Invalid.

        The digest alone is not enough: under the name of its own registry, a stack could prove a
        right to any image.
        """
        is_same_platform = request.platform == str(manifests.parse_platform())
        if not is_same_platform or not self.has_repo_digest(request.name):
            raise NotFound(f"No such image: {request.name[:300]}")
        record = self.get_record(self.get(request.name).id)
        size = record.size + sum(layer.blob_size for layer in record.layers)
        return ImageOffer(id=record.id, size=size, users=record.users)

    async def pull_from_nodes(self, ref: str, offer: ImageOffer, peers: LayerPeers) -> None:
        """Pull the image of `offer` without its registry. It is as private here as it is there.

        Raises NotFound, Unavailable, Invalid.
        """
        reference = parse(ref)
        source = self.shared_source(reference, peers.nodes_with_image, peers.ask)
        async with self.incoming.pause_gc(pins=True):
            pulled = await self._puller.pull(
                source, reference, manifests.parse_platform(), _nothing, peers, is_for_task=True
            )
            if pulled.record.id != offer.id:  # an index can list the manifest of any other image
                raise Invalid(f"{ref} is another image here than on the node that offers it")
            record = msgspec.structs.replace(pulled.record, pulled=True, users=offer.users)
            await self._catalog.add(record, [reference.with_digest(pulled.digest)])
        self._catalog.publish_event(
            "pull", reference.familiar_name, {"name": reference.familiar_repository}
        )

    async def adopt_access(self, ref: str, stack: str, peers: LayerPeers) -> bool:
        """Open the image `ref` to `stack` if another node has, and return whether it is open.

        Raises NotFound, Unavailable.
        """
        record = self.get_record(ref)
        if record.is_accessible_to(stack):
            return True
        if not stack or "@" not in ref:
            return False
        offer = await peers.find_offer(
            ref, lambda offer: offer.id == record.id and offer.is_open_to(stack)
        )
        if offer is not None:
            async with self.incoming.pause_gc():
                opened = msgspec.structs.replace(self.get_record(record.id), users=(stack,))
                await self._catalog.add(opened, ())
        return offer is not None

    async def _users(
        self, image_id: str, source: Reference, auth: RegistryAuth | None, user: str
    ) -> tuple[str, ...] | None:
        """Return who may use an image because `source` has given it out for `auth`. None: all."""
        known = self._store.index.images.get(image_id)
        if source.host == SHARED_HOST:  # no registry was asked
            return known.users if known is not None else None
        if auth is None or auth.is_empty:
            return None
        if known is None:  # clients send their login for public images, too
            with contextlib.suppress(ShoalError, TimeoutError):
                async with asyncio.timeout(_ANONYMOUS_S):
                    await self.remote_digest(source)
                return None
        return (user,) if user else ()

    async def record_pull_access(
        self, image_id: str, source: Reference, auth: RegistryAuth | None, user: str
    ) -> None:
        """Note that the registry has confirmed `source`, a digest of the image, for `auth`.

        Raises NotFound, Unavailable.
        """
        async with self.incoming.pause_gc():
            users = await self._users(image_id, source, auth, user)
            await self._catalog.add(
                msgspec.structs.replace(self.get_record(image_id), users=users), ()
            )

    async def pull_all_tags(
        self,
        name: str,
        auth: RegistryAuth | None = None,
        platform: str = "",
        progress: Report | None = None,
    ) -> None:
        """Pull the images of all tags of a repository.

        Raises the errors of `pull`.
        """
        reference = parse(name)
        repository = await self._registries.open_repository(reference, auth)
        for tag in await repository.tags():
            await self.pull(f"{reference.repository}:{tag}", auth, platform, progress)

    def serve_layer(self, digest: str, offset: int, *, whole: bool) -> AsyncGenerator[bytes, None]:
        """Yield a layer for another node. See `PeerLayerServer.read`."""
        return self._puller.offers.read(digest, offset, whole=whole)

    async def push(
        self,
        repository: str,
        tag: str = "",
        auth: RegistryAuth | None = None,
        progress: Report | None = None,
    ) -> None:
        """Push the image with the tag `tag` to its registry.

        `repository` can also contain the tag. Without a tag, push the images of all tags of the
        repository. `progress` is called with Docker's JSON messages. Raises NotFound, Unauthorized,
        Forbidden, Invalid, Unavailable.
        """
        references, report = (
            tags.tags_to_push(self._store.index, repository, tag),
            progress or _nothing,
        )
        first = references[0]
        report({"status": f"The push refers to repository [{first.repository}]"})
        upload = await self._registries.open_uploader(first, auth)
        for reference in references:
            async with self.incoming.pause_gc():
                record = tags.find_image(self._store.index, reference.full_name).record
                with explain_missing_files():
                    index = await self._pusher.push_index(upload, reference, record, report)
                    if index:
                        await self._catalog.add(record, [reference.with_digest(index)])
                        self._catalog.publish_event(
                            "push", reference.familiar_name, {"name": reference.familiar_repository}
                        )
                        continue
                    packed = await self._pusher.compress_layers(record, report)
                    if packed != record:
                        # Save the compressed layers now, so that a repeated push can use them.
                        await self._catalog.add(packed, ())
                    there, digest = await self._pusher.push(upload, reference, packed, report)
                await self._catalog.add(there, [reference.with_digest(digest)])
            self._catalog.publish_event(
                "push", reference.familiar_name, {"name": reference.familiar_repository}
            )

    async def login(self, auth: RegistryAuth) -> str:
        """Check credentials at their registry. Return a token that replaces the password, or "".

        Raises Unauthorized, Forbidden, Unavailable, Invalid.
        """
        return await self._registries.login(auth)

    async def search(self, term: str, limit: int, auth: RegistryAuth | None = None) -> Hits:
        """Search a registry for repositories.

        Raises NotFound, Unauthorized, Forbidden, Unavailable, Invalid.
        """
        return await self._registries.search(term, limit, auth)

    async def resolve(self, ref: str, auth: RegistryAuth | None = None) -> ResolvedImage:
        """Return the image to which a name refers in its registry now, without pulling it.

        Raises NotFound, Forbidden, Unavailable, Invalid.
        """
        reference = parse(ref)
        async with lookup_deadline(reference, _LOOKUP_S):
            return await self._resolver.resolve(await self._source(reference, auth), reference)

    async def resolve_digest(self, ref: str, auth: RegistryAuth | None) -> str:
        """Return only the digest of `resolve`, which Docker Hub does not count as a pull."""
        reference = parse(ref)
        async with lookup_deadline(reference, _LOOKUP_S):
            return await current_digest(await self._source(reference, auth), reference)

    async def declared_settings(self, ref: str, auth: RegistryAuth | None) -> ImageSettings:
        """Return what an image says of its data, without pulling it. Raises as `resolve` does."""
        reference = parse(ref)
        return await declared_settings(await self._source(reference, auth), reference)

    async def _source(
        self, reference: Reference, auth: RegistryAuth | None, peers: LayerPeers | None = None
    ) -> ImageSource:
        if reference.host != SHARED_HOST or not reference.digest:
            return await self._registries.open_repository(reference, auth)
        if self.managers is None:
            raise NotFound(
                f"{reference.familiar_name} is an image of a cluster; this node is in none"
            )
        managers, ask = self.managers
        nodes = {
            node.node_id: node for node in (*managers(), *(peers.nodes_with_image if peers else ()))
        }
        return self.shared_source(reference, [*nodes.values()], ask)

    def shared_source(self, name: Reference, nodes: Sequence[ImagePeer], ask: Ask) -> ImageSource:
        """Return a source that reads a shared image from this node, or else from `nodes`."""
        return SharedImageSource(
            reference=name, nodes=nodes, ask=ask, local=self.shared.find_local_blob
        )

    async def write_shared_manifest(self, refs: Sequence[str], name: Reference) -> Reference:
        """Write the manifest of an image, or an index of several. Return `name` with its digest.

        The name of an image that was built for several platforms stands for all of them. Raises
        NotFound, Invalid, Unavailable.
        """
        async with self.incoming.pause_gc():
            records = [self.get_record(self.get(ref).id) for ref in refs]
            with explain_missing_files():
                if len(refs) == 1 and refs[0] != records[0].id:
                    known = await read_in_thread(
                        multi_platform.read_index, self._store, records[0], self._key(refs[0])
                    )
                    records = [record for record, _ in known[1]] if known else records
                if len(records) == 1:
                    data = await run_in_thread_shielded(
                        archive_formats.build_manifest, self._store, *records
                    )
                    digest = await run_in_thread_shielded(self._store.put_blob, data)
                    found = [(msgspec.structs.replace(records[0], manifests=(digest,)), digest)]
                else:
                    found, digest = await run_in_thread_shielded(
                        multi_platform.write_index, self._store, records
                    )
            for number, (record, _) in reversed([*enumerate(found)]):
                # Each platform's image gets a name, by which `remove_shared` finds it.
                own = Reference(host=name.host, path=f"{name.path}/{number}") if number else name
                await self._catalog.add(record, [own.with_digest(digest)])
        return name.with_digest(digest)

    async def remove_shared(
        self, digests: Sequence[str], in_use: Callable[[str], Sequence[str]]
    ) -> None:
        """Remove the shared names with `digests`, and images that have no other name."""
        for key in [*self._store.index.digests]:
            if is_shared_image(key) and key.partition("@")[2] in digests:
                with contextlib.suppress(NotFound, Conflict):
                    await self.remove(key, False, in_use)

    async def remote_digest(self, tag: Reference, auth: RegistryAuth | None = None) -> str:
        """Return the digest that a tag has in its registry now. Raises the errors of `resolve`."""
        repository = await self._registries.open_repository(tag, auth)
        return (
            await repository.resolve_digest(tag.digest_or_tag)
            or (await repository.manifest(tag.digest_or_tag))[0]
        )

    async def tag(self, ref: str, repo: str, tag: str = "") -> None:
        """Give an image an additional name. Raises NotFound, Invalid, Unavailable."""
        name = from_repo_and_tag(repo, tag)
        await self.add_tags(ref, [name], self._store.index.built.get(self._key(ref)))

    async def add_tags(self, ref: str, named: Sequence[Reference], built: str | None = "") -> None:
        """Give an image additional names; by default, as a build for one platform (`Index.built`).

        If `ref` is only the result of a build step, this result becomes an image. Raises NotFound,
        Invalid, Unavailable.
        """
        # Keep the image's files, even if another request removes the image now.
        async with self.incoming.pause_gc():
            # Perhaps no registry has the new name, so do not count the image as pulled.
            record = msgspec.structs.replace(self.get_record(ref), pulled=False)
            new = record.id not in self._store.index.images
            if new:
                await run_in_thread_shielded(
                    self._store.put_blob, self._catalog.parsed_config(record).raw
                )
            await self._catalog.add(record, named, built)
        if new:
            self._catalog.publish_event("create", record.id, {"name": record.id})
        for name in named:
            self._catalog.publish_event("tag", record.id, {"name": name.familiar_name})

    async def tag_multi_platform(self, images: Sequence[str], named: Sequence[Reference]) -> str:
        """Give the same names to the images that one build created for several platforms.

        On this node, the names then stand for the image that suits this machine best. This method
        returns the id of that image. If one of the names is pushed, the images for all platforms
        are pushed. Raises NotFound, Unavailable.
        """
        async with self.incoming.pause_gc():
            packed = [
                await self._pusher.compress_layers(self.get_record(id), _nothing) for id in images
            ]
            found, index = await run_in_thread_shielded(
                multi_platform.write_index, self._store, packed
            )
            for number, (record, digest) in enumerate(found):
                digests = [name.with_digest(digest) for name in named]
                # With a digest, the tagged image would seem to be in the registry, and tasks would
                # run whatever the tag means there.
                await self._catalog.add(record, digests if number else named, index)
        for name in named:
            self._catalog.publish_event("tag", found[0][0].id, {"name": name.familiar_name})
        return found[0][0].id

    def _key(self, ref: str) -> str:
        """Return the key of the name `ref`, or "" for the id of an image or of a build step."""
        with contextlib.suppress(NotFound):
            return tags.find_image(self._store.index, ref).key
        return ""

    async def multi_platform_image_ids(self) -> set[str]:
        """Return the ids of all images that a push of a multi-platform tag would send.

        Only one of them has the tag. Tags that were only pulled do not count.
        """
        index, ids = self._store.index, set[str]()
        for key, id in index.tags.items():
            if (record := index.images[id]).manifests and not record.pulled:
                found = await read_in_thread(multi_platform.read_index, self._store, record, key)
                ids.update(member.id for member, _ in (found[1] if found else ()))
        return ids

    async def remove(
        self,
        ref: str,
        force: bool,
        in_use: Callable[[str], Sequence[str]],
        running: Callable[[str], bool] = lambda _: True,
        *,
        pulled_only: bool = False,
    ) -> Rows:
        """Remove a name of an image. With its last tag or last name, remove the image, too.

        If `ref` is an id, all names of the image are removed. Returns Docker's list of removed
        objects. `in_use` returns the ids of the containers that use an image. `running` returns
        whether one of these containers runs.

        With `force`, the names are removed even if containers use the image. The image itself then
        stays. If `ref` is an id, these containers must be stopped.

        Raises NotFound, Invalid, Conflict, Unavailable. With `pulled_only`, also raises Conflict
        for images that were built, loaded or tagged here.
        """
        image_id, removal = await self._catalog.remove(ref, force, in_use, running, pulled_only)
        gone = [{"Untagged": name} for name in removal.untagged]
        for name in removal.untagged:
            self._catalog.publish_event("untag", image_id, {"name": name})
        if removal.deleted:
            gone.append({"Deleted": image_id})
            self._catalog.publish_event("delete", image_id, {})
            await self.incoming.collect_garbage()
        return gone

    def _open(self) -> None:
        self._store.open()
        self.build_cache.open(self._store.has_all_layers)
        if self._store.is_index_unreliable() or self.build_cache.unread:
            self._store.retain_unreferenced()
        self._store.collect_garbage()
        self._store.empty_trash()
        (self._store.directory / _EMPTY).mkdir(exist_ok=True)
        self._catalog.open()


def _nothing(item: object) -> None:
    """Do nothing. This is the default for callbacks."""
