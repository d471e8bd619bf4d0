"""Translates the messages of the classic builder into BuildKit's progress messages.

The builder sends its output and the progress of pulls as JSON messages. BuildKit's clients expect
vertexes (steps) with logs and parts. Only one client reads the progress of a build. Until this
client begins to read, only the newest messages are stored.
"""

import asyncio
import contextlib
import hashlib
import re
from collections.abc import AsyncIterator
from typing import Any

from common.clock import Clock

# Highest number of messages that wait for the client. The build waits if the client reads slowly.
_LAG = 1000
_STEP = re.compile(r"Step (\d+)/(\d+) : (.*)\n", re.DOTALL)
_CACHED = " ---> Using cache\n"
_TOLD = re.compile(
    r" ---> (Running in )?[0-9a-f]{12}\n| ---> \n|Removing intermediate container .*\n"
)
_BUILT = re.compile(r"Successfully built ([0-9a-f]{12})\n")  # pip prints these words, too
_TAGGED = re.compile(r"Successfully tagged (.*)\n")
_EXPORT = "exporting to image"
# Color codes that the classic builder puts around stderr output.
_RED, _PLAIN = "\x1b[91m", "\x1b[0m"
_BEGINS = "Pulling from"  # the first message of a pull; its id is the tag or digest
_WHOLE = {"Pull complete", "Already exists", "Download complete"}

Status = dict[str, Any]  # a message of `messages.STATUS`


class BuildProgress:
    """The progress of one build."""

    def __init__(self, name: str, clock: Clock) -> None:
        """Create the progress of a build.

        Each build needs its own `name`, because the ids of its vertexes are made from this name.
        """
        self._name = name
        self._clock = clock
        self._queue: asyncio.Queue[Status | None] = asyncio.Queue(_LAG)
        self._is_heard = False
        self._vertex: dict[str, Any] = {}
        self._number = 0

    async def follow(self) -> AsyncIterator[Status]:
        """Yield progress messages until the build ends."""
        self._is_heard = True
        try:
            while (status := await self._queue.get()) is not None:
                yield status
        finally:  # the build must not wait for a client that has disconnected
            self._is_heard = False
            while not self._queue.empty():
                self._queue.get_nowait()
        # If a client asks for the progress again after the end of the build, it gets no messages.
        self._queue.put_nowait(None)

    async def _publish(self, status: Status | None) -> None:
        if self._queue.full() and not self._is_heard:
            self._queue.get_nowait()
        await self._queue.put(status)

    async def end(self) -> None:
        await self._publish(None)

    @contextlib.asynccontextmanager
    async def step(self, name: str) -> AsyncIterator[None]:
        """Report the work within this context as a build step. An error also ends the step."""
        await self.begin_step(name)
        try:
            yield
        except Exception as error:
            await self.finish_step(str(error))
            raise
        await self.finish_step()

    async def begin_step(self, name: str) -> None:
        """Report that a build step begins, and that the previous one has ended."""
        await self.finish_step()
        self._number += 1
        digest = hashlib.sha256(f"{self._name} {self._number}".encode()).hexdigest()
        self._vertex = {"digest": f"sha256:{digest}", "name": name, "started": self._now()}
        await self._publish({"vertexes": [self._vertex]})

    async def finish_step(self, error: str = "") -> None:
        vertex, self._vertex = self._vertex, {}
        if vertex:
            await self._publish({"vertexes": [vertex | {"completed": self._now(), "error": error}]})

    def _now(self) -> dict[str, int]:
        seconds, rest = divmod(self._clock.now().timestamp(), 1)
        return {"seconds": int(seconds), "nanos": int(rest * 10**9)}

    async def on_builder_message(self, item: dict[str, Any]) -> None:
        """Translate one message of the classic builder into a message of BuildKit."""
        text = item.get("stream", "")
        if step := _STEP.fullmatch(text):
            number, count, line = step.groups()
            await self.begin_step(f"[{number}/{count}] {line}")
        elif text == _CACHED:
            self._vertex["cached"] = True
        elif built := _BUILT.fullmatch(text):
            if self._vertex.get("name") != _EXPORT:
                await self.begin_step(_EXPORT)
            await self.log(f"writing image {built[1]}\n")
        elif self._vertex.get("name") == _EXPORT and (tagged := _TAGGED.fullmatch(text)):
            await self.log(f"naming to {tagged[1]}\n")
        elif text and not _TOLD.fullmatch(text):
            await self.log(text)
        elif "id" in item and not item.get("status", _BEGINS).startswith(_BEGINS):
            await self._part(item)

    async def log(self, text: str) -> None:
        """Report output of the current build step. Outside of steps, it becomes a step itself."""
        if not self._vertex:
            async with self.step(text.strip()):
                return
        is_error = text.startswith(_RED)
        text = text.removeprefix(_RED).removesuffix(_PLAIN) if is_error else text
        line = {"vertex": self._vertex["digest"], "timestamp": self._now(), "data": text.encode()}
        await self._publish({"logs": [line | {"stream": 2 if is_error else 1}]})

    async def _part(self, item: dict[str, Any]) -> None:
        """Report the progress of a layer that is being pulled."""
        if not self._vertex:
            return
        detail, now = item.get("progressDetail") or {}, self._now()
        part = {
            "id": item["id"],
            "vertex": self._vertex["digest"],
            "name": item["id"],
            "current": detail.get("current", 0),
            "total": detail.get("total", 0),
            "timestamp": now,
            "started": self._vertex["started"],
        }
        if item["status"] in _WHOLE:
            part["completed"] = now
        await self._publish({"statuses": [part]})
