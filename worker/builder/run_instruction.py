"""Runs the command of a RUN instruction in a container of the unfinished image."""

import asyncio
import codecs
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence

import msgspec

from common.errors import Invalid, ShoalError, Unavailable
from common.model.container import ContainerCreate, HostConfig, LogConfig
from common.oom_scores import FIRST_TO_DIE
from worker.background_tasks import BackgroundTasks
from worker.builder.image_state import ImageState
from worker.builder.run_secrets import RunSecrets
from worker.dockerfile.image_config import to_exec_form
from worker.dockerfile.instructions import Run
from worker.engine.engine import Engine
from worker.engine.model.container import BUILD
from worker.images.image_service import ImageService

Say = Callable[[str], Awaitable[None]]
# Codes for red text and normal text; as in Docker's classic builder, stderr is red.
_RED, _PLAIN = "\x1b[91m", "\x1b[0m"
_STDERR = 2


class CommandFailed(Invalid):
    """The command of a RUN failed. `code`: its exit code."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code


def command_argv(run: Run, settings: dict[str, object]) -> list[str]:
    """Return the command line of a RUN. Does no I/O.

    If the RUN consists only of a here-document, its content is run as a script.
    """
    if not run.heredocs:
        return to_exec_form(run.command, settings)
    text, first = run.command.words[0], run.heredocs[0]
    name = text.removeprefix("<<").lstrip("- \t\\").strip("\"'")
    if len(run.heredocs) == 1 and name == first.name:
        text = first.content
    else:
        text += "".join(f"\n{document.text}{document.name}" for document in run.heredocs)
    return to_exec_form(msgspec.structs.replace(run.command, words=(text,)), settings)


def heredoc_script(run: Run, line: Sequence[str]) -> str:
    """Return the here-document of a RUN if it is a script that begins with `#!`, or else "".

    `line` is the result of `command_argv`.
    """
    return line[-1] if run.heredocs and line[-1].startswith("#!") else ""


@contextlib.asynccontextmanager
async def temporary_container(
    engine: Engine,
    images: ImageService,
    background: BackgroundTasks,
    state: ImageState,
    words: Sequence[str],
    arguments: Mapping[str, str],
    host: HostConfig,
    secrets: RunSecrets,
    hostname: str = "",
) -> AsyncIterator[str]:
    """Create a container of the unfinished image for the command `words`, and yield its id.

    The container is removed at the end of the context. The image's volumes are ordinary directories
    in it, so that their files become part of the layer.
    """
    settings, variables = state.settings, {**arguments, **secrets.variables}
    plain = ImageState(raw=json.dumps({**state.config, "config": {}}).encode(), layers=state.layers)
    body = ContainerCreate(
        image=plain.id,
        hostname=hostname,
        entrypoint=("",),
        cmd=tuple(words),
        env=("HOSTNAME", *(settings.get("Env") or ()), *(f"{k}={v}" for k, v in variables.items())),
        user=settings.get("User") or "",
        working_dir=settings.get("WorkingDir") or "",
        host_config=msgspec.structs.replace(
            host, log_config=LogConfig(type="none"), oom_score_adj=FIRST_TO_DIE
        ),
    )
    with images.build_cache.pin_layers(plain.as_cached_step):
        making = asyncio.get_running_loop().create_task(_make(engine, body, secrets))
        try:
            await asyncio.shield(making)
            yield making.result()
        finally:
            await background.run_shielded(_discard(engine, making), "remove a container of a build")


async def _make(engine: Engine, body: ContainerCreate, secrets: RunSecrets) -> str:
    ref = await engine.create(body, owner=BUILD, files=secrets.files)
    try:
        if secrets.files:
            await engine.write_tmpfs_files(ref, secrets.contents)
    except BaseException:
        await engine.remove(ref, force=True, volumes=True)
        raise
    return ref


async def _discard(engine: Engine, making: "asyncio.Task[str]") -> None:
    """Wait for the end of `making`, and remove the container if it was created."""
    await asyncio.wait((making,))
    if making.exception() is None:
        await engine.remove(making.result(), force=True, volumes=True)


async def run_container(engine: Engine, ref: str, say: Say, foreign: str = "") -> None:
    """Run a container until its end, and pass its output to `say`.

    `foreign`: the platform of the image, if this machine needs an emulator for it. Raises
    ShoalError. If the command fails, the error is CommandFailed.
    """
    stdio = await engine.streams.attach(ref)
    try:
        try:
            await engine.start(ref)
        except Unavailable:
            raise
        except ShoalError as error:  # for example, the program or the user is missing
            # matches text: only to shorten it
            why = str(error).partition(f"{engine.find(ref).name}: ")[2] or str(error)
            # matches text: the kernel's
            if "format" in why.lower() and foreign:
                why += (
                    f": this node cannot run programs for {foreign}; install an emulator on it: "
                    "apt-get install qemu-user-static"
                )
            raise Invalid(f"The command '{_line(engine, ref)}' cannot run: {why}") from error
        decoders = {n: codecs.getincrementaldecoder("utf-8")("replace") for n in (1, _STDERR)}
        while (piece := await stdio.read()) is not None:
            stream, data = piece
            if text := decoders[stream].decode(data):
                await say(f"{_RED}{text}{_PLAIN}" if stream == _STDERR else text)
    finally:
        await stdio.close()
    code = await engine.wait(ref)
    if code:
        ended = engine.find(ref)
        line = _line(engine, ref)
        why = ""
        if ended.oom_killed and ended.error:
            why = f" ({ended.error}); {engine.slots.advice_for_build(ended)}"
        raise CommandFailed(f"The command '{line}' returned a non-zero code: {code}{why}", code)


def _line(engine: Engine, ref: str) -> str:
    record = engine.find(ref).record
    return " ".join((record.path, *record.args))
