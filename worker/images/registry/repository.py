"""Downloads manifests and blobs from a registry's repository, and checks them.

See OCI distribution specification 1.1, pull.
"""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

import aiohttp
import msgspec
from yarl import URL

from common.asyncio_tasks import run_in_thread_shielded
from common.docker.image_reference import Reference, is_digest
from common.errors import Invalid, NotFound, ShoalError, Unauthorized, Unavailable, describe_error
from common.reason_codes import Reason
from worker.images.registry.blob_writer import open_partial_blob, receive_blob
from worker.images.registry.registry_client import (
    RegistryConnection,
    rate_limit_error,
    read_limited_body,
    read_registry_error,
    redirect_denied_error,
)
from worker.images.store import manifest as manifests
from worker.images.store.content_store import DiskFull
from worker.images.store.manifest import Descriptor
from worker.images.store.singleflight import Report

log = logging.getLogger(__name__)

T = TypeVar("T")

_ACCEPT = {"Accept": ", ".join(manifests.ACCEPTED)}
_PAGE = 100  # number of tags in one request
_TRIES = 5
_PAUSE_S = 0.25


class _Tags(msgspec.Struct, frozen=True):
    tags: list[str] | None = None


class _NoDigest(NotFound):
    """A registry returned no digest for a tag."""


class ImageSource(Protocol):
    """Where the files of an image come from: a `Repository`, or the nodes of the cluster."""

    async def resolve_digest(self, target: str) -> str: ...
    async def manifest(self, target: str) -> tuple[str, bytes]: ...
    async def read_blob(self, descriptor: Descriptor) -> bytes: ...
    async def download_blob(self, descriptor: Descriptor, path: Path, report: Report) -> None: ...


