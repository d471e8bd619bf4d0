"""Runs the programs that generate the load. They are compiled at the first use."""

import asyncio
import atexit
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

DEADLINE_S = 60.0


class BenchError(Exception):
    """A tool is missing, or a program has failed."""


class Place(NamedTuple):
    """The place where a program runs: the path of a network namespace."""

    netns: str

    def enter(self, *words: str) -> list[str]:
        return ["nsenter", f"--net={self.netns}", *words]


class Load(NamedTuple):
    """The measured answers per second, their latency in µs, and the number of failures."""

    rate: float
    p50: float
    p99: float
    failed: int


@cache
def program(source: str = "network_load.c") -> str:
    """Compile a program of this directory, and return its path. Raises BenchError without cc."""
    if shutil.which("cc") is None:
        raise BenchError("the load is a C program: apt-get install gcc libc6-dev")
    directory = tempfile.mkdtemp(prefix="shoal-bench-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    path = Path(directory) / "load"
    subprocess.run(["cc", "-O2", "-o", path, Path(__file__).with_name(source)], check=True)
    return str(path)


def check_tools() -> None:
    """Raise BenchError if a program is missing. The message names its Debian package."""
    for tool, package in {"nsenter": "util-linux", "cc": "gcc"}.items():
        if shutil.which(tool) is None:
            raise BenchError(f"the benchmark needs `{tool}`: apt-get install {package}")


async def output(place: Place, *words: str, deadline: float = DEADLINE_S) -> str:
    """Run a program, and return its output.

    Raises BenchError if it fails, and TimeoutError after `deadline` seconds.
    """
    process = await asyncio.create_subprocess_exec(
        *place.enter(*words), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(deadline):
            printed, complaint = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise BenchError(f"{' '.join(words)}: {(complaint or printed).decode().strip()}")
    return printed.decode()


@asynccontextmanager
async def running(place: Place, *words: str, ready: str = "") -> AsyncIterator[int]:
    """Run a program in the background, and yield its process id.

    With `ready`, wait until the program has printed a line with this text.
    """
    process = await asyncio.create_subprocess_exec(
        *place.enter(*words), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL
    )
    assert process.stdout is not None
    try:
        async with asyncio.timeout(DEADLINE_S):
            while ready and ready not in (line := (await process.stdout.readline()).decode()):
                if not line:
                    raise BenchError(f"{' '.join(words)} ended at once")
        yield process.pid
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def questions(place: Place, address: str, seconds: float, data: bytes, parallel: int) -> Load:
    """Send the DNS query `data` again and again for `seconds`, and return the measured values."""
    words = (program(), "ask", address, "53", str(parallel), str(seconds), data.hex())
    rate, p50, p99, failed = (await output(place, *words)).split()
    return Load(float(rate), float(p50), float(p99), int(failed))
