"""Replaces the code of the shim process while it runs: the process executes the new code.

The shim starts containers and outlives the daemon. Its new code is first tested in a child, which
reads the shim's state and exits. If that fails, the shim continues with its old code. The state
is passed in a file in memory. If the shim is killed during the change, the next shim restores
the state from the containers' directories.
"""

import os
import signal
from typing import NamedTuple, NoReturn, Protocol

from common import linux_calls
from worker.runtime import syscalls as sc
from worker.runtime.reactor import READ, Reactor
from worker.runtime.shim import handover

# Argument for the newly installed code: only read the state of the shim process, or continue with
# this state.
CHECK, TAKE_OVER = "check", "take-over"
# After this many seconds, the child that tests the newly installed code is killed, and the shim
# process continues with its present code.
_CHECK_S = 20.0
_QUIET_RETRY_S = 0.01
_QUIET_ATTEMPTS = 500
_REASON = 1000  # maximum number of bytes that are read from the child's error message


class Program(NamedTuple):
    """The program to execute: a descriptor of its file, and arguments.

    Two more arguments follow when it is executed: CHECK or TAKE_OVER, and the descriptor of the
    state.
    """

    binary: int
    arguments: list[str]


class Upgradable(Protocol):
    """The methods of the shim process that a renewal calls."""

    def can_upgrade(self) -> bool:
        """Whether the shim process can change to the newly installed code now."""

    def export_state(self) -> handover.ShimState:
        """Return the state with which the newly installed code continues."""

    def prepare_for_upgrade(self) -> None:
        """Stop work that cannot continue after the code of the shim process is replaced."""

    def report_upgrade_refused(self, reason: str) -> None:
        """Tell the daemon the `reason` why the shim process continues with its present code."""


class LiveUpgrade:
    """One attempt to replace the code of the shim process."""

    def __init__(self, reactor: Reactor, program: Program, shim: Upgradable) -> None:
        self._reactor = reactor
        self._program = program
        self._shim = shim
        self._path = f"/proc/self/fd/{program.binary}"
        self._child = -1  # pidfd of the child that tests the newly installed code

    def begin(self) -> None:
        """Start a child that tests the newly installed code.

        If the test succeeds, the shim process changes to this code at the next moment in which
        `can_upgrade` allows it, or gives up after some seconds without such a moment.
        """
        told = linux_calls.memfd_create("keeper-check")
        state = _in_memory(self._shim.export_state())
        command = [*self._program.arguments, CHECK, str(state)]
        output = [(os.POSIX_SPAWN_DUP2, told, fd) for fd in (1, 2)]
        try:
            pid = os.posix_spawn(self._path, command, os.environ, file_actions=output)
        except OSError as error:
            os.close(told)
            self._refuse(str(error))
            return
        finally:
            os.close(state)
        self._child = linux_calls.pidfd_open(pid)
        self._reactor.watch(self._child, READ, lambda _: self._checked(told))
        self._reactor.call_later(_CHECK_S, self._give_up_check)

    def _give_up_check(self) -> None:
        if self._child >= 0:
            linux_calls.pidfd_send_signal(self._child, signal.SIGKILL)

    def _checked(self, told: int) -> None:
        self._reactor.unwatch(self._child)
        code = sc.reap(self._child)
        os.close(self._child)
        self._child = -1
        start = max(os.fstat(told).st_size - _REASON, 0)
        text = os.pread(told, _REASON, start).decode(errors="replace").strip()
        os.close(told)
        if code == 0:
            self._execute_when_quiet(_QUIET_ATTEMPTS)
        else:
            self._refuse(text.rpartition("\n")[2] or f"the new code ended with code {code}")

    def _execute_when_quiet(self, attempts: int) -> None:
        if self._shim.can_upgrade():
            try:
                self._execute()
            except OSError as error:
                self._refuse(str(error))
        elif attempts:
            left = attempts - 1
            self._reactor.call_later(_QUIET_RETRY_S, lambda: self._execute_when_quiet(left))
        else:
            self._refuse("containers or commands in them are being started all the time")

    def _execute(self) -> NoReturn:
        """Replace this process's program by the newly installed code. Raises OSError."""
        self._shim.prepare_for_upgrade()
        state = self._shim.export_state()
        inherited, data = handover.inherited_fds(state), _in_memory(state)
        try:
            for fd in inherited:
                os.set_inheritable(fd, True)
            command = [*self._program.arguments, TAKE_OVER, str(data)]
            os.execve(self._path, command, os.environ)
        except OSError:
            for fd in inherited:
                os.set_inheritable(fd, False)
            os.close(data)
            raise

    def _refuse(self, reason: str) -> None:
        os.close(self._program.binary)
        self._shim.report_upgrade_refused(reason)


def _in_memory(state: handover.ShimState) -> int:
    """Write `state` to a file in memory, and return the file's descriptor.

    An executed program inherits the descriptor.
    """
    fd = linux_calls.memfd_create("keeper-state", 0)
    with open(fd, "wb", closefd=False) as file:
        file.write(handover.encode(state))
    return fd


def read_handover_state(fd: int) -> handover.ShimState:
    """Return the state in a file that `_in_memory` has written. Raises ValueError."""
    return handover.decode(os.pread(fd, os.fstat(fd).st_size, 0))
