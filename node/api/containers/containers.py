"""Routes of /containers: the containers of this node."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator

import msgspec
from aiohttp import web

from common.docker import detach_keys
from common.errors import Forbidden, Invalid, NotFound, ShoalError
from common.model.caller_context import non_admin_caller
from node.api.containers import create
from node.api.containers.filters import filter_containers
from node.api.containers.inspect_cache import InspectCache
from node.api.containers.logs import container_logs
from node.api.server import api_versions, params, websocket
from node.api.server.api_versions import CONTAINER, CONTAINER_ROW, STATS
from node.api.server.caller_permissions import task_if_visible
from node.api.server.daemon_interface import Backend
from node.api.server.hijack import attach_stream
from node.api.server.route import Route, json_response, raw_json_response
from node.api.server.streaming import stream_json_objects
from worker.engine.config import unsupported_limits
from worker.engine.config.container_update import ContainerUpdate
from worker.engine.model.container import Container
from worker.engine.stats_and_top import are_safe_ps_options

# How long to wait for the removal of a container with --rm that failed to start.
REMOVAL_S = 5.0
STATS_S = 1.0  # time between two samples of a container's statistics


class ContainerRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon
        self._inspected = InspectCache(lambda container: daemon.engine.inspect(container.id))

    def routes(self) -> list[Route]:
        container = "/containers/{id}"
        return [
            Route("GET", "/containers/json", self.list_containers),
            Route("POST", "/containers/create", self.create),
            Route("GET", f"{container}/json", self.inspect),
            Route("DELETE", container, self.remove),
            Route("POST", f"{container}/start", self.start),
            Route("POST", f"{container}/stop", self.stop),
            Route("POST", f"{container}/restart", self.restart),
            Route("POST", f"{container}/kill", self.kill),
            Route("POST", f"{container}/pause", self.pause),
            Route("POST", f"{container}/unpause", self.unpause),
            Route("POST", f"{container}/rename", self.rename),
            Route("POST", f"{container}/wait", self.wait, endless=True),
            Route("POST", f"{container}/resize", self.resize),
            Route("POST", f"{container}/attach", self.attach),
            Route("GET", f"{container}/attach/ws", self.attach_websocket),
            Route("GET", f"{container}/logs", self.logs, endless=True),
            Route("GET", f"{container}/top", self.top),
            Route("GET", f"{container}/stats", self.stats, endless=True),
            Route("POST", f"{container}/update", self.update),
        ]

    async def list_containers(self, request: web.Request) -> web.StreamResponse:
        engine = self._daemon.engine
        wanted = params.filters(request)
        for name in ("before", "since"):  # docker-py sends these two filters as separate parameters
            if value := request.query.get(name):
                wanted.setdefault(name, [value])
        limit = params.number(request, "limit") or 0
        show_all = (
            params.flag(request, "all") or limit > 0 or bool({"status", "exited"} & set(wanted))
        )
        found = filter_containers(self._daemon, engine.list(all=show_all), wanted)[::-1]
        if non_admin_caller():
            found = [one for one in found if task_if_visible(self._daemon, one) is not None]
        found = found[:limit] if limit > 0 else found
        with_sizes = params.flag(request, "size")
        rows, image_id = [], functools.cache(self._image_id)
        for container in found:
            row = CONTAINER_ROW.adapt_response(request, engine.summary(container))
            if "@" not in row["Image"] and image_id(row["Image"]) != container.image_id:
                # Show the image's id, because its name was removed or now belongs to another image.
                row["Image"] = container.image_id
            with contextlib.suppress(NotFound):  # the container was removed meanwhile
                taken = await container_sizes(self._daemon, container) if with_sizes else {}
                rows.append(row | taken)
        return json_response(rows)

    def _image_id(self, name: str) -> str:
        with contextlib.suppress(NotFound, Invalid):
            return self._daemon.images.get_record(name).id
        return ""

    async def create(self, request: web.Request) -> web.StreamResponse:
        return await create.create_container(request, self._daemon)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        engine = self._daemon.engine
        container = await engine.wait_until_restarted(request.match_info["id"])
        if params.flag(request, "size"):
            shown = CONTAINER.adapt_response(request, engine.inspect(container.id))
            return json_response(shown | await container_sizes(self._daemon, container))
        return raw_json_response(
            self._inspected.json(container, api_versions.client_version(request))
        )

    async def remove(self, request: web.Request) -> web.StreamResponse:
        # In Docker, `link` removes only a link, and not the container.
        params.reject_unsupported(request, "link")
        await self._daemon.engine.remove(
            request.match_info["id"],
            force=params.flag(request, "force"),
            volumes=params.flag(request, "v"),
            by_user=True,
        )
        return web.Response(status=204)

    async def start(self, request: web.Request) -> web.StreamResponse:
        params.reject_unsupported(request, "detachKeys", "checkpoint", "checkpoint-dir")
        engine = self._daemon.engine
        container = engine.find(request.match_info["id"])
        if container.state == "running":
            return web.Response(status=304)
        try:
            await engine.start(container.id)
        except ShoalError:
            if container.host_config.auto_remove and not container.has_process:
                # Wait for the removal, because clients expect that the container is gone when they
                # get this response.
                with contextlib.suppress(NotFound, TimeoutError):
                    async with asyncio.timeout(REMOVAL_S):
                        await engine.wait(container.id, "removed")
            raise
        return web.Response(status=204)

    async def stop(self, request: web.Request) -> web.StreamResponse:
        engine = self._daemon.engine
        container = engine.find(request.match_info["id"])
        is_at_rest = container.state not in ("running", "paused", "restarting")
        if is_at_rest and not container.lock.locked():  # a start in progress holds the lock
            return web.Response(status=304)
        await engine.stop(
            container.id,
            timeout_s=params.number(request, "t"),
            signal=request.query.get("signal") or None,
        )
        return web.Response(status=204)

    async def restart(self, request: web.Request) -> web.StreamResponse:
        await self._daemon.engine.restart(
            request.match_info["id"],
            timeout_s=params.number(request, "t"),
            signal=request.query.get("signal") or None,
        )
        return web.Response(status=204)

    async def kill(self, request: web.Request) -> web.StreamResponse:
        await self._daemon.engine.kill(
            request.match_info["id"], request.query.get("signal") or "SIGKILL"
        )
        return web.Response(status=204)

    async def pause(self, request: web.Request) -> web.StreamResponse:
        await self._daemon.engine.pause(request.match_info["id"])
        return web.Response(status=204)

    async def unpause(self, request: web.Request) -> web.StreamResponse:
        await self._daemon.engine.unpause(request.match_info["id"])
        return web.Response(status=204)

    async def rename(self, request: web.Request) -> web.StreamResponse:
        name = request.query.get("name", "")
        if not name:
            raise Invalid("name is missing: give the container's new name")
        await self._daemon.engine.rename(request.match_info["id"], name)
        return web.Response(status=204)

    async def wait(self, request: web.Request) -> web.StreamResponse:
        """Wait until a container stops or is removed, and return its exit code.

        The response's head is sent at once, because clients wait for it before they start the
        container.
        """
        engine = self._daemon.engine
        container = engine.find(request.match_info["id"])
        condition = request.query.get("condition") or "not-running"
        if condition not in ("not-running", "next-exit", "removed"):
            raise Invalid(f"condition = {condition!r} is not known")
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        waiting = asyncio.get_running_loop().create_task(
            engine.wait(container.id, condition), name="container wait"
        )
        try:
            # Let `engine.wait` begin before the client gets the response's head.
            await asyncio.sleep(0)
            await response.prepare(request)
            code = await waiting
        finally:
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)
        await response.write(msgspec.json.encode({"StatusCode": code}) + b"\n")
        await response.write_eof()
        return response

    async def resize(self, request: web.Request) -> web.StreamResponse:
        height, width = terminal_size(request)
        engine = self._daemon.engine
        container = engine.find(request.match_info["id"])
        await engine.streams.resize(container.id, height, width)
        engine.events.publish_container_event(
            container, "resize", {"height": str(height), "width": str(width)}
        )
        return web.Response(status=200)

    async def attach(self, request: web.Request) -> web.StreamResponse:
        engine = self._daemon.engine
        container = engine.find(request.match_info["id"])
        keys = detach_keys.parse_detach_keys(request.query.get("detachKeys", ""))
        has_marks, losses = params.flag(request, "marks"), engine.streams.shim_disconnect_count
        duplex = await engine.streams.attach(
            container.id,
            stdin=params.flag(request, "stdin"),
            stdout=params.flag(request, "stdout"),
            stderr=params.flag(request, "stderr"),
            logs=params.flag(request, "logs"),
            stream=params.flag(request, "stream"),
        )
        return await attach_stream(
            request,
            duplex,
            tty=container.config.tty,
            detach_keys=keys,
            detached=lambda: engine.events.publish_container_event(container, "detach"),
            is_whole=(lambda: engine.streams.shim_disconnect_count == losses)
            if has_marks
            else None,
        )

    async def attach_websocket(self, request: web.Request) -> web.StreamResponse:
        """Attach a WebSocket to the container's stdio.

        Clients older than API 1.42 get all streams, even if they ask for only some of them.
        """
        websocket.check_upgrade(request)
        engine = self._daemon.engine
        container = engine.find(request.match_info["id"])
        keys = detach_keys.parse_detach_keys(request.query.get("detachKeys", ""))
        older = api_versions.client_version(request) < (1, 42)
        duplex = await engine.streams.attach(
            container.id,
            stdin=older or params.flag(request, "stdin"),
            stdout=older or params.flag(request, "stdout"),
            stderr=older or params.flag(request, "stderr"),
            logs=params.flag(request, "logs"),
            stream=params.flag(request, "stream"),
        )
        return await websocket.attach_websocket(
            request,
            duplex,
            tty=container.config.tty,
            detach_keys=keys,
            detached=lambda: engine.events.publish_container_event(container, "detach"),
        )

    async def logs(self, request: web.Request) -> web.StreamResponse:
        return await container_logs(request, self._daemon)

    async def top(self, request: web.Request) -> web.StreamResponse:
        engine = self._daemon.engine
        container = engine.find(request.match_info["id"])
        arguments = request.query.get("ps_args", "")
        if (caller := non_admin_caller()) is not None and not are_safe_ps_options(arguments):
            raise Forbidden(
                f"{caller.name} may not give ps the options {arguments[:80]!r}: that needs the "
                "role admin; use aux, -ef, or -eo pid,COLUMN,…"
            )
        found = await engine.statistics.top(container.id, arguments)
        engine.events.publish_container_event(container, "top")
        return json_response(found)

    async def update(self, request: web.Request) -> web.StreamResponse:
        changes = await params.read_body(request, ContainerUpdate)
        container = self._daemon.engine.find(request.match_info["id"])
        await self._daemon.engine.update(container.id, changes)
        notes = unsupported_limits.dropped_limit_warnings(changes, container.host_config)
        return json_response({"Warnings": notes or None})

    async def stats(self, request: web.Request) -> web.StreamResponse:
        """Return statistics of a container: a stream of samples, or only one.

        Clients calculate the CPU use from two measurements, so a single sample takes one second.
        With `one-shot`, there is only one measurement, which is sent at once.
        """
        engine = self._daemon.engine
        container = engine.find(request.match_info["id"])
        if params.flag(request, "stream", default=True):
            return await stream_json_objects(
                request, self._stats(container.id, api_versions.client_version(request))
            )
        before = None
        if not params.flag(request, "one-shot"):
            before = await engine.statistics.stats(container.id)
            await asyncio.sleep(STATS_S)
        return json_response(
            STATS.adapt_response(request, await engine.statistics.stats(container.id, before))
        )

    async def _stats(
        self, container_id: str, version: api_versions.Version
    ) -> AsyncIterator[dict[str, object]]:
        before = None
        with contextlib.suppress(NotFound):  # the container was removed
            while True:
                before = await self._daemon.engine.statistics.stats(container_id, before)
                yield STATS.adapt_to_version(version, before)
                await asyncio.sleep(STATS_S)


async def container_sizes(daemon: Backend, container: Container) -> dict[str, int]:
    """Return the size of a container's changed files, without and with the size of its image."""
    own = total = await daemon.engine.files.writable_layer_size(container.id)
    with contextlib.suppress(NotFound, Invalid):  # a corrupt container may have no image
        total += daemon.images.get(container.image_id).size
    return {"SizeRw": own, "SizeRootFs": total}


def terminal_size(request: web.Request) -> tuple[int, int]:
    """Return the height and width of a terminal, in characters.

    Raises Invalid if one of the two parameters is missing or not a number.
    """
    height, width = params.number(request, "h"), params.number(request, "w")
    if height is None or width is None:
        raise Invalid("h and w are missing: give the terminal's height and width")
    return height, width
