"""Builds one stage of a Dockerfile, instruction by instruction."""

import contextlib
import datetime as dt
import os
import shlex
import tarfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from common.asyncio_tasks import read_in_thread
from common.errors import Forbidden, Invalid, error_reason_code
from common.reason_codes import Reason
from common.redaction import redact_credentials
from worker.builder import (
    context_paths,
    copy_instruction,
    copy_sources,
    entitlements,
    image_state,
    layer_parts,
    run_instruction,
)
from worker.builder.build_request import normalize_context_name
from worker.builder.build_state import BuildState
from worker.builder.cache_cutoff import with_cutoff
from worker.builder.copy_sources import CopySource
from worker.builder.directory_copy import DirectoryCopy
from worker.builder.file_tree import EntryHash
from worker.builder.git_source import check_out, parse_git_url, read_revision
from worker.builder.http_source import download, is_url
from worker.builder.image_state import ImageState
from worker.builder.layer_parts import IndexedTarWriter, Part
from worker.builder.run_mounts import SCRIPT, RunMounts
from worker.builder.run_secrets import fetch_secrets
from worker.builder.source_auth_headers import http_auth_header
from worker.builder.ssh_agents import SshAgentSockets
from worker.builder.stage_output import StageOutput
from worker.dockerfile import history_text, image_config, shell_lexer
from worker.dockerfile.build_args import ArgScope
from worker.dockerfile.instructions import Arg, Copy, Env, Label, Run, Text, parse_instruction
from worker.dockerfile.parser import parse_single_line, syntax_error
from worker.dockerfile.stages import BuildStep, PlannedStage, arg_defaults, expand_variables
from worker.engine.filesystem.changes import open_image_root
from worker.engine.filesystem.tar_pipe import run_in_thread
from worker.images.store.index import Layer
from worker.images.store.manifest import MAX_CONFIG

_SHORT = 12  # number of digits of an id in the output
_MAX_QUOTED_LENGTH = 200  # maximum length of an instruction in an error message
_NOTHING = "#(nop) "  # Docker's classic builder puts this text before steps that run no command
# Docker takes no image with over 125 layers, and others may build on this one.
_MAX_LAYERS_WITH_PARTS = 80
Work = Callable[[], Awaitable[list[Layer]]]


class StageResult(NamedTuple):
    """The result of a stage.

    `scope`: the stage's build arguments. Stages that start from this stage inherit them.
    """

    state: ImageState
    scope: ArgScope


