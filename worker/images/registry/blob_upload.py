"""Uploads blobs and manifests to a registry's repository.

See OCI distribution specification 1.1, push. A blob is sent in one piece, because registries differ
in how they continue a partial upload.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp

from common.asyncio_tasks import read_in_thread
from common.docker.image_reference import Reference
from common.errors import Forbidden, ShoalError, Unauthorized, Unavailable, describe_error
from worker.images.registry.blob_writer import progress_message
from worker.images.registry.registry_client import RegistryConnection, read_registry_error
from worker.images.registry.repository import registry_error
from worker.images.store.manifest import Descriptor
from worker.images.store.singleflight import Report

_CHUNK = 1024 * 1024
_TRIES = 5
_PAUSE_S = 0.25


class RepositoryUploader:
    """Uploads to one repository.

    All methods raise Unauthorized, Forbidden, Unavailable, Invalid.
    """

    def __init__(self, reference: Reference, connection: RegistryConnection) -> None:
        self._path = f"/v2/{reference.path}"
        self._connection = connection

    async def has_blob(self, digest: str) -> bool:
        """Whether the registry's repository has this blob."""
        async with self._connection.request("HEAD", f"{self._path}/blobs/{digest}") as response:
            return response.status == 200

    async def upload_blob(
        self, descriptor: Descriptor, path: Path, source: str, report: Report
    ) -> bool:
        """Upload a file as a blob. Return whether the file was sent.

        The file is not sent if the registry can copy the blob from its own repository `source` (""
        for none).
        """
        for left in range(_TRIES - 1, -1, -1):
            try:
                place = await self._begin(descriptor.digest, source)
                if place:
                    await self._send(place, descriptor, path, report)
                return bool(place)
            except (aiohttp.ClientError, TimeoutError, ConnectionError, Unavailable) as error:
                if left == 0:
                    raise Unavailable(
                        f"the upload to registry {self._connection.host} failed: "
                        f"{describe_error(error)}"
                    ) from error
                await asyncio.sleep(_PAUSE_S * 2 ** (_TRIES - left))
        raise AssertionError("unreachable")

    async def upload_manifest(self, data: bytes, media_type: str, target: str) -> None:
        """Store a manifest under a tag or digest."""

        async def body() -> AsyncIterator[bytes]:
            yield data

        headers = {"Content-Type": media_type, "Content-Length": str(len(data))}
        path = f"{self._path}/manifests/{target}"
        async with self._connection.request("PUT", path, headers, body) as response:
            await self._check(response, f"the manifest of {target}", 201)

    async def _begin(self, digest: str, source: str) -> str:
        """Return the URL to which a blob must be sent, or "" if the registry has copied it."""
        mount = f"?mount={digest}&from={source}" if source else ""
        path = f"{self._path}/blobs/uploads/{mount}"
        try:
            async with self._connection.request("POST", path, {"Content-Length": "0"}) as response:
                if not source or response.status in (201, 202):
                    await self._check(response, f"blob {digest}", 201, 202)
                    return "" if response.status == 201 else self._connection.location_url(response)
        except Unauthorized:
            if not source:
                raise
        return await self._begin(digest, "")  # perhaps the user has no access to `source`

    async def _send(self, place: str, descriptor: Descriptor, path: Path, report: Report) -> None:
        async def body() -> AsyncIterator[bytes]:
            sent = 0
            with path.open("rb") as file:
                while chunk := await read_in_thread(file.read, _CHUNK):
                    yield chunk
                    sent += len(chunk)
                    report(progress_message("Pushing", sent, descriptor.size))

        headers = {
            "Content-Type": "application/octet-stream",
            "Content-Length": str(descriptor.size),
        }
        mark = "&" if "?" in place else "?"
        target = f"{place}{mark}digest={descriptor.digest}"
        async with self._connection.request("PUT", target, headers, body) as response:
            what = f"blob {descriptor.digest}"
            if response.status in (404, 416):  # this upload is lost or half written: begin another
                raise Unavailable(str(await self._refusal(response, what)))
            await self._check(response, what, 201)

    async def _check(self, response: aiohttp.ClientResponse, what: str, *good: int) -> None:
        """Raise an error with Docker's text if the status of `response` is not in `good`."""
        if response.status not in good:
            raise await self._refusal(response, what)

    async def _refusal(self, response: aiohttp.ClientResponse, what: str) -> ShoalError:
        host = self._connection.host
        code, message = await read_registry_error(response)
        if response.status == 403 or code == "DENIED":
            return Forbidden(f"denied: {message or 'requested access to the resource is denied'}")
        if response.status == 401:
            return Unauthorized(
                f"unauthorized: {message or 'authentication required'}: log in to {host} with an "
                "account that may push there"
            )
        return registry_error(host, response.status, message, what)
