"""Builds images from Dockerfiles. Stages that do not depend on each other run at the same time."""

import asyncio
import contextlib
import datetime as dt
import os
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path

import msgspec

from common.asyncio_tasks import gather_or_cancel, run_in_thread_shielded
from common.clock import Clock
from common.docker.image_reference import parse
from common.errors import Invalid, NotFound, NotSupported, ShoalError, Unavailable
from worker.background_tasks import BackgroundTasks
from worker.builder import build_context, entitlements
from worker.builder.build_request import BuildRequest, Take, normalize_context_name
from worker.builder.build_state import BuildState
from worker.builder.builtin_build_args import is_built_in_arg, parse_built_in_args
from worker.builder.cache_cutoff import choose_cutoff
from worker.builder.equivalent_image import find_equivalent
from worker.builder.image_owner import is_trusted, with_owner
from worker.builder.image_state import (
    ImageState,
    load_from_store,
    scratch_image,
    with_default_path_env,
    with_platform,
)
from worker.builder.run_mounts import CacheMounts
from worker.builder.stage_builder import StageBuilder, StageResult
from worker.builder.stage_output import Report, StageOutput
from worker.builder.step_cache import StepCache
from worker.builder.temp_directory import BuildTempDir
from worker.dockerfile.build_args import PROXIES, ArgScope, parse_env_lines
from worker.dockerfile.instructions import Arg
from worker.dockerfile.stages import (
    SCRATCH,
    BuildPlan,
    Dockerfile,
    PlannedStage,
    duplicate_stage_warnings,
    find_stage,
    parse_dockerfile,
    plan_build,
    plan_stage,
)
from worker.engine.engine import Engine
from worker.engine.filesystem.changes import open_image_root
from worker.engine.filesystem.tar_pipe import run_in_thread
from worker.images.image_service import ImageService
from worker.images.store import manifest


