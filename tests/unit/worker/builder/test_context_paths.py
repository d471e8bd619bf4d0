"""Tests what one instruction gains from the paths that other instructions read."""

import io
import os
import tarfile
from collections.abc import AsyncIterator, Collection
from pathlib import Path

import pytest

from common.errors import Invalid
from worker.builder import copy_sources
from worker.builder.build_context import BuildContext
from worker.builder.context_paths import used_context_paths
from worker.builder.temp_directory import BuildTempDir
from worker.dockerfile.instructions import Copy, parse_instruction
from worker.dockerfile.parser import parse_single_line

pytestmark = pytest.mark.real_time


@pytest.mark.parametrize(
    ("other", "builds"),
    [
        ("COPY package*.json src/a /x/", False),
        ("COPY --from=stage . /x/", False),
        ("COPY src/$NAME /x/", False),
        ("COPY . .", True),
        ("COPY ./d*/a.js /x/", True),
        ("COPY $NAME /x/", True),
        ("RUN --mount=target=/src true", True),
    ],
)
def test_a_pattern_may_match_nothing_only_in_a_directory_that_the_build_reads(
    tmp_path: Path, other: str, builds: bool
) -> None:
    (tmp_path / "dist").mkdir()
    do = Copy(("dist/*.css",), "/app/")
    used = list(used_context_paths([do, parse_instruction(parse_single_line(other), "\\")], ""))
    root = os.open(tmp_path, os.O_PATH)
    try:
        if builds:
            assert copy_sources.select_sources(root, do, used=lambda: used)[0] == []
        else:
            with pytest.raises(Invalid, match=r"no file matches dist/\*\.css"):
                copy_sources.select_sources(root, do, used=lambda: used)
    finally:
        os.close(root)


async def test_the_client_is_asked_for_all_used_paths_only_if_a_file_is_missing(
    tmp_path: Path,
) -> None:
    asked = []

    async def ask(paths: Collection[str]) -> AsyncIterator[bytes]:
        asked.append(sorted(paths))
        out = io.BytesIO()
        with tarfile.open(fileobj=out, mode="w") as tar:
            for name in ["a", "!n"] if "." in paths else {"a"} & set(paths):
                tar.addfile(tarfile.TarInfo(name))
        yield out.getvalue()

    async def say(text: str) -> None:
        pass

    context = BuildContext(BuildTempDir(tmp_path), ask)
    try:
        await context.open_client_files(["a", "optional*"], say, lambda: ["."])
        root = await context.open_client_files(["!n"], say, lambda: ["."])
        assert (context.directories[root] / "!n").exists()
    finally:
        context.close()
    assert asked == [["a", "optional*"], ["!n"], ["."]]
