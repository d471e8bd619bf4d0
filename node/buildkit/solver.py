"""Builds images for BuildKit's clients."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from common.clock import Clock
from common.errors import ShoalError
from common.wire.protobuf import encode
from node.buildkit import exporter, sources
from node.buildkit.exporter import Outputs
from node.buildkit.messages import STATUS
from node.buildkit.progress import Progress
from node.buildkit.session import Sessions
from node.buildkit.sources import Place
from worker.builder.build_service import Builds
from worker.builder.request import Request

Tell = Callable[[bytes], Awaitable[None]]


class Solver:
    """Passes the requests of BuildKit's clients to the classic builder."""

    def __init__(self, builds: Builds, sessions: Sessions, clock: Clock) -> None:
        self._builds = builds
        self._sessions = sessions
        self._clock = clock

    async def make_and_report(
        self,
        wanted: Request,
        session: str,
        given: Sequence[Mapping[str, Any]],
        tell: Tell,
        tar: AsyncIterator[bytes] | None,
    ) -> str:
        """Build an image as `make` does, and pass BuildKit's progress messages to `tell`."""
        progress, place = Progress(session, self._clock), Place(own=session)

        async def follow() -> None:
            async for status in progress.follow():
                await tell(encode(STATUS, status))

        following = asyncio.get_running_loop().create_task(follow(), name="progress of a build")
        try:
            return await self.make(wanted, place, exporter.asked(given), progress, tar)
        finally:
            await progress.end()
            with contextlib.suppress(ConnectionError):  # the client has disconnected
                await following

    async def make(
        self,
        wanted: Request,
        place: Place,
        outputs: Outputs,
        progress: Progress,
        tar: AsyncIterator[bytes] | None = None,
    ) -> str:
        """Build an image, and return its id.

        The files come from the client, from `tar` or from the address `wanted.remote`.

        Raises ShoalError.
        """
        try:
            client = await self._sessions.get(place.own)
            text, ask = None, None
            if place.uploaded:
                tar = await sources.uploaded(place, self._sessions)
            if tar is None and not wanted.remote:
                text, ask = await sources.gather(place, wanted.dockerfile, self._sessions, progress)
            wanted = replace(
                wanted,
                text=text,
                ask=ask,
                directories={**wanted.directories, **await sources.others(place, self._sessions)},
                client=client,
                keep=outputs.image is not None,
                take=partial(outputs.send, client) if outputs.others else None,
            )
            image = await self._builds.build(wanted, tar, progress.report)
        except ShoalError as error:
            await progress.finish(str(error))
            raise
        await progress.finish()
        return image