class Builder:
    """Builds images. A daemon uses one builder for all its builds."""

    def __init__(
        self,
        engine: Engine,
        images: ImageService,
        clock: Clock,
        background: BackgroundTasks,
        running: Path,
        mounts: Path,
    ) -> None:
        """Create the builder of a daemon.

        `running`: a directory for the files of running builds. `mounts`: a directory for the caches
        of `RUN --mount=type=cache`.
        """
        self._engine = engine
        self._images = images
        self._clock = clock
        self._background = background
        self._running = running
        self._caches = CacheMounts(mounts)

    def cache_mounts_in_use(self) -> set[str]:
        return self._caches.names_in_use()

    async def build(
        self,
        request: BuildRequest,
        chunks: AsyncIterator[bytes] | Path | None,
        report: Report,
        used: set[str] | None = None,
    ) -> str:
        """Build an image, and return its id.

        `chunks` is the build context as a tar or a directory; None if `request` says where it is.
        `report` gets messages in Docker's format, and `used` the keys of the cache's entries that
        the build uses. To end the build, cancel this call.

        Raises ShoalError. Most errors about the Dockerfile's syntax come before the first message.
        Raises ConnectionError if the client has closed the connection.
        """
        used = set() if used is None else used
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(_translate_file_errors())
            await stack.enter_async_context(self._images.incoming.pause_gc(pins=True))
            # Not in a thread, because a build that is cancelled now could not remove the directory.
            workspace = BuildTempDir(self._running)
            stack.callback(self._remove, workspace)
            built_in = parse_built_in_args(request.arguments)
            context = build_context.BuildContext(workspace, request.ask, self._images.http_proxies)
            stack.callback(context.close)
            text = await _dockerfile_text(request, chunks, context, built_in.keep_git)
            dockerfile = await run_in_thread(lambda: parse_dockerfile(text))
            directories = await self._named_contexts(request, workspace, stack)
            plans = {
                name: await run_in_thread(partial(_plan, request, dockerfile, name))
                for name in _platforms(request)
            }
            for note in request.notes:
                await report({"stream": f"[Note] {note}\n"})
            for warning in duplicate_stage_warnings(dockerfile):
                await report({"stream": f"[Warning] Dockerfile {warning}\n"})
            states = []
            for name, todo in plans.items():
                if len(plans) > 1:
                    await report({"stream": f"Platform {name}\n"})
                wanted = msgspec.structs.replace(request, platform=name)
                sources = await self._sources(wanted, report)
                shared = BuildState(
                    engine=self._engine,
                    images=self._images,
                    clock=self._clock,
                    background=self._background,
                    request=wanted,
                    dockerfile=dockerfile,
                    planned=frozenset(one.stage.number for one in todo.stages),
                    steps=_steps(dockerfile, todo),
                    cache=self._cache(wanted, built_in.created, [*sources.values()], used),
                    caches=self._caches,
                    workspace=workspace,
                    context=context,
                    directories=directories,
                    built_in=built_in,
                )
                stages = _Stages(shared, todo, report)
                states.append(await stages.build(sources))
            await _warn_of_unused_arguments(request, stages.declared, report)
            if len(states) == 1:
                return await self._finish(request, states[0], report)
            return await self._join(request, states, report)

    async def _named_contexts(
        self, request: BuildRequest, workspace: BuildTempDir, stack: contextlib.AsyncExitStack
    ) -> dict[str, build_context.BuildContext]:
        """Return the directories of --build-context by name. They are closed with `stack`."""
        found = {}
        for name, source in request.directories.items():
            ask = None if isinstance(source, str) else source
            found[name] = build_context.BuildContext(workspace, ask, self._images.http_proxies)
            stack.callback(found[name].close)
            if isinstance(source, str):
                await found[name].fetch_remote(source, request.client)
        return found

    def _cache(
        self,
        request: BuildRequest,
        created: dt.datetime | None,
        sources: list[ImageState],
        used: set[str],
    ) -> StepCache:
        return StepCache(
            self._images,
            self._clock,
            [source for source in sources if is_trusted(source, request.user)],
            request.fresh,
            created,
            tenant=request.user,
            cutoff=choose_cutoff(request, sources, self._clock.now()),
            used=used,
        )

    def _remove(self, workspace: BuildTempDir) -> None:
        """Remove the files of a build in the background."""
        self._background.start(run_in_thread_shielded(workspace.remove), "remove a build's files")

    async def _sources(self, request: BuildRequest, report: Report) -> dict[str, ImageState]:
        """Return the images of --cache-from, by name.

        Missing images are pulled. Images that cannot be used are left out, with a warning to the
        user.
        """
        found = {}
        is_native = manifest.parse_platform(request.platform) == manifest.parse_platform()
        # The local store resolves a multi-platform image to this node's platform. Each platform has
        # its own cache cutoff, so a cross-platform build pulls the matching image.
        may_be_stored = is_native or not request.service
        for name in request.cache_from:
            try:
                must_pull = request.tenant is not None and request.tenant.needs_registry(name)
                if may_be_stored and not must_pull:
                    with contextlib.suppress(NotFound):
                        found[name] = load_from_store(self._images, name)
                        continue
                auth = await request.client.credentials(parse(name))
                pulled = await self._images.pull(
                    name, auth, request.platform, user=request.user, for_build=True
                )
                found[name] = load_from_store(self._images, pulled.id)
            except ShoalError as error:
                await report({"stream": f"[Warning] --cache-from {name} is left out: {error}\n"})
        return found

    async def _finish(self, request: BuildRequest, state: ImageState, report: Report) -> str:
        with self._images.build_cache.pin_layers(state.as_cached_step):
            if request.take is not None:
                await self._hand_out(state, request.take)
            if not request.keep:
                return state.id
            await self._images.add_tags(state.id, request.names)
        await _tell_names(request, state.id, report)
        return state.id

    async def _join(self, request: BuildRequest, states: list[ImageState], report: Report) -> str:
        """Give the same names to the images that were built for several platforms.

        Return the id of the image that suits this machine best.
        """
        for state in states:
            with self._images.build_cache.pin_layers(state.as_cached_step):
                await self._images.add_tags(state.id, ())
        image = await self._images.tag_multi_platform([state.id for state in states], request.names)
        await report({"aux": {"ID": image}})
        await _tell_names(request, image, report)
        return image

    async def _hand_out(self, state: ImageState, take: Take) -> None:
        directories = self._images.layer_directories(state.layers)
        root = await run_in_thread(lambda: open_image_root(directories))
        try:
            await take(root)
        finally:
            os.close(root)


async def _dockerfile_text(
    request: BuildRequest,
    chunks: AsyncIterator[bytes] | Path | None,
    context: build_context.BuildContext,
    keep_git: bool,
) -> str:
    """Return the text of the Dockerfile. If it is among the files of the context, get all files.

    Raises Invalid, NotSupported, Unavailable.
    """
    if request.remote:
        root = await context.fetch_remote(request.remote, request.client, keep_git=keep_git)
    elif isinstance(chunks, Path):
        root = context.use_directory(chunks)
    elif chunks is not None:
        root = await context.unpack_archive(chunks)
    else:
        return request.text or ""
    # As in Docker, -f has no effect if the build context is a single Dockerfile.
    name = build_context.DEFAULT if context.is_dockerfile else request.dockerfile
    return await run_in_thread(partial(build_context.read_dockerfile, root, name))