class StageBuilder:
    """Builds one stage of a Dockerfile."""

    def __init__(
        self,
        shared: BuildState,
        planned: PlannedStage,
        begin: StageResult,
        result: Callable[[int], Awaitable[StageResult]],
        output: StageOutput,
        first: int,
    ) -> None:
        """Prepare the build of a stage; `run` starts it.

        `result`: a function that waits for another stage, and returns its result. `first`: the
        number of the step after FROM in the output; 0 if the output of this stage has no step
        numbers.
        """
        self._shared = shared
        self._planned = planned
        self._result = result
        self._output = output
        self._state, self._scope = begin
        self._number = first
        self._own_command = False
        self._has_triggers = bool(self._state.settings.get("OnBuild"))
        self._step: BuildStep | None = None
        self._variables: Mapping[str, str] = {}  # as they are before `_step`

    async def run(self) -> StageResult:
        """Run all instructions of the stage, and return its result.

        Raises ShoalError, OSError.
        """
        await self._triggers()
        await self._output.write_text(f" ---> {self._short}\n")
        for step in self._planned.stage.steps:
            await self._announce(step.line.text)
            await self._carry_out(step)
            await self._output.write_text(f" ---> {self._short}\n")
        if not self._state.is_empty:
            await self._output.write_message({"aux": {"ID": self._state.id}})
        return StageResult(self._state, self._scope)

    @property
    def _short(self) -> str:
        return "" if self._state.is_empty else self._state.id.removeprefix("sha256:")[:_SHORT]

    async def _announce(self, text: str) -> None:
        text = redact_credentials(text) if text[:3].upper() == "ADD" else text
        if not self._number:
            await self._output.write_text(f"{text}\n")
            return
        await self._output.write_text(f"Step {self._number}/{self._shared.steps} : {text}\n")
        self._number += 1

    async def _triggers(self) -> None:
        """Run the ONBUILD instructions of the base image, and remove them from its settings."""
        found = self._state.settings.get("OnBuild") or []
        if not found:
            return
        await self._output.write_text(
            f"# Executing {len(found)} build trigger{'s' * (len(found) > 1)}\n"
        )
        without = {k: v for k, v in self._state.settings.items() if k != "OnBuild"}
        config = {**self._state.config, "config": without}
        self._state = msgspec.structs.replace(self._state, raw=image_state.encode_config(config))
        for text in found:
            line = await run_in_thread(partial(parse_single_line, text))
            await self._carry_out(
                BuildStep(line, await run_in_thread(partial(parse_instruction, line, "\\")))
            )

    async def _carry_out(self, step: BuildStep) -> None:
        self._step = step
        try:
            await self._do(step)
        except run_instruction.CommandFailed:
            raise
        except Invalid as error:
            if error_reason_code(error) is Reason.DOCKERFILE_SYNTAX:
                raise
            where = (
                f"Dockerfile line {step.line.number}: "
                f"{redact_credentials(step.line.text)[:_MAX_QUOTED_LENGTH]}"
            )
            raise Invalid(f"{error} ({where})") from error

    async def _do(self, step: BuildStep) -> None:
        # ONBUILD triggers are not in the plan.
        entitlements.check_granted(self._shared.request, step.do)
        self._variables = self._scope.variables(self._state.settings.get("Env") or ())
        match step.do:
            case Arg():
                await self._declare(step)
            case Copy():
                await self._copy(step.do)
            case Run():
                await self._run(step.do)
            case Text(text) if step.line.name == "MAINTAINER":
                told = f"MAINTAINER {text}"
                await self._commit(f"{_NOTHING} {told}", told, author=text)
            case _:
                await self._set(step)

    @property
    def _now(self) -> int:
        return int(self._moment.timestamp())

    @property
    def _moment(self) -> dt.datetime:
        """Return the time for new files and for the image's history."""
        return self._shared.built_in.created or self._shared.clock.now()

    def _filled(self, text: str) -> str:
        assert self._step is not None
        return expand_variables(self._step.line, text, self._variables, self._shared.escape_char)

    def _filled_document(self, text: str) -> str:
        """As in BuildKit, the directive `escape` does not apply to here-documents."""
        assert self._step is not None
        return expand_variables(
            self._step.line, text, self._variables, "\\", shell_lexer.expand_heredoc
        )

    async def _declare(self, step: BuildStep) -> None:
        lines, scope = self._state.settings.get("Env") or (), self._scope
        known = scope.variables(lines)
        pairs = await run_in_thread(
            partial(arg_defaults, step, scope, known, self._shared.escape_char)
        )
        self._scope = self._scope.with_args(pairs)
        told = " ".join(name if value is None else f"{name}={value}" for name, value in pairs)
        values = {name: scope.resolve_value(name, default) for name, default in pairs}
        shown = history_text.format_arg([name for name, _ in pairs], values)
        await self._commit(f"{_NOTHING} ARG {told}", shown)

    async def _set(self, step: BuildStep) -> None:
        given = (
            self._state.settings,
            step,
            self._variables,
            self._shared.escape_char,
            self._own_command,
        )
        try:
            after, told = await run_in_thread(lambda: image_config.apply_instruction(*given))
        except ValueError as error:
            raise syntax_error(step.line.number, error) from error
        name, work, depends = step.line.name, None, None
        shown = history_text.format_config_step(name, told, after)
        if isinstance(step.do, Env):
            keys = (self._filled(key) for key, _ in step.do.pairs)
            self._scope = await run_in_thread(partial(self._scope.with_env_overrides, keys))
        elif name == "CMD":
            self._own_command = True
            after["ArgsEscaped"] = True
        elif name == "WORKDIR":
            work = partial(self._make_directory, after["WorkingDir"], after.get("User") or "")
            depends = [after.get("User")]
        elif isinstance(step.do, Label) and step.do.plain:
            shown = ""
        space = "" if name == "WORKDIR" else " "
        await self._commit(f"{_NOTHING}{space}{told}", shown, after, work, depends=depends)

    async def _make_directory(self, directory: str, owner: str) -> list[Layer]:
        """Return the layer of a WORKDIR, or none if the image already has the directory."""
        now = self._now
        with self._shared.images.incoming.temporary_paths(1) as (path,):
            await self._with_root(
                lambda image: copy_instruction.write_mkdir_layer(
                    path, image, [directory], owner, now
                )
            )
            return await self._store_layer(path)

    async def _copy(self, do: Copy) -> None:
        name = "ADD" if do.add else "COPY"
        do = await run_in_thread(partial(self._with_variables, do))
        target = image_config.absolute_path(self._state.settings, do.target)
        if do.target.endswith(("/", "/.")) or do.target == ".":
            target = f"{target.rstrip('/')}/"
        async with contextlib.AsyncExitStack() as stack:
            root = await self._root(do.stage, context_paths.paths_needed_by_copy(do), stack)
            [path] = stack.enter_context(self._shared.images.incoming.temporary_paths(1))
            kept = await self._directory_copy(root, do, target, path)
            if kept is not None:
                digest, work = await self._prepare_kept(kept)
                files = await run_in_thread(
                    partial(copy_sources.digest_with, kept.source, do, digest)
                )
            else:
                try:
                    more = await self._downloads(do, target, stack)
                    used = partial(self._used, do.stage)
                    found, files = await run_in_thread(
                        partial(copy_sources.select_sources, root, do, more, used)
                    )
                except Invalid as error:
                    raise Invalid(f"{name} failed: {error}") from error
                work = partial(self._write_and_store, path, do, found, target)
            told = f"{_NOTHING}{name} {copy_instruction.flags_cache_key(do)}{files} in {target} "
            shown = history_text.format_copy(do)
            await self._commit(told, shown, work=work, depends=[])

    def _with_variables(self, do: Copy) -> Copy:
        documents = tuple(
            msgspec.structs.replace(one, text=self._filled_document(one.text))
            if one.expand
            else one
            for one in do.inline
        )
        return msgspec.structs.replace(
            do,
            sources=tuple(self._filled(text) for text in do.sources),
            target=self._filled(do.target),
            owner=self._filled(do.owner),
            mode=self._filled(do.mode),
            checksum=self._filled(do.checksum),
            exclude=tuple(self._filled(text) for text in do.exclude),
            inline=documents,
        )

    async def _downloads(
        self, do: Copy, target: str, stack: contextlib.AsyncExitStack
    ) -> list[CopySource]:
        found, proxies = [], self._shared.images.http_proxies
        for url in filter(is_url, do.sources if do.add else ()):
            if self._shared.request.tenant is not None:
                raise Forbidden(
                    "ADD of a URL needs the role admin, because the daemon downloads from its "
                    "host's network; download the file in a RUN instruction"
                )
            directory, name, commit = self._shared.workspace.create_directory(), "", ""
            if (wanted := parse_git_url(url)) is not None:
                wanted = wanted.with_add_flags(do.checksum, do.keep_git)
                client = self._shared.request.client
                directory = await check_out(wanted, directory, client, proxies)
                commit = await read_in_thread(read_revision, wanted, directory)
            else:
                login = await http_auth_header(url, self._shared.request.client)
                name = await download(url, directory, do.checksum, target, proxies, login)
            root = os.open(directory, os.O_PATH | os.O_DIRECTORY)
            stack.callback(os.close, root)
            found.append(
                CopySource(root=root, path=name, packed=do.unpack is True, revision=commit)
            )
        return found

    async def _root(
        self, source: str, paths: Sequence[str], stack: contextlib.AsyncExitStack
    ) -> int:
        """Return the descriptor of a directory with the files of `source`.

        `source` is the name of a stage, an image or a --build-context. "" means the main build
        context; its directory has at least the files at `paths`.
        """
        name = normalize_context_name(source)
        context = self._shared.directories.get(name) if source else self._shared.context
        if context is not None:
            return await context.open_client_files(
                paths, self._output.write_text, partial(self._used, source)
            )
        state = await self._other(source)
        directories = self._shared.images.layer_directories(state.layers)
        root = await run_in_thread(lambda: open_image_root(directories))
        stack.callback(os.close, root)
        return root

    def _used(self, source: str) -> list[str]:
        """Return the paths that the whole build reads in `source`; "." for all, or if unknown."""
        shared, name = self._shared, normalize_context_name(source)
        is_local = (
            callable(shared.request.directories.get(name)) if name else not shared.request.remote
        )
        if not is_local or self._has_triggers:
            return ["."]
        built = shared.planned | {self._planned.stage.number}  # a trigger may need another stage
        steps = (step.do for number in built for step in shared.dockerfile.stages[number].steps)
        return list(context_paths.used_context_paths(steps, name))

    async def _other(self, source: str) -> ImageState:
        number = self._shared.stage_number(source, self._planned.stage.number)
        if number is None:
            # As in BuildKit, the image is for the build's platform, not for that of this stage.
            return await self._shared.get_or_pull_image(source, "", self._output)
        return (await self._result(number)).state

    async def _directory_copy(
        self, root: int, do: Copy, target: str, path: Path
    ) -> DirectoryCopy | None:
        """Return a COPY or ADD whose source is one whole directory of a kept context, or None."""
        request = self._shared.request
        if request.kept is None or request.remote:
            return None
        source = await run_in_thread(partial(copy_sources.whole_directory, root, do))
        if source is None:
            return None

        def write(chosen: CopySource, files: EntryHash | None) -> Awaitable[IndexedTarWriter]:
            return self._write(path, do, [chosen], target, files)

        below = (layer.diff_id for layer in self._state.layers)
        flags = copy_instruction.flags_cache_key(do)
        key = image_state.hash_strings(source.path, target, flags, str(self._most_parts), *below)
        return DirectoryCopy(request.kept, source, key, path, self._most_parts, write)

    async def _prepare_kept(self, copy: DirectoryCopy) -> tuple[str, Work]:
        """Return the digest of the files, and the work that a miss of the cache needs.

        One pass gives both the digest and the tar, if it is short or a miss is likely.
        """
        written = None
        if not self._shared.request.fresh:
            written = await copy.write_changes(self._shared.images.incoming)
        if written is None and copy.has_changed:
            written = await copy.write_all()
        if written is not None:
            return written.files, partial(self._store_copy, copy.path, written.parts)
        hashed = await run_in_thread(copy.hash_all)

        async def work() -> list[Layer]:
            return await self._store_copy(copy.path, (await copy.write_all(hashed)).parts)

        return await run_in_thread(hashed.hexdigest), work

    async def _write_and_store(
        self, path: Path, do: Copy, found: list[CopySource], target: str
    ) -> list[Layer]:
        tar = await self._write(path, do, found, target)
        parts = await run_in_thread(partial(layer_parts.plan_parts, tar, self._most_parts))
        parts = await run_in_thread(partial(layer_parts.with_digests, path, parts))
        return await self._store_copy(path, parts)

    @property
    def _most_parts(self) -> int:
        reserved = sum(isinstance(step.do, Copy | Run) for step in self._planned.stage.steps)
        return _MAX_LAYERS_WITH_PARTS - len(self._state.layers) - reserved

    async def _write(
        self,
        path: Path,
        do: Copy,
        found: list[CopySource],
        target: str,
        files: EntryHash | None = None,
    ) -> IndexedTarWriter:
        """Write the tar of a COPY or ADD to `path`."""
        now = self._now
        tar: IndexedTarWriter = await self._with_root(
            lambda image: copy_instruction.write_copy_layer(
                path, image, found, do, target, now, files
            )
        )
        return tar

    async def _store_copy(self, path: Path, parts: Sequence[Part | Layer]) -> list[Layer]:
        if not parts:
            return await self._store_layer(path)
        incoming, fresh = self._shared.images.incoming, self._shared.request.fresh
        return await layer_parts.store_parts(incoming, path, parts, fresh=fresh)

    async def _store_layer(self, path: Path) -> list[Layer]:
        """Add the layer in the file `path` to the image store, and return it unless it is empty."""
        if await read_in_thread(_is_empty, path):
            return []
        return [await self._shared.images.incoming.add_layer(path)]

    async def _with_root(self, work: Callable[[int], Any]) -> Any:
        """Call the blocking function `work` with the root directory of the unfinished image."""
        directories = self._shared.images.layer_directories(self._state.layers)

        def work_on_root() -> Any:
            image = open_image_root(directories)
            try:
                return work(image)
            finally:
                os.close(image)

        return await run_in_thread(work_on_root)

    async def _run(self, do: Run) -> None:
        now = self._state.settings
        declared, variables = self._scope.declared, self._variables
        arguments = {name: variables.get(name, "") for name in declared}
        shown = sorted(f"{k}={v}" for k, v in self._scope.effective_args.items())
        line = run_instruction.command_argv(do, now)
        async with contextlib.AsyncExitStack() as stack:
            mounts = self._shared.new_run_mounts()
            directory = partial(image_config.absolute_path, now)
            await mounts.resolve_mounts(
                do, partial(self._root, stack=stack), self._filled, directory
            )
            self._shared.cache.used.update(mounts.cache_directories)
            words = line if do.command.shell else [shlex.join(line)]
            told = " ".join([f"|{len(shown)}", *shown, *words] if shown else words) + mounts.told
            script = run_instruction.heredoc_script(do, line)
            # The history shows the path of a script, and not its text.
            shown_line = [*line[:-1], f"/dev/pipes/{do.heredocs[0].name}"] if script else line
            text = history_text.format_run(shown_line, arguments)
            depends = [now.get(name) for name in ("Env", "User", "WorkingDir")]
            if script:  # a SHELL may prepare the environment, as `bash -lc` does
                line = [*(now.get("Shell") or ()), SCRIPT]
            work = partial(self._execute, line, script, mounts)
            await self._commit(told, text, work=work, depends=depends)

    async def _execute(self, line: list[str], script: str, mounts: RunMounts) -> list[Layer]:
        shared = self._shared
        async with contextlib.AsyncExitStack() as stack:
            host = await mounts.prepare_host_config(stack, script)
            secrets = await fetch_secrets(mounts.secrets, shared.request.client)
            agents = SshAgentSockets(shared.request.client, shared.workspace.create_directory())
            host = await agents.with_socket_mounts(mounts.agents, host, stack)
            making = run_instruction.temporary_container(
                shared.engine,
                shared.images,
                shared.background,
                self._state,
                line,
                {**self._scope.run_environment(), **agents.variables},
                host,
                secrets,
                shared.built_in.hostname,
            )
            ref = await stack.enter_async_context(making)
            await self._output.write_text(f" ---> Running in {ref[:_SHORT]}\n")
            foreign = image_state.non_native_platform(self._state)
            await run_instruction.run_container(
                shared.engine, ref, self._output.write_text, foreign
            )
            made = await self._changes(ref)
        await self._output.write_text(f"Removing intermediate container {ref[:_SHORT]}\n")
        return made

    async def _changes(self, ref: str) -> list[Layer]:
        """Return a layer with the changes of a container; none if nothing has changed."""
        incoming = self._shared.images.incoming
        with incoming.temporary_paths(1) as (path,):
            async with incoming.staging_directory() as directory:
                size = await self._shared.engine.files.commit_layer(ref, path, directory / "fs")
                if await read_in_thread(_is_empty, path):
                    return []
                return [await incoming.add_unpacked_layer(path, directory, size)]

    async def _commit(
        self,
        told: str,
        shown: str,
        after: image_config.Config | None = None,
        work: Work | None = None,
        author: str = "",
        depends: Sequence[object] | None = None,
    ) -> None:
        """Use a step's result from the build cache. If there is none, run the step with `work`.

        `told` describes the step to the cache, and `shown` is its line in the image's history. For
        `depends`, see `StepCache.find`.
        """
        before = with_cutoff(self._state, self._shared.cache.cutoff)
        images = self._shared.images
        chosen = before.settings if after is None else after
        if told.startswith(_NOTHING):
            told = " ".join([*(chosen.get("Shell") or image_config.DEFAULT_SHELL), told])

        def grow(created: str, layers: Sequence[Layer]) -> ImageState:
            size = sum(map(images.layer_size, layers))
            if self._shared.built_in.created is not None:
                created = image_state.format_timestamp(self._moment)
            state = image_state.append_step(
                before, chosen, told, created, layers, size, author, shown
            )
            # Each step reads and stores all of it, and no node could pull such an image.
            if len(state.raw) > MAX_CONFIG:
                raise Invalid(
                    f"the image's settings and history would have more than {MAX_CONFIG} bytes: "
                    "keep large values in files"
                )
            return state

        found = await self._shared.cache.find(before, told, grow, depends)
        if found is not None:
            await self._output.write_text(" ---> Using cache\n")
        else:
            layers = await work() if work is not None else []
            found = grow(image_state.format_timestamp(self._moment), layers)
            await self._shared.cache.save(before, told, found, depends)
        self._state = found


def _is_empty(path: Path) -> bool:
    with path.open("rb") as file:
        return not file.read(tarfile.BLOCKSIZE).strip(b"\0")
