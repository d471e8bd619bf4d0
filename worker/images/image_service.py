"""The images of one node: pulls, loads, tags, pushes and removes them."""

import asyncio
import contextlib
import datetime as dt
import errno
import json
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.config import DaemonConfig, Proxies
from common.docker.image_reference import SHARED_HOST, Reference, is_shared, parse, with_tag
from common.errors import Conflict, Invalid, NotFound, ShoalError, Unavailable
from common.model.image import RegistryAuth
from common.protocol.layer_peers import ImagePeer
from worker.images.commit_changes import apply
from worker.images.registry.layer_fetcher import Ask, Peers
from worker.images.registry.pull import Puller
from worker.images.registry.push import Pusher
from worker.images.registry.registry_pool import Registries
from worker.images.registry.repository import ImageSource
from worker.images.registry.resolve import Resolved, Resolver, declared_volumes
from worker.images.registry.search import SearchResult
from worker.images.shared_source import SharedSource
from worker.images.shared_store import SharedStore
from worker.images.store import archives, several_platforms, tags
from worker.images.store import manifest as manifests
from worker.images.store.build_cache import BuildCache
from worker.images.store.content_store import DiskFull, Store, full_disk
from worker.images.store.history import CommitInfo, extended, history
from worker.images.store.image import Details, Image, details, image
from worker.images.store.index import Layer, Record
from worker.images.store.ingest import ImageIngest
from worker.images.store.layer_store import Layers
from worker.images.store.singleflight import Report

# type, action, id and attributes of an event
Events = Callable[[str, str, str, dict[str, str]], None]
Rows = list[dict[str, str]]
History = list[dict[str, Any]]
Names = list[str]
Hits = list[SearchResult]
_EMPTY = "empty"  # directory that serves as the only layer of an image without layers
_ANONYMOUS_S = 5.0  # how long a pull with a login waits to learn whether the image is public
_AGAIN = "pull or load it again, or build it with --no-cache"

log = logging.getLogger(__name__)

__all__ = ["Image", "Images"]


