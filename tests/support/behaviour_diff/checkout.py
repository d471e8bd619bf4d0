"""Gets the code of a commit, and plays scenarios on it in a process of its own."""

import contextlib
import os
import shutil
import site
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from lab import release
from tests.support.behaviour_diff.play_server import Reply
from tests.support.paths import ROOT
from tests.support.scenarios.text_format import Scenario

Player = Callable[[Scenario], Reply]


class CannotCompare(Exception):
    """A commit is missing, or its code does not play the scenarios."""


def extract(commit: str, directory: Path, repository: Path = ROOT) -> None:
    """Write the files of `commit` to `directory`. Raises CannotCompare.

    A simulated cluster names the insides of its product, so a commit keeps its own if it has one.
    Steps, images and measurements have to be equal on both sides, so they are today's.
    """
    command = ["git", "-C", str(repository), "archive", "--end-of-options", commit]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode != 0:
        reason = archive.stderr.decode(errors="replace").strip()
        raise CannotCompare(f"git has no commit {commit!r}: {reason}")
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    release.add_linux_calls(directory)
    borrowed = ["tests/support"]
    if (directory / "tests/support/cluster").is_dir():
        borrowed = ["tests/support/scenarios", "tests/support/behaviour_diff"]
    caches = shutil.ignore_patterns("__pycache__")
    for name in borrowed:
        shutil.rmtree(directory / name, ignore_errors=True)
        shutil.copytree(repository / name, directory / name, ignore=caches)


@contextlib.contextmanager
def start_player(code: Path) -> Iterator[Player]:
    """Yield a player that imports only `code` and the libraries. It raises CannotCompare."""
    # Without -S, the editable install would supply each package that `code` lacks.
    command = [sys.executable, "-S", "-B", "-m", "tests.support.behaviour_diff.play_server"]
    search_path = os.pathsep.join([str(code), *site.getsitepackages()])
    env = os.environ | {"PYTHONPATH": search_path, "PYTHONHASHSEED": "0"}
    pipe = subprocess.PIPE
    process = subprocess.Popen(command, cwd=code, env=env, stdin=pipe, stdout=pipe)

    def play(scenario: Scenario) -> Reply:
        assert process.stdin is not None
        assert process.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            process.stdin.write(msgspec.json.encode(scenario) + b"\n")
            process.stdin.flush()
        line = process.stdout.readline()
        if not line:
            raise CannotCompare(f"the player in {code} has ended with exit code {process.wait()}")
        return msgspec.json.decode(line, type=Reply)

    try:
        yield play
    finally:
        process.communicate()
