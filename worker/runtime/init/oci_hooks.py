"""Runs OCI hooks, and separates the creation of a container from its start."""

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

from worker.runtime import syscalls as sc
from worker.runtime.init.exec import NotExecutable

MOUNTED = b"1\0"  # the child reports this after its mounts, before it enters the new root
CREATED = b"0\0"  # the child reports this when it is ready to execute its program
Hooks = dict[str, list[dict[str, Any]]]


class StartGate(NamedTuple):
    """Separates the creation of a container from its start.

    The child reports MOUNTED, and waits for a byte in the pipe `go`. Then it reports CREATED, and
    waits for a byte in the FIFO `start`. After that, it executes its program.
    """

    go: int
    start: int
    hooks: Hooks
    state: dict[str, Any]
    preserved: int = 0  # number of descriptors after stderr that the process inherits

    def await_runtime_hooks(self, report: int) -> None:
        """Wait for the hooks that run outside the container. They may mount a GPU's libraries."""
        os.write(report, MOUNTED)
        if not os.read(self.go, 1):
            raise OSError(0, "the creation was given up")

    def execute_after_start(self, report: int, execute: Callable[[], NoReturn]) -> NoReturn:
        """Report CREATED, wait for the start, run the `startContainer` hooks, and call `execute`.

        After the start, no process reads `report` any more. So errors go to the container's stderr.
        """
        # Prevent other containers in the same pid namespace from opening this process's
        # descriptors.
        sc.prctl(sc.PR_SET_DUMPABLE, 0)
        os.write(report, CREATED)
        os.close(report)
        os.read(self.start, 1)
        try:
            self.run_hooks("startContainer")
            execute()
        except (OSError, NotExecutable) as error:
            text = error.strerror if isinstance(error, OSError) else str(error)
            with contextlib.suppress(OSError):
                os.write(2, f"shoal-runtime: {text}\n".encode(errors="replace"))
            os._exit(error.code if isinstance(error, NotExecutable) else 127)

    def run_hooks(self, kind: str) -> None:
        """Run the container's hooks of one kind.

        The hooks get the container's state as input. The process id in it is the one that the
        process has inside the container.
        """
        status = "created" if kind == "startContainer" else "creating"
        run(self.hooks, kind, self.state | {"status": status, "pid": os.getpid()})


def validate(hooks: Hooks) -> None:
    """Check the hooks of a configuration. Raises ValueError."""
    for kind, entries in hooks.items():
        for entry in entries or ():
            if not str(entry.get("path", "")).startswith("/"):
                raise ValueError(f"hooks.{kind}: path {entry.get('path')!r} is not absolute")
            if (entry.get("timeout") or 1) <= 0:
                raise ValueError(f"hooks.{kind}: timeout must be positive")


def run(hooks: Hooks, kind: str, state: dict[str, Any]) -> None:
    """Run the hooks of a kind in order, with `state` as their input.

    If one fails, raises OSError, and does not run the later ones.
    """
    for hook in hooks.get(kind) or ():
        _run_one(hook, kind, json.dumps(state))


def run_collecting_errors(hooks: Hooks, kind: str, state: dict[str, Any]) -> list[str]:
    """Run all hooks of a kind, and return the errors of those that failed.

    OCI 1.1 demands this for the hooks `poststart` and `poststop`.
    """
    complaints = []
    for hook in hooks.get(kind) or ():
        try:
            _run_one(hook, kind, json.dumps(state))
        except OSError as error:
            complaints.append(str(error.strerror))
    return complaints


def _run_one(hook: dict[str, Any], kind: str, state: str) -> None:
    pairs = (line.partition("=") for line in hook.get("env") or ())
    try:
        done = subprocess.run(
            hook.get("args") or [hook["path"]],
            executable=hook["path"],
            env={name: value for name, _, value in pairs},
            input=state.encode(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            timeout=hook.get("timeout"),
            check=False,
            # `shoal-runtime run` blocks all signals, and the hook would inherit that.
            preexec_fn=lambda: signal.pthread_sigmask(signal.SIG_SETMASK, ()),
        )
    except subprocess.TimeoutExpired:
        text = f"{kind} hook {hook['path']} took longer than {hook['timeout']} s"
        raise OSError(62, text) from None
    except OSError as error:
        raise OSError(error.errno, f"{kind} hook {hook['path']}: {error.strerror}") from error
    if done.returncode:
        with contextlib.suppress(UnicodeDecodeError):
            said = done.stderr.decode().strip()[-500:]
            text = f"{kind} hook {hook['path']} ended with {done.returncode}: {said}"
            raise OSError(5, text)
        raise OSError(5, f"{kind} hook {hook['path']} ended with {done.returncode}")
