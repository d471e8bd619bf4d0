"""Tests which commands RUN executes, and how it creates their containers."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from common.errors import Invalid, ShoalError, Unavailable
from common.model.container import HostConfig
from worker.background_tasks import BackgroundTasks
from worker.builder.image_state import scratch_image
from worker.builder.run_instruction import (
    command_argv,
    heredoc_script,
    run_container,
    temporary_container,
)
from worker.builder.run_secrets import RunSecrets
from worker.dockerfile.instructions import Run, parse_instruction
from worker.dockerfile.parser import parse_single_line
from worker.engine.model.container import TmpfsFile
from worker.images.store.build_cache import BuildCache
from worker.images.store.manifest import parse_platform

SCRIPT = "#!/usr/bin/env python3\nprint(1)\n"


@pytest.mark.parametrize(
    ("text", "command", "script"),
    [
        (f"RUN <<EOF\n{SCRIPT}EOF", ["/bin/sh", "-c", SCRIPT], SCRIPT),
        ("RUN <<EOF\necho 1\nEOF", ["/bin/sh", "-c", "echo 1\n"], ""),
        (f"RUN cat <<EOF\n{SCRIPT}EOF", ["/bin/sh", "-c", f"cat <<EOF\n{SCRIPT}EOF"], ""),
        ("RUN <<- 'EOF'\n\techo 1\nEOF", ["/bin/sh", "-c", "echo 1\n"], ""),
        ("RUN cat >f << EOF\na\nEOF", ["/bin/sh", "-c", "cat >f << EOF\na\nEOF"], ""),
        ("RUN cat <<\\EOF\n$a\nEOF", ["/bin/sh", "-c", "cat <<\\EOF\n$a\nEOF"], ""),
        ("RUN echo $(( (1) << n ))", ["/bin/sh", "-c", "echo $(( (1) << n ))"], ""),
        ("RUN true # << note", ["/bin/sh", "-c", "true # << note"], ""),
        ('RUN ["printf", "#!/bin/sh"]', ["printf", "#!/bin/sh"], ""),
    ],
)
def test_only_a_here_document_is_executed_as_a_script(
    text: str, command: list[str], script: str
) -> None:
    run = parse_instruction(parse_single_line(text), "\\")
    assert isinstance(run, Run)
    line = command_argv(run, {})
    assert (line, heredoc_script(run, line)) == (command, script)


async def test_the_error_of_a_command_that_cannot_start_names_the_command() -> None:
    """The name of the container says nothing to users, because it is removed with the build."""

    async def attach(_: str) -> Any:
        return SimpleNamespace(close=close)

    async def close() -> None: ...

    async def start(_: str) -> None:
        raise ShoalError("failed to start container clear_dace: unable to find user nosuch")

    record = SimpleNamespace(path="/bin/sh", args=("-c", "id"))
    found = SimpleNamespace(name="clear_dace", record=record)
    engine = cast(
        Any,
        SimpleNamespace(streams=SimpleNamespace(attach=attach), start=start, find=lambda _: found),
    )
    wanted = "^The command '/bin/sh -c id' cannot run: unable to find user nosuch$"
    with pytest.raises(Invalid, match=wanted):
        await run_container(engine, "c", cast(Any, None))


async def test_a_container_whose_secrets_cannot_be_written_is_removed(tmp_path: Path) -> None:
    containers = []

    async def create(*_: object, **__: object) -> str:
        containers.append("c")
        return "c"

    async def fill(*_: object) -> None:
        raise Unavailable("no memory")

    async def remove(ref: str, **_: object) -> None:
        containers.remove(ref)

    engine = cast(Any, SimpleNamespace(create=create, write_tmpfs_files=fill, remove=remove))
    images = cast(Any, SimpleNamespace(build_cache=BuildCache(tmp_path, lambda: None)))
    secrets = RunSecrets((TmpfsFile("/run/secrets/a", 0, 0, 0o400),), (b"1",))
    state, background = scratch_image(parse_platform()), BackgroundTasks()
    making = temporary_container(
        engine, images, background, state, ["a"], {}, HostConfig(), secrets
    )
    with pytest.raises(Unavailable, match="no memory"):
        async with making:
            pass
    assert containers == []
