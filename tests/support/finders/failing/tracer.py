"""Follows the system calls of running processes with ptrace, and causes a fault at one of them.

Only for x86-64. Children are followed until they execute another program.
"""

import contextlib
import ctypes
import errno
import os
import signal
import struct
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path

from lab.api import wait_until
from node.api.server.streaming import CLIENT_CHECK_S
from tests.support.finders.failing import calls

# From linux/ptrace.h, linux/wait.h and sys/user.h
_POKEUSER, _DETACH, _SYSCALL = 6, 17, 24
_SEIZE, _INTERRUPT, _GET_SYSCALL_INFO = 0x4206, 0x4207, 0x420E
_OPTIONS = 0x1F  # mark stops at system calls; follow fork, vfork and clone; report exec
_EVENT_EXEC, _ENTRY = 4, 1
_OWN_TRACEES = 0x40000000 | 0x20000000  # __WALL | __WNOTHREAD
_RESULT, _THIRD_ARGUMENT, _NUMBER = 10 * 8, 12 * 8, 15 * 8  # offsets of rax, rdx and orig_rax

_ptrace = ctypes.CDLL(None).ptrace
_ptrace.argtypes = [ctypes.c_long] * 4


class Tracer:
    """Causes `fault` at the call `at`, within a `with` block.

    `roles` has a name for each process id. A call is named like "daemon sync state/images #2".
    """

    def __init__(
        self,
        *,
        roles: Mapping[int, str],
        machine: Path,
        at: str,
        fault: str,
        hang_up: Callable[[], None],
    ) -> None:
        self.seen: dict[str, tuple[str, ...]] = {}  # the calls so far, with their possible faults
        self.has_hit = False
        self.last_call = time.monotonic()
        self._roles, self._machine = dict(roles), machine
        self._at, self._fault, self._hang_up = at, fault, hang_up
        self._counts: Counter[str] = Counter()
        self._errors: dict[int, int] = {}  # thread -> error of the call that it is skipping
        self._attached = threading.Event()
        self._is_ending = False
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> "Tracer":
        self._thread.start()
        assert self._attached.wait(60), "ptrace does not work here"
        return self

    def __exit__(self, *_: object) -> None:
        self._is_ending = True
        self._bell.communicate()
        self._thread.join()
        # The kernel lets all processes go when the thread that traces them has ended.
        task = Path(f"/proc/self/task/{self._thread.native_id}")
        wait_until(lambda: not task.exists(), "the tracer ends", 60, 0.001)

    def _run(self) -> None:
        self._bell = subprocess.Popen(["cat"], stdin=subprocess.PIPE)  # its end wakes this thread
        for pid in list(self._roles):
            with contextlib.suppress(FileNotFoundError):
                for thread in map(int, os.listdir(f"/proc/{pid}/task")):
                    _ptrace(_SEIZE, thread, 0, _OPTIONS)
                    _ptrace(_INTERRUPT, thread, 0, 0)
        self._attached.set()
        with contextlib.suppress(ChildProcessError):
            while not self._is_ending or self._errors:
                thread, status = os.waitpid(-1, _OWN_TRACEES)
                if os.WIFSTOPPED(status):
                    self._stopped(thread, os.WSTOPSIG(status), status >> 16)
                else:
                    self._errors.pop(thread, None)

    def _stopped(self, thread: int, number: int, event: int) -> None:
        is_call = number == signal.SIGTRAP | 0x80
        if is_call and thread in self._errors:
            _ptrace(_POKEUSER, thread, _RESULT, -self._errors.pop(thread))
        elif is_call and not self._is_ending:
            info = ctypes.create_string_buffer(88)
            _ptrace(_GET_SYSCALL_INFO, thread, len(info), ctypes.addressof(info))
            kind, call, *arguments = struct.unpack_from("B23x7Q", info)
            if kind == _ENTRY:
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it was killed
                    self._entered(thread, call, arguments)
        resume = _DETACH if event == _EVENT_EXEC else _SYSCALL
        _ptrace(resume, thread, 0, 0 if is_call or event else number)

    def _entered(self, thread: int, number: int, arguments: list[int]) -> None:
        call = calls.describe(thread, number, arguments, self._machine)
        if call is None:
            return
        name = f"{self._role(thread)} {call.name}"
        self._counts[name] += 1
        name += f" #{self._counts[name]}"
        self.seen[name] = call.faults
        if call.name != "await":
            self.last_call = time.monotonic()
        lasts = self.has_hit and self._fault.endswith("+") and self._fault in call.faults
        if name != self._at and not lasts:
            return
        self.has_hit = True
        self._is_ending |= not self._fault.endswith("+")
        if self._fault == "cancel":
            self._hang_up()
            time.sleep(CLIENT_CHECK_S)  # the call is slow, so that the daemon notices it here
        elif self._fault == "kill":
            os.kill(thread, signal.SIGKILL)
        elif self._fault == "short":
            _ptrace(_POKEUSER, thread, _THIRD_ARGUMENT, (arguments[2] + 1) // 2)
        else:
            _ptrace(_POKEUSER, thread, _NUMBER, -1)
            self._errors[thread] = getattr(errno, self._fault.rstrip("+"))

    def _role(self, thread: int) -> str:
        if thread not in self._roles:
            status = Path(f"/proc/{thread}/status").read_text()
            pid = int(status.partition("Tgid:")[2].split()[0])
            self._roles[thread] = self._roles.get(pid, "child")
        return self._roles[thread]