async def _warn_of_unused_arguments(
    request: BuildRequest, declared: set[str], report: Report
) -> None:
    unused = sorted(set(request.arguments) - declared - PROXIES)
    if unused := [name for name in unused if not is_built_in_arg(name)]:
        text = f"[Warning] One or more build-args [{' '.join(unused)}] were not consumed\n"
        await report({"stream": text})


async def _tell_names(request: BuildRequest, image: str, report: Report) -> None:
    await report({"stream": f"Successfully built {image[7:19]}\n"})
    for name in request.names:
        await report({"stream": f"Successfully tagged {name.familiar_name}\n"})


def _platforms(request: BuildRequest) -> list[str]:
    """Return the platforms in `--platform`; "" means the platform of this machine.

    Raises NotSupported.
    """
    found = list(dict.fromkeys(name.strip() for name in request.platform.split(",")))
    if len(found) > 1 and (request.take is not None or not request.keep):
        raise NotSupported(
            f"files of several platforms ({request.platform}) cannot be exported together: build "
            "one by one"
        )
    return found


def _steps(dockerfile: Dockerfile, todo: BuildPlan) -> int:
    """Return the number of steps that the build's output shows."""
    return len(dockerfile.arguments) + sum(1 + len(p.stage.steps) for p in todo.stages)


class _Stages:
    """Builds the stages of one build, for one platform.

    Stages that do not depend on each other run at the same time.
    """

    def __init__(self, shared: BuildState, todo: BuildPlan, report: Report) -> None:
        self._shared = shared
        self._plan = todo
        self._report = report
        directory = shared.workspace.directory
        self._outputs = {p.stage.number: StageOutput(report, directory) for p in todo.stages}
        self._done = {number: asyncio.Event() for number in self._outputs}
        self._results: dict[int, StageResult] = {}
        self._bases: dict[int, ImageState] = {}  # the image at the root of each stage's FROM chain
        self._failed = -1

    async def build(self, sources: dict[str, ImageState]) -> ImageState:
        """Build the stages, and return the last stage's image. Raises ShoalError, OSError.

        `sources` are the images of --cache-from. If one stage fails, the others are cancelled.
        """
        count = await self._show_arguments()
        jobs = [self._take_turns()]
        for planned in self._plan.stages:
            jobs.append(self._stage(planned, count))
            count += 1 + len(planned.stage.steps)
        try:
            await gather_or_cancel(jobs, "stage of a build")
        except Exception:
            if self._failed >= 0:
                await self._outputs[self._failed].start_printing()
            raise
        finally:
            for output in self._outputs.values():
                output.close()
        last = self._plan.stages[-1].stage.number
        state = self._results[last].state
        if state.is_empty:
            raise Invalid("No image was generated. Is your Dockerfile empty?")
        result = self._final_image(state, self._bases[last], sources)
        if result.id != state.id:  # clients take the last id for the built image
            await self._report({"aux": {"ID": result.id}})
        return result

    def _final_image(
        self, state: ImageState, base: ImageState, sources: dict[str, ImageState]
    ) -> ImageState:
        request = self._shared.request
        if request.platform:
            state = with_platform(state, manifest.parse_platform(request.platform))
        # --no-cache and SOURCE_DATE_EPOCH ask for this build's own layers and times.
        is_exact = request.fresh or self._shared.built_in.created is not None
        # Another tenant's image may stay where it runs, but must not reach a further service.
        allowed = {
            name: source
            for name, source in sources.items()
            if request.keep_deployed or is_trusted(source, request.user)
        }
        equivalent = find_equivalent(state, state if is_exact else base, allowed)
        return equivalent or with_owner(state, request.user)

    @property
    def declared(self) -> set[str]:
        """The names of all ARGs before the first FROM and in the stages that were built.

        This includes the ARGs in ONBUILD instructions of base images.
        """
        first = (step.do for step in self._shared.dockerfile.arguments)
        found = {name for do in first if isinstance(do, Arg) for name, _ in do.pairs}
        return found.union(*(result.scope.declared for result in self._results.values()))

    async def _show_arguments(self) -> int:
        """Print the ARG instructions before the first FROM as steps in the build's output.

        Return the number of the next step.
        """
        steps = self._shared.dockerfile.arguments
        for number, step in enumerate(steps, 1):
            told = f"Step {number}/{self._shared.steps} : {step.line.text}\n"
            await self._report({"stream": told})
        return len(steps) + 1

    async def _take_turns(self) -> None:
        for number, output in self._outputs.items():
            await output.start_printing()
            await self._done[number].wait()

    async def _stage(self, planned: PlannedStage, first: int) -> None:
        number = planned.stage.number
        try:
            await self._build(planned, self._outputs[number], first)
        except Exception:
            self._failed = number if self._failed < 0 else self._failed
            raise

    async def _build(self, planned: PlannedStage, output: StageOutput, first: int) -> None:
        """Build a stage.

        `first`: the number of the stage's FROM in the output; 0 if the output of this stage has no
        step numbers.
        """
        number = planned.stage.number
        mark = f"Step {first}/{self._shared.steps} : " if first else ""
        await output.write_text(f"{mark}{planned.stage.line.text}\n")
        result = partial(self._result, output)
        begin = await self._begin(planned, output)
        parent = planned.parent
        self._bases[number] = begin.state if parent is None else self._bases[parent]
        builder = StageBuilder(
            self._shared, planned, begin, result, output, first + 1 if first else 0
        )
        self._results[number] = await builder.run()
        self._done[number].set()

    async def _result(self, output: StageOutput, number: int) -> StageResult:
        """Return the result of another stage, and wait for it if needed.

        A stage is not in the plan if only an ONBUILD instruction of a base image uses it. Such a
        stage is built here. It prints to `output`, like the stage that waits for it.
        """
        if number not in self._done:
            self._done[number] = asyncio.Event()
            file = self._shared.dockerfile
            await self._build(plan_stage(file, file.stages[number], self._plan.scope), output, 0)
        await self._done[number].wait()
        return self._results[number]

    async def _begin(self, planned: PlannedStage, output: StageOutput) -> StageResult:
        scope = self._plan.scope
        if planned.parent is not None:
            state, inherited = await self._result(output, planned.parent)
            # If a stage starts from another stage, the variables in that stage's image replace
            # build arguments of the same name.
            names = parse_env_lines(state.settings.get("Env") or ())
            return StageResult(state, inherited.with_env_overrides(names))
        if planned.base == SCRATCH:
            wanted = planned.platform or self._shared.request.platform
            return StageResult(scratch_image(manifest.parse_platform(wanted)), scope)
        base = await self._shared.get_or_pull_image(planned.base, planned.platform, output)
        return StageResult(with_default_path_env(base), scope)


