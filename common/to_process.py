"""Runs a function in a child process, so that its memory is freed afterwards.

For example, the package `cryptography` takes about 15 MB of memory, and a daemon needs it only for
some milliseconds in 90 days. Arguments and results are sent as MessagePack. They are decoded with
the types in the function's annotations.
"""

import asyncio
import importlib
import os
import subprocess
import sys
import typing
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, ParamSpec, TypeVar, cast

import msgspec

from common.asyncio_tasks import run_in_own_thread
from common.errors import Invalid, Unavailable
from common.subprocesses import open_memfd

P = ParamSpec("P")
R = TypeVar("R")

DEADLINE_S = 20.0
# Time in which the child computes, or waits for a CPU, does not count, up to this many deadlines:
# a small or busy machine needs long for the imports, and another try would be no faster.
_BUSY_MAX = 5

_ROOT = Path(__file__).resolve().parents[1]


class _Answer(msgspec.Struct, frozen=True):
    result: msgspec.Raw = msgspec.Raw(b"\xc0")
    invalid: str = ""


async def run_in_process(function: Callable[P, R], *args: P.args, **named: P.kwargs) -> R:
    """Run `function(*args)` in a new process, and return its result.

    The function must be at the top level of its module, and have type annotations. If the function
    raises Invalid, the caller gets the same error. Raises Unavailable if the process fails, or
    waits for longer than DEADLINE_S seconds.
    """
    assert not named, "arguments are sent without their names"
    child = _Child(f"{function.__module__}:{function.__qualname__}")
    running = run_in_own_thread(partial(child.run, msgspec.msgpack.encode(args)))
    try:
        code, out, trouble = await _in_time(running, child)
    except TimeoutError as error:
        raise Unavailable(
            f"{function.__qualname__} took longer than {DEADLINE_S:g} s: "
            "this machine or one of its disks is too slow at the moment; try again"
        ) from error
    except OSError as error:  # for example if no memory or process id is free
        raise Unavailable(f"{function.__qualname__} cannot be started: {error.strerror}") from error
    finally:
        running.cancel()
        child.end()
    if code != 0:
        last = trouble.decode(errors="replace").strip().rpartition("\n")[2]
        raise Unavailable(f"{function.__qualname__} failed: {last or code}")
    answer = msgspec.msgpack.decode(out, type=_Answer)
    if answer.invalid:
        raise Invalid(answer.invalid)
    kind = typing.get_type_hints(function)["return"]
    return cast(R, msgspec.msgpack.decode(answer.result, type=kind))


async def _in_time(running: asyncio.Future[R], child: "_Child") -> R:
    allowed_s = 0.0
    while (more_s := DEADLINE_S + child.busy_s() - allowed_s) > DEADLINE_S / 100:
        if (await asyncio.wait([running], timeout=more_s))[0]:
            return running.result()
        allowed_s += more_s
    raise TimeoutError


class _Child:
    """Runs one child process. Call `run` in its own thread.

    `run` can take very long: a process that waits for a network file system does not end even if it
    is killed. asyncio's subprocesses are not used, because they can leave pipes open if the caller
    is cancelled.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._process: subprocess.Popen[bytes] | None = None
        self._ended = False

    def run(self, data: bytes) -> tuple[int, bytes, bytes]:
        """Run the process with the input `data`. Return its exit code, stdout and stderr."""
        with open_memfd(data) as given, open_memfd() as trouble:
            self._process = subprocess.Popen(
                # -P: do not import modules from the current directory
                [sys.executable, "-P", "-m", __name__, self._what],
                stdin=given,
                stdout=subprocess.PIPE,
                stderr=trouble,
                env={**os.environ, "PYTHONPATH": str(_ROOT)},
            )
            with self._process as process:
                if self._ended:
                    process.kill()
                out, _ = process.communicate()
            trouble.seek(0)
            return process.returncode, out, trouble.read()

    def busy_s(self) -> float:
        """Return how long the process has computed or waited for a CPU, up to the limit."""
        if self._process is None:
            return 0
        try:
            ran, waited, _ = Path(f"/proc/{self._process.pid}/schedstat").read_text().split()
        except OSError:
            return 0
        return min((int(ran) + int(waited)) / 1e9, _BUSY_MAX * DEADLINE_S)

    def end(self) -> None:
        """Kill the process if it still runs, so that `run` returns.

        Call it when nobody waits for the result any more.
        """
        self._ended = True
        if self._process is not None and self._process.poll() is None:
            self._process.kill()


def _main() -> None:
    module, _, name = sys.argv[1].partition(":")
    function = getattr(importlib.import_module(module), name)
    given = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=list[msgspec.Raw])
    try:
        result = function(*_typed(function, given))
    except Invalid as error:
        answer = _Answer(invalid=str(error))
    else:
        answer = _Answer(result=msgspec.Raw(msgspec.msgpack.encode(result)))
    sys.stdout.buffer.write(msgspec.msgpack.encode(answer))


def _typed(function: Callable[..., Any], given: list[msgspec.Raw]) -> list[Any]:
    kinds = list(typing.get_type_hints(function).values())
    return [msgspec.msgpack.decode(raw, type=kind) for raw, kind in zip(given, kinds, strict=False)]


if __name__ == "__main__":
    _main()
