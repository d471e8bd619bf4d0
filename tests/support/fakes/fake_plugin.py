"""Runs a plugin for volumes and secrets with Docker's protocol.

Its volumes are directories, and its secrets contain the name of their task.

All data of the plugin is in its directory, so it can be killed and started again. To run it as a
process:

    python -m tests.support.fakes.fake_plugin SOCKET DIRECTORY
"""

import asyncio
import base64
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from aiohttp import web

MEDIA_TYPE = "application/vnd.docker.plugins.v1.1+json"


class FakePlugin:
    """The plugin. `directory/data/NAME` is a volume.

    If `directory/mounts/NAME/ID` exists, the volume is mounted for the caller with this ID.
    """

    def __init__(self, directory: Path) -> None:
        self.data, self.mounts = directory / "data", directory / "mounts"
        for path in (self.data, self.mounts):
            path.mkdir(parents=True, exist_ok=True)
        self.calls: list[tuple[str, dict[str, Any]]] = []
        self.implements: object = ["VolumeDriver", "secretprovider"]
        self.errors: dict[str, str] = {}  # method -> error text that the plugin returns
        # method -> bytes that the plugin returns instead of JSON
        self.answers: dict[str, bytes] = {}
        self.status = 200  # HTTP status of the answers in `answers`
        self.silent: set[str] = set()  # methods that never answer
        self.lost: set[str] = set()  # methods that do their work, but whose answers are lost
        # directory that the plugin returns for volumes; "": their directory in `data`
        self.mountpoint = ""
        self.single = True  # whether each task gets its own secret

    def named(self, method: str) -> list[dict[str, Any]]:
        """Return the arguments of all calls of `method`."""
        return [arguments for name, arguments in self.calls if name == method]

    def ids(self, name: str) -> list[str]:
        """Return the ids for which a volume is mounted."""
        with contextlib.suppress(FileNotFoundError):
            return os.listdir(self.mounts / name)
        return []

    async def serve(self, request: web.Request) -> web.StreamResponse:
        method = request.path.strip("/")
        arguments = json.loads(await request.read() or b"{}")
        self.calls.append((method.rpartition(".")[2], arguments))
        if method in self.silent:
            await asyncio.Event().wait()
        if method in self.answers:
            body = self.answers[method]
            return web.Response(body=body, status=self.status, content_type=MEDIA_TYPE)
        try:
            if method in self.errors:
                raise ValueError(self.errors[method])
            answer = self._answer(method.rpartition(".")[2], arguments)
        except ValueError as error:
            # Docker's own libraries for plugins also send errors with status 500
            text = json.dumps({"Err": str(error)})
            return web.Response(text=text, status=500, content_type=MEDIA_TYPE)
        if method in self.lost:
            await asyncio.Event().wait()
        return web.Response(text=json.dumps({"Err": ""} | answer), content_type=MEDIA_TYPE)

    def _answer(self, method: str, arguments: dict[str, Any]) -> dict[str, Any]:
        name = arguments.get("Name", "")
        place = self.data / name
        mounted = self.mounts / name / arguments.get("ID", "")
        match method:
            case "Activate":
                return {"Implements": self.implements}
            case "Capabilities":
                return {"Capabilities": {"Scope": "global"}}
            case "GetSecret":
                text = f"{arguments['SecretName']} of {arguments['TaskName']}"
                value = base64.b64encode(text.encode()).decode()
                return {"Value": value, "DoNotReuse": self.single}
            case "List":
                return {"Volumes": [self._volume(path) for path in sorted(self.data.iterdir())]}
            case "Create":
                if "bad" in (arguments["Opts"] or {}):
                    raise ValueError("unknown option bad")
                place.mkdir(exist_ok=True)
                return {}
        if not place.exists():
            raise ValueError(f"no volume {name}")
        match method:
            case "Get":
                return {"Volume": self._volume(place) | {"Status": {"mounts": len(self.ids(name))}}}
            case "Mount":
                mounted.parent.mkdir(exist_ok=True)
                mounted.touch()
                return {"Mountpoint": self.mountpoint or str(place)}
            case "Unmount":
                mounted.unlink(missing_ok=True)
            case "Remove":
                if self.ids(name):
                    raise ValueError(f"{name} is mounted")
                for path in place.iterdir():
                    path.unlink()
                place.rmdir()
            case _:
                raise ValueError(f"no method {method}")
        return {}

    def _volume(self, path: Path) -> dict[str, Any]:
        return {"Name": path.name, "Mountpoint": str(path)}


@contextlib.asynccontextmanager
async def running(plugin: FakePlugin, socket: Path) -> AsyncIterator[FakePlugin]:
    application = web.Application()
    application.router.add_post("/{method}", plugin.serve)
    runner = web.AppRunner(application, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    socket.parent.mkdir(parents=True, exist_ok=True)
    await web.UnixSite(runner, str(socket)).start()
    try:
        yield plugin
    finally:
        await runner.cleanup()


async def _main() -> None:
    socket, directory = map(Path, sys.argv[1:])
    socket.unlink(missing_ok=True)
    async with running(FakePlugin(directory), socket):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_main())