class Repository:
    """A repository of a registry, from which images are pulled.

    If the registry refuses the credentials, the methods raise the error of `pull_denied_error`. In
    this case, `resolve_digest` can also return "".
    """

    def __init__(self, reference: Reference, sources: Sequence[RegistryConnection]) -> None:
        """Prepare downloads of the image `reference`.

        `sources`: the connections to the mirrors and, as the last one, to the registry.
        """
        self._reference = reference
        self._path = f"/v2/{reference.path}"
        self._sources = list(sources)

    async def resolve_digest(self, target: str) -> str:
        """Return the digest of a tag, or "" if the registry returned none.

        Docker Hub's rate limit does not count requests for a digest. Raises NotFound, Forbidden,
        Unavailable, Invalid.
        """
        try:
            return await self._from_any(lambda source: self._digest(source, target))
        except _NoDigest:  # callers then request the manifest, which also shows errors
            return ""
        except Unavailable:
            if len(self._sources) == 1:
                raise
            return ""  # a mirror has answered without a digest, and may still have the manifest

    async def manifest(self, target: str) -> tuple[str, bytes]:
        """Return the digest and the contents of a manifest or index, by tag or digest.

        Raises NotFound and other errors of the registry.
        """
        return await self._from_any(lambda source: self._manifest(source, target))

    async def tags(self) -> list[str]:
        """Return all tags of the repository. Raises NotFound and other errors of the registry."""
        return await self._from_any(self._tags)

    async def read_blob(self, descriptor: Descriptor) -> bytes:
        """Return a blob that fits in memory, after checking its digest.

        Raises Invalid, NotFound and other errors of the registry.
        """
        if descriptor.size > manifests.MAX_CONFIG:
            raise Invalid(
                f"the configuration of {self._reference.familiar_name} is {descriptor.size} "
                "bytes; at "
                f"most {manifests.MAX_CONFIG} can be"
            )
        return await self._from_any(lambda source: self._small_blob(source, descriptor))

    async def download_blob(self, descriptor: Descriptor, path: Path, report: Report) -> None:
        """Download a blob to a file. Continue an earlier download of it if possible.

        Raises DiskFull, Invalid and other errors of the registry.
        """
        await self._from_any(lambda source: self._download(source, descriptor, path, report))

    async def _from_any(self, ask: Callable[[RegistryConnection], Awaitable[T]]) -> T:
        """Return the first successful answer. The mirrors are asked first, and then the registry.

        A mirror that cannot be reached is not tried again.
        """
        for mirror in self._sources[:-1]:
            try:
                return await ask(mirror)
            except DiskFull:
                raise
            except ShoalError as error:
                log.info(
                    "cannot use a registry mirror", extra={"mirror": mirror.host, "why": str(error)}
                )
                if isinstance(error, Unavailable) and mirror in self._sources:
                    self._sources.remove(mirror)
        try:
            return await ask(self._sources[-1])
        except Unauthorized as error:
            raise pull_denied_error(self._reference.familiar_repository, error) from error

    async def _digest(self, source: RegistryConnection, target: str) -> str:
        path = f"{self._path}/manifests/{target}"
        async with source.request("HEAD", path, _ACCEPT) as response:
            digest = response.headers.get("Docker-Content-Digest", "")
            is_valid = digest == target if is_digest(target) else is_digest(digest)
            if response.status != 200 or not is_valid:
                raise _NoDigest(f"registry {source.host} returns no digest for {target}")
            return digest

    async def _manifest(self, source: RegistryConnection, target: str) -> tuple[str, bytes]:
        path = f"{self._path}/manifests/{target}"
        async with source.get(path, _ACCEPT) as response:
            await self._check(source, response, f"manifest for {self._reference.familiar_name}")
            data = await read_limited_body(response, manifests.MAX_MANIFEST, "a manifest")
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        if target.startswith("sha256:") and digest != target:
            raise Invalid(f"registry {source.host} gave {digest} when asked for {target}")
        if source is not self._sources[-1]:  # while the registry can still answer instead
            manifests.parse(data, self._reference.familiar_name)
        return digest, data

    async def _tags(self, source: RegistryConnection) -> list[str]:
        found: dict[str, None] = {}
        target, known = f"{self._path}/tags/list?n={_PAGE}", -1
        while target and len(found) > known:  # a page without new tags is the last one
            known = len(found)
            async with source.get(target) as response:
                what = f"tags of {self._reference.familiar_repository}"
                await self._check(source, response, what)
                data = await read_limited_body(response, manifests.MAX_MANIFEST, what)
                links = response.links
                following = links["next"]["url"] if "next" in links else None
            try:
                found |= dict.fromkeys(msgspec.json.decode(data, type=_Tags).tags or ())
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise Invalid(f"registry {source.host} lists no {what}: {error}") from error
            target = following.raw_path_qs if isinstance(following, URL) else ""
        return list(found)

    async def _small_blob(self, source: RegistryConnection, descriptor: Descriptor) -> bytes:
        async with source.get(f"{self._path}/blobs/{descriptor.digest}") as response:
            await self._check(source, response, f"blob {descriptor.digest}")
            data = await read_limited_body(response, descriptor.size, f"blob {descriptor.digest}")
        found = f"sha256:{hashlib.sha256(data).hexdigest()}"
        if found != descriptor.digest:
            raise _wrong(source, descriptor, found)
        return data

    async def _download(
        self, source: RegistryConnection, descriptor: Descriptor, path: Path, report: Report
    ) -> None:
        for left in range(_TRIES - 1, -1, -1):
            try:
                await self._attempt(source, descriptor, path, report)
            except (aiohttp.ClientError, TimeoutError, ConnectionError) as error:
                if left == 0:
                    raise Unavailable(
                        f"the download from registry {source.host} failed: {describe_error(error)}"
                    ) from error
                await asyncio.sleep(_PAUSE_S * 2 ** (_TRIES - left))
            else:
                return

    async def _attempt(
        self, source: RegistryConnection, descriptor: Descriptor, path: Path, report: Report
    ) -> None:
        growing = await open_partial_blob(path, descriptor)
        try:
            begun = growing.size
            if not growing.is_complete:
                headers = {"Range": f"bytes={begun}-"} if begun else {}
                url = f"{self._path}/blobs/{descriptor.digest}"
                async with source.get(url, headers) as response:
                    if begun and response.status == 416:
                        await run_in_thread_shielded(path.unlink)
                        raise ConnectionError("the registry does not continue the download")
                    await self._check(source, response, f"blob {descriptor.digest}")
                    await receive_blob(response, growing, f"registry {source.host}", report)
            report({"status": "Verifying Checksum"})
            if growing.digest != descriptor.digest:
                await run_in_thread_shielded(path.unlink)
                if begun:  # the part from an earlier attempt may be corrupt
                    raise ConnectionError("the earlier part of the download was damaged")
                raise _wrong(source, descriptor, growing.digest)
        finally:
            await run_in_thread_shielded(growing.close)

    async def _check(
        self, source: RegistryConnection, response: aiohttp.ClientResponse, what: str
    ) -> None:
        """Raise an error if the status of a registry's response does not mean success."""
        if response.status in (200, 206):
            return
        code, message = await read_registry_error(response)
        if other := source.redirect_host(response):
            if response.status in (401, 403):
                raise redirect_denied_error(source.host, other, response.status, message)
            if response.status != 404:
                via = f"{source.host} (at {other})"
                raise registry_error(via, response.status, message, what)
        if response.status in (401, 403) or code in ("NAME_UNKNOWN", "DENIED", "UNAUTHORIZED"):
            raise pull_denied_error(self._reference.familiar_repository, message)
        if response.status == 404:
            raise NotFound(
                f"{what} not found: {message or 'manifest unknown'}", reason=Reason.IMAGE_MISSING
            )
        raise registry_error(source.host, response.status, message, what)


def pull_denied_error(name: str, why: object) -> NotFound:
    """Return Docker's error for a repository that is missing or private.

    Registries do not say which of the two it is.
    """
    return NotFound(
        f"pull access denied for {name}, repository does not exist or may require 'docker login'"
        f"{f': {why}' if str(why) else ''}",
        reason=Reason.REGISTRY_DENIED,
    )


def registry_error(host: str, status: int, message: str, what: str) -> ShoalError:
    """Return the error for an unsuccessful response, for example if the registry is busy."""
    if status == 429:
        return rate_limit_error(host, message or "try again later")
    if status >= 500:
        return Unavailable(f"registry {host} fails with status {status}: {message}")
    return Invalid(f"registry {host} refuses {what} with status {status}: {message}")


def _wrong(source: RegistryConnection, descriptor: Descriptor, found: str) -> ShoalError:
    return Invalid(
        f"registry {source.host} sent {found} in place of {descriptor.digest}: the "
        "image is damaged or forged"
    )
