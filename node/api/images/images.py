"""Routes of /images: the images of this node."""

import asyncio
import datetime as dt
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

import msgspec
from aiohttp import web

from common.config import HttpProxyConfig
from common.docker.image_reference import has_tag_or_digest, replace_tag
from common.errors import Invalid, NotSupported, ShoalError, error_reason_code, wrap_system_errors
from common.model.base import to_builtins
from node.api.images import filters
from node.api.images.platforms import check_oci_platforms, parse_oci_platform
from node.api.server import api_versions, params
from node.api.server.api_versions import IMAGE, IMAGE_ROW
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.api.server.streaming import send_tar, start_response
from worker.images.store.image import Image
from worker.images.store.manifest import parse_platform

# While this many messages wait for a slow client, updates of progress bars are dropped.
PROGRESS_QUEUE = 256
CHUNK = 1024 * 1024  # size of the pieces of an archive, in bytes

Progress = Callable[[dict[str, Any]], None]


class ImageRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/images/json", self.list_images),
            Route("POST", "/images/create", self.pull_or_import),
            Route("POST", "/images/load", self.load),
            Route("GET", "/images/get", self.save),
            Route("GET", "/images/{name:.+}/get", self.save),
            Route("GET", "/images/{name:.+}/json", self.inspect),
            Route("GET", "/images/{name:.+}/history", self.history),
            Route("POST", "/images/{name:.+}/tag", self.tag),
            Route("DELETE", "/images/{name:.+}", self.remove),
        ]

    async def list_images(self, request: web.Request) -> web.StreamResponse:
        """List the images.

        The parameter `manifests` adds nothing to the list. Docker uses it for images that are
        stored for several platforms, but Shoal stores each image for one platform.
        """
        if params.flag(request, "identity") and not params.flag(request, "manifests"):
            raise Invalid(
                "identity = 1 requires manifests = 1, as the identity is part of each manifest"
            )
        wanted = params.filters(request)
        if (name := request.query.get("filter")) and api_versions.client_version(request) < (1, 41):
            wanted.setdefault("reference", []).append(name)
        found = filters.filter_images(self._daemon, wanted)
        shared = params.flag(request, "shared-size")
        sizes = self._daemon.images.layer_sizes(packed=False) if shared else None
        rows = image_summaries(self._daemon, found, sizes)
        return json_response([IMAGE_ROW.adapt_response(request, row) for row in rows])

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        image = self._image(request)
        if params.flag(request, "manifests") and "platform" in request.query:
            raise Invalid("conflicting options: manifests and platform cannot both be set")
        return json_response(IMAGE.adapt_response(request, _inspect(image)))

    def _image(self, request: web.Request) -> Image:
        """Return the image whose name or id is in the request's path.

        Raises Invalid, and NotFound if there is no such image for the requested platform.
        """
        image = self._daemon.images.get(request.match_info["name"])
        check_oci_platforms(image, filter(None, request.query.getall("platform", [])))
        return image

    async def history(self, request: web.Request) -> web.StreamResponse:
        image = self._image(request)
        rows = [
            {
                "Id": image.id if position == 0 else "<missing>",
                "Created": _seconds(line.get("created")),
                "CreatedBy": line.get("created_by") or "",
                "Tags": list(image.repo_tags) if position == 0 else None,
                "Size": line["size"],
                "Comment": line.get("comment") or "",
            }
            for position, line in enumerate(self._daemon.images.history(image.id))
        ]
        return json_response(rows)

    async def pull_or_import(self, request: web.Request) -> web.StreamResponse:
        """Handle `docker pull` (with `fromImage`) and `docker import` (with `fromSrc`)."""
        query = request.query
        images = self._daemon.images
        if source := query.get("fromSrc"):
            chunks = (
                _chunks(request)
                if source == "-"
                else _downloaded(source, self._daemon.images.http_proxies)
            )
            repository, tag = query.get("repo", ""), query.get("tag", "")

            async def import_archive(progress: Progress) -> None:
                image_id = await images.archives.import_image(
                    chunks,
                    repository,
                    tag,
                    query.get("message", ""),
                    tuple(query.getall("changes", [])),
                    query.get("platform", ""),
                )
                progress({"status": image_id})

            return await run_with_progress(request, import_archive)
        name = query.get("fromImage", "")
        if not name:
            raise Invalid("name the image in fromImage, or send an archive with fromSrc=-")
        reference = replace_tag(name, query.get("tag", ""))
        auth = params.registry_auth(request)

        async def pull(progress: Progress) -> None:
            wanted = query.get("platform", "")
            if has_tag_or_digest(reference):
                await images.pull(reference, auth, wanted, progress)
            else:
                await images.pull_all_tags(reference, auth, wanted, progress)

        return await run_with_progress(request, pull)

    async def load(self, request: web.Request) -> web.StreamResponse:
        for text in filter(None, request.query.getall("platform", [])):
            if not parse_platform().matches(wanted := parse_oci_platform(text)):
                raise NotSupported(
                    f"platform = {wanted}: only images for this machine's {parse_platform()} "
                    "are loaded"
                )

        quiet = params.flag(request, "quiet")
        aliases = request.query.getall("alias", [])  # only Shoal has this, for `shoal migrate`

        async def load_archive(progress: Progress) -> None:
            """Load images from an archive.

            Errors are sent in the response's stream, where clients look for them.
            """
            steps: Progress = (lambda _: None) if quiet else progress
            try:
                names = await self._daemon.images.archives.load(_chunks(request), steps, aliases)
            except ShoalError as error:
                progress(
                    stream_error_json(error)
                    | ({"reasonCode": error_reason_code(error)} if aliases else {})
                )
                return
            for name in names:
                what = "Loaded image ID" if name.startswith("sha256:") else "Loaded image"
                progress({"stream": f"{what}: {name}\n"})

        return await run_with_progress(request, load_archive)

    async def save(self, request: web.Request) -> web.StreamResponse:
        names = [request.match_info["name"]] if "name" in request.match_info else []
        names += request.query.getall("names", [])
        if not names:
            raise Invalid("name at least one image in the names parameter")
        platforms = list(filter(None, request.query.getall("platform", [])))
        for image in (
            one for name in names for one in self._daemon.images.archives.images_to_save(name)
        ):
            check_oci_platforms(image, platforms)
        return await send_tar(request, self._daemon.images.archives.save(names))

    async def tag(self, request: web.Request) -> web.StreamResponse:
        repository = request.query.get("repo", "")
        if not repository:
            raise Invalid("name the new tag's repository in the repo parameter")
        await self._daemon.images.tag(
            request.match_info["name"], repository, request.query.get("tag", "")
        )
        return web.Response(status=201)

    async def remove(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info["name"]
        if platforms := list(filter(None, request.query.getall("platforms", []))):
            check_oci_platforms(self._daemon.images.get(name), platforms)
        removed = await self._daemon.images.remove(
            name,
            force=params.flag(request, "force"),
            in_use=self._daemon.engine.references.image_users,
            running=self._daemon.engine.references.has_running_container,
        )
        return json_response(removed)


def _downloaded(source: str, proxies: HttpProxyConfig) -> AsyncIterator[bytes]:
    # Imported on first use, because few people need it.
    from worker.builder.http_source import stream_url

    return stream_url(source if "://" in source else f"http://{source}", proxies)


async def _chunks(request: web.Request) -> AsyncIterator[bytes]:
    async for chunk in request.content.iter_chunked(CHUNK):
        yield chunk


async def run_with_progress(
    request: web.Request, work: Callable[[Progress], Awaitable[None]]
) -> web.StreamResponse:
    """Run `work`, and send its progress reports as JSON objects.

    An error before the first report becomes an ordinary error response. A later error is sent as
    the last object of the stream, as in Docker. If the client reads slowly, updates of progress
    bars are dropped.
    """
    queue: asyncio.Queue[dict[str, Any] | None] = asyncio.Queue()

    def report(item: dict[str, Any]) -> None:
        if queue.qsize() < PROGRESS_QUEUE or not item.get("progressDetail"):
            queue.put_nowait(item)

    async def run() -> None:
        try:
            with wrap_system_errors():
                await work(report)
        finally:
            queue.put_nowait(None)

    task = asyncio.get_running_loop().create_task(run(), name="image work")
    try:
        first = await queue.get()
        if first is None:
            await task  # raises the error of `work`
        response = await start_response(request, "application/json")
        while first is not None:
            await response.write(msgspec.json.encode(first) + b"\r\n")
            first = await queue.get()
        try:
            await task
        except ShoalError as error:
            await response.write(msgspec.json.encode(stream_error_json(error)) + b"\r\n")
        await response.write_eof()
        return response
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def stream_error_json(error: ShoalError) -> dict[str, Any]:
    """Return the last object of a stream that ended with an error."""
    return {"errorDetail": {"message": str(error)}, "error": str(error)}


def image_summaries(
    daemon: Backend, images: list[Image], sizes: Mapping[str, int] | None
) -> list[dict[str, Any]]:
    """Return the JSON objects for a list of images.

    `sizes` has the size of each layer, by diff id. With it, `SharedSize` is the size of the layers
    that the image shares with other images. Without it, `SharedSize` is -1 (unknown).
    """
    users = Counter(container.image_id for container in daemon.engine.list(all=True))
    common = {} if sizes is None else _shared_sizes(daemon, sizes)
    return [
        {
            "Id": image.id,
            "ParentId": image.parent,
            "RepoTags": list(image.repo_tags),
            "RepoDigests": list(image.repo_digests),
            "Created": int(image.created.timestamp()),
            "Size": image.size,
            "VirtualSize": image.size,
            "SharedSize": common.get(image.id, -1),
            "Containers": users[image.id],
            "Labels": image.config.labels or {},
        }
        for image in images
    ]


def _shared_sizes(daemon: Backend, sizes: Mapping[str, int]) -> dict[str, int]:
    every = daemon.images.list()
    users = Counter(layer for image in every for layer in set(image.layers))
    return {
        image.id: sum(sizes.get(layer, 0) for layer in set(image.layers) if users[layer] > 1)
        for image in every
    }


def _seconds(text: object) -> int:
    """Return a time of an image's history as seconds since 1970, or 0 if there is none."""
    try:
        return int(msgspec.convert(text, dt.datetime, strict=False).timestamp())
    except (msgspec.ValidationError, ValueError, OverflowError):
        return 0


def _inspect(image: Image) -> dict[str, Any]:
    told = json.loads(image.raw)
    history = told.get("history") or [{}]
    optional = {
        "Parent": image.parent,
        "Comment": history[-1].get("comment"),
        "Author": told.get("author"),
        "Variant": image.variant,
    }
    return {
        "Id": image.id,
        "RepoTags": list(image.repo_tags),
        "RepoDigests": list(image.repo_digests),
        "Created": to_builtins(image.created),
        "Config": to_builtins(image.config),
        "Architecture": image.architecture,
        "Os": image.os,
        "Size": image.size,
        "VirtualSize": image.size,
        "GraphDriver": {"Name": "overlay2", "Data": {}},
        "RootFS": {"Type": "layers", "Layers": list(image.layers)},
        # compose shows this time as the image's age
        "Metadata": {"LastTagTime": to_builtins(image.tagged or image.created)},
        **{name: value for name, value in optional.items() if value},
    }