def _plan(request: BuildRequest, dockerfile: Dockerfile, platform: str) -> BuildPlan:
    """Return the checked plan for one platform. Raises Invalid, NotSupported."""
    todo = plan_build(dockerfile, request.target, request.labels, _scope(request, platform))
    _check_names(request, dockerfile, todo)
    for step in (step for planned in todo.stages for step in planned.stage.steps):
        try:
            entitlements.check_granted(request, step.do)
        except Invalid as error:
            raise Invalid(f"{error} (Dockerfile line {step.line.number})") from None
    return todo


def _check_names(request: BuildRequest, dockerfile: Dockerfile, todo: BuildPlan) -> None:
    """Check that the names of `--build-context` can be used in this Dockerfile.

    Raises NotSupported.
    """
    for name in (*request.images, *request.directories):
        if find_stage(dockerfile, name, len(dockerfile.stages)) is not None:
            raise NotSupported(
                f"--build-context {name} is not supported: a stage has this name, too"
            )
    for planned in todo.stages:
        if normalize_context_name(planned.base) in request.directories:
            raise NotSupported(
                f"FROM {planned.base} is not supported, because it is a directory: use COPY --from"
            )


@contextlib.contextmanager
def _translate_file_errors() -> Iterator[None]:
    """Within this context, turn a file error, such as a full disk, into an error for the client."""
    try:
        yield
    except OSError as error:
        if isinstance(error, ConnectionError):
            raise  # the client closed the connection
        raise Unavailable(
            f"the build failed because of a file error on this node: {error}"
        ) from error


def _scope(request: BuildRequest, target: str) -> ArgScope:
    """Return the request's build arguments, and those about platforms, such as TARGETARCH."""
    shared: dict[str, str] = {}
    for prefix, platform in (
        ("BUILD", manifest.parse_platform()),
        ("TARGET", manifest.parse_platform(target)),
    ):
        shared |= {
            f"{prefix}PLATFORM": str(platform),
            f"{prefix}OS": platform.os,
            f"{prefix}ARCH": platform.architecture,
            f"{prefix}VARIANT": platform.variant,
        }
    shared |= {k: v for k, v in request.arguments.items() if k in shared and v is not None}
    return ArgScope(given=request.arguments, shared=shared)