class Images:
    """All images of a node. Its methods may run concurrently on one event loop.

    `events` is called with ("image", action, id or name, attributes) for each event.
    """

    def __init__(self, config: DaemonConfig, events: Events | None = None) -> None:
        self._registries = Registries(config)
        self._events = events
        self._store = Store(config.state_dir / "images")
        self._layers = Layers(self._store)
        self.shared = SharedStore(self._store)
        # How to reach the other managers, which keep the shared images; None outside a cluster.
        self.managers: tuple[Callable[[], Sequence[ImagePeer]], Ask] | None = None
        self._puller = Puller(self._store, self._layers, self.shared.blob)
        self._pusher = Pusher(self._store)
        self._resolver = Resolver()
        self.incoming = ImageIngest(self._store, self._layers)
        self.build_cache = BuildCache(self._store.directory / "steps", self._store.sync)
        self._store.others = lambda: self.build_cache.needed
        self._details: dict[str, Details] = {}
        self._unread: set[str] = set()  # ids of images whose configuration is lost
        self._writing = asyncio.Lock()
        # Called with the id of an image that was added or named, or that a task will use.
        self.on_use: Callable[[str], None] = _nothing
        # Called if the disk has no room for a pulled image. The argument is the approximate number
        # of bytes to free.
        self.on_full: Callable[[int], None] = _nothing

    async def open(self) -> None:
        """Read the images from disk, and clean up after a crash. Raises Unavailable."""
        await asyncio.to_thread(self._open)

    async def close(self) -> None:
        """Stop all downloads and uploads, and close the connections to registries.

        The files of downloads are kept, so that the downloads can continue later.
        """
        await self._puller.close()
        await self._pusher.close()
        await self._layers.close()
        await self._registries.close()

    @property
    def proxies(self) -> Proxies:
        """The proxies through which this node reaches web servers."""
        return self._registries.proxies

    @property
    def directory(self) -> Path:
        """The directory with the images of this node."""
        return self._store.directory

    def records(self) -> dict[str, Record]:
        """Return the store's records of all images, by id."""
        return dict(self._store.index.images)

    def cached_layers(self) -> frozenset[str]:
        """Return the diff ids of the layers that the build cache or a running build needs."""
        return frozenset(layer.diff_id for each in self.build_cache.needed for layer in each.layers)

    def get(self, ref: str) -> Image:
        """Return an image by its name, digest, id or the beginning of its id.

        The result of a build step can be found by its id, too.

        Raises NotFound if there is no such image. If `ref` is the name of a corrupt image, raises
        NotFound, too, so that clients pull the image again. Raises Invalid if the ids of several
        images begin with `ref`.
        """
        record = self.record(ref)
        is_damaged = record.id in self._unread or self._store.lacks(record)
        if is_damaged and not record.id.startswith(f"sha256:{ref.removeprefix('sha256:')}"):
            raise NotFound(f"image {ref} is damaged; {_AGAIN}")
        return self._image(record)

    def record(self, ref: str) -> Record:
        """Return the store's record of an image, found as in `get`. Raises NotFound, Invalid."""
        try:
            return tags.find(self._store.index, ref).record
        except NotFound:
            step = self.build_cache.image(ref)
            if step is None:
                raise
            return step.record

    def has_name(self, ref: str) -> bool:
        """Whether an image got this name with a digest here. The digest alone is not enough."""
        return parse(ref).key in self._store.index.digests

    def list(self) -> list[Image]:
        """Return all images, newest first."""
        found = [self._image(record) for record in self._store.index.images.values()]
        return sorted(found, key=lambda one: (one.created, one.id), reverse=True)

    def history(self, ref: str) -> History:
        """Return the entries of an image's history, newest first, each with its `size`.

        Raises NotFound, Invalid.
        """
        record = self.record(ref)
        sizes = [self._store.layer_size(layer.diff_id) for layer in record.layers]
        return history(self._told(record).raw, sizes)

    def layer_sizes(self, *, packed: bool = True) -> dict[str, int]:
        """Return the disk space of all images' layers in bytes, by diff id.

        The packed files of the layers count, too, unless `packed` is false. Layers that only the
        build cache needs are left out.
        """
        index = self._store.index
        sizes = {diff_id: self._store.layer_size(diff_id) for diff_id in index.layers}
        if not packed:
            return sizes
        blobs = {layer.blob: layer for each in index.images.values() for layer in each.layers}
        for layer in blobs.values():
            sizes[layer.diff_id] += layer.blob_size
        return sizes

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
        record = self.record(image_id)
        if lost := self._store.lacks(record):
            raise NotFound(f"image {self._name(record)} has lost its layer {lost[7:19]}; {_AGAIN}")
        return self.directories(record.layers)

    def directories(self, layers: Sequence[Layer]) -> tuple[Path, ...]:
        """Return the directories of the unpacked `layers`, topmost first.

        In `layers`, the lowest layer is the first.
        """
        # overlayfs refuses a layer that occurs twice; the upper copy hides the lower one anyway
        ids = dict.fromkeys(layer.diff_id for layer in reversed(layers))
        found = tuple(self._store.layer(diff_id) / "fs" for diff_id in ids)
        return found or (self._store.directory / _EMPTY,)

    async def pull(
        self,
        ref: str,
        auth: RegistryAuth | None = None,
        platform: str = "",
        progress: Report | None = None,
        peers: Peers | None = None,
        user: str = "",
    ) -> Image:
        """Pull an image from its registry.

        Layers are downloaded from other nodes (`peers`) if possible. `progress` is called with
        Docker's JSON messages. `user` owns the login `auth`; see `Record.users`. Raises NotFound
        (also for "access denied"), Forbidden, Unavailable, Invalid.
        """
        reference, wanted = parse(ref), manifests.platform(platform)
        report = progress or _nothing
        async with self.incoming.keeping_files():
            repository = await self._source(reference, auth, peers)
            if is_shared(ref) and self.shared.blob(reference.digest).exists():
                peers = None  # this manager has the layers itself
            try:
                pulled = await self._puller.pull(repository, reference, wanted, report, peers)
            except DiskFull as error:
                self.on_full(error.missing)
                raise
            by_digest = reference.with_digest(pulled.digest)
            named = [by_digest] if reference.digest else [reference, by_digest]
            users = await self._users(pulled.record.id, by_digest, auth, user)
            before = self._store.index.tags.get(reference.key)
            await self._add(msgspec.structs.replace(pulled.record, pulled=True, users=users), named)
            pulled_image = self._image(self._store.index.images[pulled.record.id])
        report({"status": f"Digest: {pulled.digest}"})
        if platform and not pulled_image.platform.suits(wanted):
            # If the name stands for a single image, the registry returns this image, whatever
            # platform was requested.
            warning = (
                f"WARNING: image with reference {reference.familiar} was found but does not match "
                f"the specified platform: wanted {wanted}, actual: {pulled_image.platform}"
            )
            report({"status": warning})
        same = not pulled.new and (before == pulled.record.id or bool(reference.digest))
        word = "Image is up to date" if same else "Downloaded newer image"
        report({"status": f"Status: {word} for {reference.familiar}"})
        self._tell("pull", reference.familiar, {"name": reference.familiar_repository})
        return pulled_image

    async def _users(
        self, image_id: str, source: Reference, auth: RegistryAuth | None, user: str
    ) -> tuple[str, ...] | None:
        """Return who may use an image because `source` has given it out for `auth`. None: all."""
        known = self._store.index.images.get(image_id)
        if source.host == SHARED_HOST:  # no registry was asked
            return known.users if known is not None else None
        if auth is None or auth.empty:
            return None
        if known is None:  # clients send their login for public images, too
            with contextlib.suppress(ShoalError, TimeoutError):
                async with asyncio.timeout(_ANONYMOUS_S):
                    await self.digest(source)
                return None
        return (user,) if user else ()

    async def admit(
        self, image_id: str, source: Reference, auth: RegistryAuth | None, user: str
    ) -> None:
        """Note that the registry has confirmed `source`, a digest of the image, for `auth`.

        Raises NotFound, Unavailable.
        """
        async with self.incoming.keeping_files():
            users = await self._users(image_id, source, auth, user)
            await self._add(msgspec.structs.replace(self.record(image_id), users=users), ())

    async def pull_all(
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
        repository = await self._registries.repository(reference, auth)
        for tag in await repository.tags():
            await self.pull(f"{reference.repository}:{tag}", auth, platform, progress)

    def offer(self, digest: str, offset: int, *, whole: bool) -> AsyncGenerator[bytes, None]:
        """Yield a layer for another node. See `Offers.read`."""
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
        references, report = tags.pushed(self._store.index, repository, tag), progress or _nothing
        first = references[0]
        report({"status": f"The push refers to repository [{first.repository}]"})
        upload = await self._registries.upload(first, auth)
        for reference in references:
            async with self.incoming.keeping_files():
                record = tags.find(self._store.index, reference.key).record
                with _lost_files():
                    index = await self._pusher.push_index(upload, reference, record, report)
                    if index:
                        await self._add(record, [reference.with_digest(index)])
                        self._tell(
                            "push", reference.familiar, {"name": reference.familiar_repository}
                        )
                        continue
                    packed = await self._pusher.packed(record, report)
                    if packed != record:
                        # Save the compressed layers now, so that a repeated push can use them.
                        await self._add(packed, ())
                    there, digest = await self._pusher.push(upload, reference, packed, report)
                await self._add(there, [reference.with_digest(digest)])
            self._tell("push", reference.familiar, {"name": reference.familiar_repository})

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

    async def resolve(self, ref: str, auth: RegistryAuth | None = None) -> Resolved:
        """Return the image to which a name refers in its registry now, without pulling it.

        Raises NotFound, Forbidden, Unavailable, Invalid.
        """
        reference = parse(ref)
        return await self._resolver.resolve(await self._source(reference, auth), reference)

    async def declared_volumes(self, ref: str, auth: RegistryAuth | None) -> tuple[str, ...]:
        """Return the VOLUME paths of an image, without pulling it. Raises as `resolve` does."""
        reference = parse(ref)
        return await declared_volumes(await self._source(reference, auth), reference)

    async def _source(
        self, reference: Reference, auth: RegistryAuth | None, peers: Peers | None = None
    ) -> ImageSource:
        if reference.host != SHARED_HOST or not reference.digest:
            return await self._registries.repository(reference, auth)
        if self.managers is None:
            raise NotFound(f"{reference.familiar} is an image of a cluster; this node is in none")
        managers, ask = self.managers
        nodes = {node.node_id: node for node in (*managers(), *(peers.holders if peers else ()))}
        return self.shared_source(reference, [*nodes.values()], ask)

    def shared_source(self, name: Reference, nodes: Sequence[ImagePeer], ask: Ask) -> ImageSource:
        """Return a source that reads a shared image from this node, or else from `nodes`."""
        return SharedSource(reference=name, nodes=nodes, ask=ask, local=self.shared.local)

    async def name_shared(self, refs: Sequence[str], name: Reference) -> Reference:
        """Write the manifest of an image, or an index of several. Return `name` with its digest.

        The name of an image that was built for several platforms stands for all of them. Raises
        NotFound, Invalid, Unavailable.
        """
        async with self.incoming.keeping_files():
            records = [self.record(self.get(ref).id) for ref in refs]
            with _lost_files():
                if len(refs) == 1 and refs[0] != records[0].id:
                    known = await asyncio.to_thread(
                        several_platforms.members, self._store, *records
                    )
                    records = [record for record, _ in known[1]] if known else records
                if len(records) == 1:
                    data = await asyncio.to_thread(archives.manifest_of, self._store, *records)
                    digest = await asyncio.to_thread(self._store.put_blob, data)
                    found = [(msgspec.structs.replace(records[0], manifests=(digest,)), digest)]
                else:
                    found, digest = await asyncio.to_thread(
                        several_platforms.join, self._store, records
                    )
            for number, (record, _) in reversed([*enumerate(found)]):
                # Each platform's image gets a name, by which `forget_shared` finds it.
                own = Reference(host=name.host, path=f"{name.path}/{number}") if number else name
                await self._add(record, [own.with_digest(digest)])
        return name.with_digest(digest)

    async def forget_shared(
        self, digests: Sequence[str], in_use: Callable[[str], Sequence[str]]
    ) -> None:
        """Remove the shared names with `digests`, and their images unless these have a tag."""
        for key in [*self._store.index.digests]:
            if is_shared(key) and key.partition("@")[2] in digests:
                with contextlib.suppress(NotFound, Conflict):
                    await self.remove(key, False, in_use)

    async def digest(self, tag: Reference, auth: RegistryAuth | None = None) -> str:
        """Return the digest that a tag has in its registry now. Raises the errors of `resolve`."""
        repository = await self._registries.repository(tag, auth)
        return await repository.digest(tag.target) or (await repository.manifest(tag.target))[0]

    async def load(
        self,
        stream: AsyncIterator[bytes],
        progress: Report | None = None,
        aliases: Sequence[str] = (),
    ) -> Names:
        """Load the images in an archive. Return their names, or the ids of images without names.

        `aliases` need an archive of one image; see `Archive.with_aliases`. Raises Invalid,
        Unavailable, and NotFound if an image is only for other platforms.
        """
        async with self.incoming.keeping_files():
            return await self._load(stream, progress or _nothing, aliases)

    async def _load(
        self, stream: AsyncIterator[bytes], report: Report, aliases: Sequence[str]
    ) -> Names:
        loaded: Names = []
        with self.incoming.temporary(2) as (path, expanded):
            await self.incoming.receive(stream, path)
            with full_disk(self._store.directory):
                plain = await asyncio.to_thread(archives.expand, path, expanded)
            archive = await asyncio.to_thread(archives.Archive, plain, manifests.platform())
            with archive:
                images = await asyncio.to_thread(archive.images)
                if aliases and len(images) != 1:
                    raise Invalid(f"the archive has {len(images)} images instead of one")
                if aliases:
                    images = [await asyncio.to_thread(archive.with_aliases, images[0], aliases)]
                for found in images:
                    loaded += await self._load_one(archive, found, report)
        return loaded

    async def import_image(
        self,
        stream: AsyncIterator[bytes],
        repository: str,
        tag: str = "",
        message: str = "",
        changes: Sequence[str] = (),
        platform: str = "",
    ) -> str:
        """Create an image from a tar of a root file system, and return its id.

        An empty `platform` stands for this machine's platform. Raises Invalid, Unavailable.
        """
        made_for = manifests.platform(platform)
        named = [with_tag(repository, tag)] if repository else []
        settings = apply(changes)
        async with self.incoming.keeping_files():
            with self.incoming.temporary(1) as (path,):
                await self.incoming.receive(stream, path)
                layer = await self.incoming.add_layer(path)
            raw = _configuration(layer.diff_id, settings, message, made_for)
            record = await self.incoming.add_config(raw, [layer])
            await self._add(record, named)
        self._tell("import", record.id, {})
        return record.id

    async def commit(
        self,
        base: str,
        layer: AsyncIterator[bytes],
        settings: dict[str, Any],
        note: CommitInfo,
        named: Sequence[Reference] = (),
    ) -> str:
        """Create an image from `base` with one more layer and other settings, and return its id.

        Raises NotFound, Invalid, Unavailable.
        """
        async with self.incoming.keeping_files():
            below = self.record(base)
            with self.incoming.temporary(1) as (path,):
                await self.incoming.receive(layer, path)
                top = await self.incoming.add_layer(path)
            raw = extended(self._told(below).raw, settings, top.diff_id, note)
            record = await self.incoming.add_config(raw, [*below.layers, top])
            record = msgspec.structs.replace(record, parent=below.id)
            await self._add(record, named)
        self._tell("create", record.id, {"name": record.id})
        return record.id

    def saved(self, ref: str) -> Iterator[Image]:
        """Return the images that `save` would write for `ref`. Raises NotFound, Invalid."""
        return (self._image(found.record) for found in tags.saved(self._store.index, ref))

    async def save(self, refs: Sequence[str]) -> AsyncGenerator[bytes, None]:
        """Yield an archive of images, which `load` and Docker can read.

        A repository without a tag stands for all its tags. Raises NotFound, Invalid, Unavailable.
        """
        chosen: dict[str, archives.SavedImage] = {}
        for found in (one for ref in refs for one in tags.saved(self._store.index, ref)):
            image = chosen.setdefault(found.record.id, archives.SavedImage(record=found.record))
            if found.key:
                name = parse(found.key)
                if name.tag:
                    image.tags.append(name)
                image.digests.extend(tags.digests_of(self._store.index, found.record.id, name))
        for image_id in chosen:
            self._tell("save", image_id, {"name": image_id})
        # If an image is removed during the save, its files are deleted only after the save.
        async with self.incoming.keeping_files():
            chunks = archives.save(self._store, chosen.values())
            with _lost_files():
                while (chunk := await asyncio.to_thread(next, chunks, None)) is not None:
                    yield chunk

    async def tag(self, ref: str, repo: str, tag: str = "") -> None:
        """Give an image an additional name. Raises NotFound, Invalid, Unavailable."""
        name = with_tag(repo, tag)
        await self.keep(ref, [name])

    async def keep(self, ref: str, named: Sequence[Reference]) -> None:
        """Give an image additional names.

        If `ref` is only the result of a build step, this result becomes an image. Raises NotFound,
        Invalid, Unavailable.
        """
        # Keep the image's files, even if another request removes the image now.
        async with self.incoming.keeping_files():
            # Perhaps no registry has the new name, so do not count the image as pulled.
            record = msgspec.structs.replace(self.record(ref), pulled=False)
            new = record.id not in self._store.index.images
            if new:
                await asyncio.to_thread(self._store.put_blob, self._told(record).raw)
            await self._add(record, named)
        if new:
            self._tell("create", record.id, {"name": record.id})
        for name in named:
            self._tell("tag", record.id, {"name": name.familiar})

    async def join(self, images: Sequence[str], named: Sequence[Reference]) -> str:
        """Give the same names to the images that one build created for several platforms.

        On this node, the names then stand for the image that suits this machine best. This method
        returns the id of that image. If one of the names is pushed, the images for all platforms
        are pushed. Raises NotFound, Unavailable.
        """
        async with self.incoming.keeping_files():
            packed = [await self._pusher.packed(self.record(id), _nothing) for id in images]
            found, _ = await asyncio.to_thread(several_platforms.join, self._store, packed)
            for number, (record, digest) in enumerate(found):
                digests = [name.with_digest(digest) for name in named]
                await self._add(record, digests if number else [*named, *digests])
        for name in named:
            self._tell("tag", found[0][0].id, {"name": name.familiar})
        return found[0][0].id

    async def remove(
        self,
        ref: str,
        force: bool,
        in_use: Callable[[str], Sequence[str]],
        running: Callable[[str], bool] = lambda _: True,
        *,
        pulled_only: bool = False,
    ) -> Rows:
        """Remove a name of an image. If the image then has no tag, remove the image, too.

        If `ref` is an id, all names of the image are removed. Returns Docker's list of removed
        objects. `in_use` returns the ids of the containers that use an image. `running` returns
        whether one of these containers runs.

        With `force`, the names are removed even if containers use the image. The image itself then
        stays. If `ref` is an id, these containers must be stopped.

        Raises NotFound, Invalid, Conflict, Unavailable. With `pulled_only`, also raises Conflict
        for images that were built, loaded or tagged here.
        """
        async with self._writing:
            before = self._store.index
            found = tags.find(before, ref)
            image = found.record.id
            if pulled_only and not found.record.pulled:
                raise Conflict(f"image {self._name(found.record)} cannot be pulled again")
            removal = tags.removed(before, found, in_use(image), force, running(image))
            # Replace the index before it is written to disk, so that nobody begins to use the image
            # meanwhile.
            self._store.index = removal.index
            try:
                await run_in_thread_shielded(self._store.save_removal, removal.index)
            except (ShoalError, OSError):
                self._store.index = before
                raise
            if removal.deleted:
                self._details.pop(found.record.id, None)
        gone = [{"Untagged": name} for name in removal.untagged]
        for name in removal.untagged:
            self._tell("untag", found.record.id, {"name": name})
        if removal.deleted:
            gone.append({"Deleted": found.record.id})
            self._tell("delete", found.record.id, {})
            await self.incoming.tidy()
        return gone

    def _open(self) -> None:
        self._store.open()
        self.build_cache.open(self._store.whole)
        if self._store.is_in_doubt() or self.build_cache.unread:
            self._store.keep_all()
        self._store.collect()
        self._store.empty_trash()
        (self._store.directory / _EMPTY).mkdir(exist_ok=True)
        self._details = {id: self._read(record) for id, record in self._store.index.images.items()}

    def _read(self, record: Record) -> Details:
        """Return the image's configuration.

        If the configuration is lost, restore it from the build cache. If that is not possible,
        return an empty configuration, so that containers can still use the image.
        """
        try:
            return details(self._store.read_blob(record.id), record.id)
        except (OSError, Invalid) as error:
            if (step := self.build_cache.image(record.id)) is not None:  # the image was built here
                # If the disk is full or read-only, the next start of the daemon tries again.
                with contextlib.suppress(DiskFull, OSError):
                    self._store.put_blob(step.config.encode())
                    log.warning(
                        "restored the configuration of image %s from the build cache: nothing is "
                        "missing",
                        self._name(record),
                    )
                return details(step.config.encode(), record.id)
            log.warning(
                "cannot read the configuration of image %s (%s); %s",
                self._name(record),
                error,
                _AGAIN,
            )
            self._unread.add(record.id)
            layers = [layer.diff_id for layer in record.layers]
            return details(json.dumps({"rootfs": {"diff_ids": layers}}).encode(), record.id)

    def _name(self, record: Record) -> str:
        """Return a name of an image, or its id if it has none."""
        return next(iter(tags.names_of(self._store.index.tags, record.id)), record.id)

    def _image(self, record: Record) -> Image:
        index = self._store.index
        shown, digests = (tags.names_of(table, record.id) for table in (index.tags, index.digests))
        return image(record, self._told(record), shown, digests)

    def _told(self, record: Record) -> Details:
        """Return the contents of an image's configuration. Raises NotFound."""
        if record.id in self._details:
            return self._details[record.id]
        step = self.build_cache.image(record.id)
        if step is None:
            raise NotFound(f"No such image: {record.id}")
        return details(step.config.encode(), record.id)

    async def _add(self, record: Record, named: Sequence[Reference]) -> None:
        self.on_use(record.id)
        with _lost_files():
            raw = await asyncio.to_thread(self._store.read_blob, record.id)
        found = details(raw, named[0].familiar if named else record.id)
        async with self._writing:
            # Set the details while this method has the lock. Otherwise, a `remove` that runs at the
            # same time could delete them again.
            self._details[record.id] = found
            self._unread.discard(record.id)
            if tags.gives_new_tag(self._store.index, record, named):
                record = msgspec.structs.replace(record, tagged=time.time())
            index = tags.added(self._store.index, record, named)
            if index != self._store.index:
                await run_in_thread_shielded(self._store.save, index)

    async def _load_one(
        self, archive: archives.Archive, found: archives.ArchivedImage, report: Report
    ) -> Names:
        named = [parse(name) for name in found.names]
        what = found.names[0] if found.names else "the archive"
        config = manifests.parse_config(found.config, len(found.layers), what)
        layers = []
        for member, diff_id in zip(found.layers, config.rootfs.diff_ids, strict=True):
            report({"status": "Loading layer", "id": diff_id[7:19], "progressDetail": {}})
            layers.append(await self._load_layer(archive, member, diff_id))
        record = await self.incoming.add_config(found.config, layers)
        came = [await asyncio.to_thread(self._store.put_blob, data) for data in found.documents]
        record = msgspec.structs.replace(record, manifests=tuple(came), loaded=True)
        await self._add(record, [*named, *found.digests])
        self._tell("load", record.id, {"name": found.names[0] if found.names else record.id})
        return [name.familiar for name in named] or [record.id]

    async def _load_layer(self, archive: archives.Archive, member: str, diff_id: str) -> Layer:
        known = self._known_layer(diff_id)
        if known is not None:
            return known
        with self.incoming.temporary(1) as (path,):
            with full_disk(self._store.directory):
                await asyncio.to_thread(archive.extract, member, path)
            return await self.incoming.add_layer(path, diff_id)

    def _known_layer(self, diff_id: str) -> Layer | None:
        for record in self._store.index.images.values():
            for layer in record.layers:
                if layer.diff_id == diff_id and self._is_here(layer):
                    return layer
        return None

    def _is_here(self, layer: Layer) -> bool:
        has_blob = self._store.has_blob(layer.blob, layer.blob_size)
        return has_blob and self._store.has_layer(layer.diff_id)

    def _tell(self, action: str, actor: str, attributes: dict[str, str]) -> None:
        """Publish an event.

        If `actor` is the id or name of an existing image, the event contains the image's labels, so
        that clients can filter by them.
        """
        if self._events is None:
            return
        labels = None
        with contextlib.suppress(NotFound):
            labels = self._told(tags.find(self._store.index, actor).record).config.labels
        self._events("image", action, actor, {**(labels or {}), **attributes})


@contextlib.contextmanager
def _lost_files() -> Iterator[None]:
    """Turn the error for a lost file of an image into an error that says what to do."""
    try:
        yield
    except FileNotFoundError as error:
        raise NotFound(
            f"a file of the image is missing or damaged: {error.filename}; {_AGAIN}"
        ) from error
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise Unavailable(f"the disk cannot read a file of the image: {error}") from error


def _nothing(item: object) -> None:
    """Do nothing. This is the default for callbacks."""


def _configuration(
    diff_id: str, settings: dict[str, Any], message: str, platform: manifests.Platform
) -> bytes:
    now = dt.datetime.now(dt.UTC).isoformat()
    configuration = {
        "architecture": platform.architecture,
        "os": platform.os,
        **({"variant": platform.variant} if platform.variant else {}),
        "created": now,
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [diff_id]},
        "history": [{"created": now, "comment": message or "Imported from -"}],
    }
    return json.dumps(configuration).encode()
