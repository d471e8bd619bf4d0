"""The objects that all stages of one build share."""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any

import msgspec

from common.clock import Clock
from common.docker.image_reference import is_digest, parse
from common.errors import NotFound
from worker.background_tasks import BackgroundTasks
from worker.builder.build_context import BuildContext
from worker.builder.build_request import BuildRequest, normalize_context_name
from worker.builder.builtin_build_args import BuiltInArgs
from worker.builder.image_state import ImageState, load_from_store
from worker.builder.run_mounts import CacheMounts, RunMounts
from worker.builder.stage_output import StageOutput
from worker.builder.step_cache import StepCache
from worker.builder.temp_directory import BuildTempDir
from worker.dockerfile.stages import Dockerfile, find_stage
from worker.engine.engine import Engine
from worker.images.image_service import ImageService
from worker.images.store import manifest

# maximum number of a pull's progress messages that wait for a slow client; others are dropped
_PROGRESS = 64


class BuildState(msgspec.Struct, frozen=True, kw_only=True):
    """The objects that all stages of one build share.

    `planned`: the numbers of the stages that the target needs. `steps`: the number of steps in the
    build's output.
    """

    engine: Engine
    images: ImageService
    clock: Clock
    background: BackgroundTasks
    request: BuildRequest
    dockerfile: Dockerfile
    planned: frozenset[int]
    steps: int
    cache: StepCache
    caches: CacheMounts
    workspace: BuildTempDir
    context: BuildContext
    directories: Mapping[str, BuildContext]  # directories of --build-context, by name
    built_in: BuiltInArgs = BuiltInArgs()
    # Images that the build already uses, by name and platform.
    chosen: dict[tuple[str, str], ImageState] = {}
    choosing: dict[tuple[str, str], asyncio.Lock] = {}  # locks for `chosen`

    @property
    def escape_char(self) -> str:
        return self.dockerfile.escape

    def stage_number(self, name: str, before: int) -> int | None:
        """Return the number of the stage `name` among the first `before` stages, or None."""
        stage = find_stage(self.dockerfile, name, before)
        return stage.number if stage is not None else None

    def new_run_mounts(self) -> RunMounts:
        """Return a new, empty list for the mounts of one RUN instruction."""
        directories = self.context.directories
        namespace, tenant = self.built_in.cache_namespace, self.request.tenant
        namespace = namespace if tenant is None else f"{tenant.id}/{namespace}"
        return RunMounts(self.workspace, self.caches, self.request.host, directories, namespace)

    async def get_or_pull_image(self, name: str, platform: str, output: StageOutput) -> ImageState:
        """Return the image `name`, and pull it if needed.

        If several stages of a build use the same name and platform, they all get the same image.
        Raises NotFound, Forbidden, Unavailable, Invalid.
        """
        name = self.request.images.get(normalize_context_name(name), name)
        wanted = platform or self.request.platform
        async with self.choosing.setdefault((name, wanted), asyncio.Lock()):
            if (name, wanted) not in self.chosen:
                self.chosen[name, wanted] = await self._image(name, wanted, output)
        return self.chosen[name, wanted]

    async def _image(self, name: str, wanted: str, output: StageOutput) -> ImageState:
        tenant = self.request.tenant
        must_pull = tenant is not None and tenant.needs_registry(name)
        if is_digest(name):  # an id, which no registry knows
            return load_from_store(self.images, name)
        if not (self.request.pull or must_pull):
            with contextlib.suppress(NotFound):
                image = self.images.get(name)
                own = manifest.Platform(
                    os=image.os, architecture=image.architecture, variant=image.variant
                )
                if not wanted or own.matches(manifest.parse_platform(wanted)):
                    return load_from_store(self.images, image.id)
        return load_from_store(self.images, await self._pull(name, wanted, output))

    async def _pull(self, name: str, platform: str, output: StageOutput) -> str:
        reference = parse(name)
        queue: asyncio.Queue[dict[str, Any] | None] = asyncio.Queue()

        def report(item: dict[str, Any]) -> None:
            if queue.qsize() < _PROGRESS:
                queue.put_nowait(item)

        async def tell() -> None:
            while (item := await queue.get()) is not None:
                await output.write_message(item)

        telling = asyncio.get_running_loop().create_task(tell(), name="progress of a pull")
        try:
            auth = await self.request.client.credentials(reference)
            image = await self.images.pull(
                name, auth, platform, report, user=self.request.user, for_build=True
            )
            queue.put_nowait(None)
            await telling
        finally:
            telling.cancel()
            await asyncio.gather(telling, return_exceptions=True)
        return image.id
