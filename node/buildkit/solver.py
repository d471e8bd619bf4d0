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
from node.buildkit import build_context, exporter
from node.buildkit.build_context import ContextLocation
from node.buildkit.exporter import BuildOutputs
from node.buildkit.messages import STATUS
from node.buildkit.progress import BuildProgress
from node.buildkit.session import BuildKitSessions
from worker.builder.build_request import BuildRequest
from worker.builder.build_service import BuildService

SendProgress = Callable[[bytes], Awaitable[None]]


class Solver:
    """Passes the requests of BuildKit's clients to the classic builder."""

    def __init__(self, builds: BuildService, sessions: BuildKitSessions, clock: Clock) -> None:
        self._builds = builds
        self._sessions = sessions
        self._clock = clock

    async def build_with_progress(
        self,
        wanted: BuildRequest,
        session: str,
        given: Sequence[Mapping[str, Any]],
        tell: SendProgress,
        tar: AsyncIterator[bytes] | None,
    ) -> str:
        """Build an image as `build` does, and pass BuildKit's progress messages to `tell`."""
        progress, place = BuildProgress(session, self._clock), ContextLocation(own=session)

        async def follow() -> None:
            async for status in progress.follow():
                await tell(encode(STATUS, status))

        following = asyncio.get_running_loop().create_task(follow(), name="progress of a build")
        try:
            return await self.build(wanted, place, exporter.parse_outputs(given), progress, tar)
        finally:
            await progress.end()
            with contextlib.suppress(ConnectionError):  # the client has disconnected
                await following

    async def build(
        self,
        wanted: BuildRequest,
        place: ContextLocation,
        outputs: BuildOutputs,
        progress: BuildProgress,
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
                tar = await build_context.stream_uploaded_context(place, self._sessions)
            if tar is None and not wanted.remote:
                text, ask = await build_context.fetch_build_inputs(
                    place, wanted.dockerfile, self._sessions, progress
                )
            wanted = replace(
                wanted,
                text=text,
                ask=ask,
                directories={
                    **wanted.directories,
                    **await build_context.named_contexts(place, self._sessions),
                },
                client=client,
                keep=outputs.image is not None,
                take=partial(outputs.send, client) if outputs.others else None,
            )
            image = await self._builds.build(wanted, tar, progress.on_builder_message)
        except ShoalError as error:
            await progress.finish_step(str(error))
            raise
        await progress.finish_step()
        return image
