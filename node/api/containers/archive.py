"""Routes that read and write the files of containers: archive, changes, export and /commit."""

import asyncio
import base64
import contextlib
import datetime as dt
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import parse_qs

import msgspec
from aiohttp import web

from common.docker.image_reference import Reference, from_repo_and_tag
from common.errors import Invalid, Unavailable
from common.model.base import to_builtins
from common.model.container import ContainerConfig
from common.model.image import ImageConfig
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response, printable_path
from node.api.server.streaming import format_timestamp, send_tar
from worker.engine.config.container_settings import merge_environment
from worker.engine.filesystem.tar_writer import PathStat
from worker.engine.model.container import Container
from worker.images.commit_change_flag import apply
from worker.images.store.history import CommitInfo

CHUNK = 1024 * 1024  # size of the pieces of an archive, in bytes
# How long a client may pause while it copies files. This time is limited, because a stopped
# container cannot start until the copy ends.
IDLE_S = 60.0
STAT_HEADER = "X-Docker-Container-Path-Stat"


class ContainerFileRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        archive = "/containers/{id}/archive"
        return [
            Route("HEAD", archive, self.stat),
            Route("GET", archive, self.get_archive),
            Route("PUT", archive, self.put_archive),
            Route("GET", "/containers/{id}/changes", self.changes),
            Route("GET", "/containers/{id}/export", self.export),
            Route("POST", "/commit", self.commit),
        ]

    async def stat(self, request: web.Request) -> web.StreamResponse:
        found = await self._daemon.engine.files.stat(request.match_info["id"], _path(request))
        return web.Response(headers={STAT_HEADER: path_stat_header(found)})

    async def get_archive(self, request: web.Request) -> web.StreamResponse:
        files, ref, path = self._daemon.engine.files, request.match_info["id"], _path(request)
        found = await files.stat(ref, path)
        headers = {STAT_HEADER: path_stat_header(found)}
        self._daemon.engine.events.publish_container_event(
            self._daemon.engine.find(ref), "archive-path"
        )
        return await send_tar(request, files.get_archive(ref, path), headers, IDLE_S)

    async def put_archive(self, request: web.Request) -> web.StreamResponse:
        container = self._daemon.engine.find(request.match_info["id"])
        await self._daemon.engine.files.put_archive(
            container.id,
            _path(request),
            _received(request),
            keep_kinds=params.flag(request, "noOverwriteDirNonDir"),
            to_user=params.flag(request, "copyUIDGID"),
        )
        self._daemon.engine.events.publish_container_event(container, "extract-to-dir")
        return web.Response(status=200)

    async def changes(self, request: web.Request) -> web.StreamResponse:
        found = await self._daemon.engine.files.changes(request.match_info["id"])
        shown = [{"Path": printable_path(one.path), "Kind": one.kind} for one in found]
        return json_response(shown or None)

    async def export(self, request: web.Request) -> web.StreamResponse:
        container = self._daemon.engine.find(request.match_info["id"])
        chunks = self._daemon.engine.files.export(container.id)
        response = await send_tar(request, chunks, idle_s=IDLE_S)
        self._daemon.engine.events.publish_container_event(container, "export")
        return response

    async def commit(self, request: web.Request) -> web.StreamResponse:
        """Create an image from a container.

        Pauses the container while its files are read, unless `pause` is false.
        """
        query, engine = request.query, self._daemon.engine
        container = engine.find(query.get("container", ""))
        named = _name(query.get("repo", ""), query.get("tag", ""))
        own = committed_image_config(container, await _config(request))
        settings = apply(_lines(query.getall("changes", [])), own)
        note = CommitInfo(
            created=_now(self._daemon.clock.now()),
            created_by=" ".join((container.record.path, *container.record.args)),
            author=query.get("author", ""),
            comment=query.get("comment", ""),
        )
        async with contextlib.AsyncExitStack() as stack:
            if params.flag(request, "pause", default=True):
                await stack.enter_async_context(engine.keep_paused(container.id))
            layer = engine.files.export_layer(container.id)
            chunks = await stack.enter_async_context(contextlib.aclosing(layer))
            image_id = await self._daemon.images.archives.commit(
                container.image_id, chunks, settings, note, named
            )
        told = {"imageID": image_id, "imageRef": named[0].familiar_name if named else ""}
        engine.events.publish_container_event(container, "commit", {"comment": note.comment} | told)
        return json_response({"Id": image_id}, status=201)


def _path(request: web.Request) -> str:
    """Return the `path` parameter, even if it is not UTF-8. Raises Invalid if it is missing."""
    query = parse_qs(request.rel_url.raw_query_string, errors="surrogateescape")
    if "path" not in query:
        raise Invalid("path is missing: name a file or directory of the container")
    return query["path"][0]


def path_stat_header(found: PathStat) -> str:
    """Return the header with a file's properties.

    The docker CLI reads this header before it copies the file.
    """
    shown = {
        "name": printable_path(found.name),
        "size": found.size,
        "mode": found.mode,
        "mtime": format_timestamp(found.mtime_ns),
        "linkTarget": printable_path(found.link_target),
    }
    return base64.b64encode(msgspec.json.encode(shown)).decode()


async def _received(request: web.Request) -> AsyncIterator[bytes]:
    """Yield the request's body. Raises Unavailable if the client sends nothing for `IDLE_S`."""
    chunks = request.content.iter_chunked(CHUNK)
    while True:
        try:
            async with asyncio.timeout(IDLE_S):
                chunk = await anext(chunks, b"")
        except TimeoutError:
            raise Unavailable(f"the client sent nothing for {IDLE_S:g} s") from None
        if not chunk:
            return
        yield chunk


def _name(repository: str, tag: str) -> list[Reference]:
    return [from_repo_and_tag(repository, tag)] if repository else []


def _lines(changes: list[str]) -> list[str]:
    """Split the `changes` parameters into lines.

    The docker CLI sends one parameter for each change. docker-py sends all changes in one
    parameter, each in a line of its own.
    """
    return [line for change in changes for line in change.splitlines() if line.strip()]


async def _config(request: web.Request) -> ContainerConfig | None:
    raw = await request.read()
    if not raw or raw.strip() == b"null":
        return None
    return await params.read_body(request, ContainerConfig)


def committed_image_config(container: Container, own: ContainerConfig | None) -> dict[str, Any]:
    """Return the configuration of an image that is committed from `container`.

    Values in `own` replace those of the container, but variables, labels, ports and volumes are
    added to them.
    """
    names = [field.encode_name for field in msgspec.structs.fields(ImageConfig)]
    sent = to_builtins(own) if own is not None else {}
    known = to_builtins(container.config)
    for name in ("Labels", "ExposedPorts", "Volumes"):
        sent[name] = (known.get(name) or {}) | (sent.get(name) or {})
    if own is not None and own.env:
        sent["Env"] = list(merge_environment(container.config.env or (), own.env))
    if sent.get("Entrypoint"):  # the container's command was meant for another program
        known.pop("Cmd", None)
    chosen = {name: sent.get(name) or known.get(name) for name in names}
    return {name: value for name, value in chosen.items() if value}


def _now(moment: dt.datetime) -> str:
    return moment.astimezone(dt.UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
