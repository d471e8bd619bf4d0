"""Tells a frozen daemon from a slow request, by pings while all connections to it are quiet.

The checks of TCP and ssh are not enough: the kernel and sshd still answer for a frozen daemon, and
TCP sends no keep-alives while data is unacknowledged. A time limit would cut off slow builds.
"""

import errno
import threading
from collections import deque
from collections.abc import Callable

from cli.client.connection import NO_ROUTE, Connection
from cli.client.errors import CliError, MalformedResponse
from cli.client.retry import NOTICE_S, SILENCE_S, waiting_notice

# Time is counted in ticks, so that a command that was suspended does not blame the daemon.
TICK_S = 0.5
# A ping is sent this long after the last data or answered ping. It has the rest of NOTICE_S for its
# answer. Over ssh it shares the command's login, so it costs only a few small packets.
QUIET_S = 1.5
FAIL_OVER_S = 5.0  # try another manager if a ping is unanswered for this long
# Work that may itself have made the machine swap gets this timeout instead of SILENCE_S.
OVERLOAD_S = 600.0


class Watchdog:
    """Aborts the connections to the daemon at `host` if it answers no ping for `SILENCE_S`.

    Those whose requests can go to another manager are aborted earlier, if `find_other` finds one.
    Those whose work would be lost get `OVERLOAD_S`, unless the whole machine may be gone.
    """

    def __init__(
        self,
        host: str,
        new_connection: Callable[[float], Connection],
        note: Callable[[str], object],
        find_other: Callable[[], bool] = lambda: False,
    ) -> None:
        self._host = host
        self._new_connection = new_connection
        self._note = note
        self._find_other = find_other
        self._lock = threading.RLock()  # signal handlers send requests, too
        self._connections: set[Connection] = set()
        self._is_running = False
        # This counts the seconds since a ping became due, and is negative until then.
        self._overdue_s = -QUIET_S
        self._silent_s = 0.0  # the full periods of SILENCE_S since the last sign of life
        # These are the last pings since that sign. The newest one may still be connecting.
        self._pings: deque[Connection] = deque(maxlen=2)
        self._threads: dict[Callable[[], None], threading.Thread] = {}

    def watch(self, connection: Connection) -> None:
        """Watch `connection` until it is closed."""
        with self._lock:
            self._connections.add(connection)
            if not self._is_running:
                self._is_running = True
                self.record_data()
                threading.Thread(target=self._run, daemon=True).start()

    def record_data(self) -> None:
        """Record that the daemon has sent or taken data."""
        with self._lock:
            self._overdue_s = -QUIET_S
            self._silent_s = 0
            self._pings.clear()

    def _run(self) -> None:
        while True:
            _wait_for_tick()
            with self._lock:
                self._connections = {each for each in self._connections if each.is_open}
                if not (connections := list(self._connections)):
                    self._is_running = False
                    return
                self._overdue_s += TICK_S
                overdue_s = self._overdue_s
            self._check(connections, overdue_s)

    def _check(self, connections: list[Connection], overdue_s: float) -> None:
        if overdue_s >= SILENCE_S:
            with self._lock:
                self._overdue_s = -QUIET_S  # later connections get their own time
                self._silent_s += SILENCE_S
                may_recover = self._silent_s < OVERLOAD_S
                machine_runs = any(ping.was_accepted for ping in self._pings)
            if may_recover:
                connections = [each for each in connections if not _is_spared(each, machine_runs)]
            self._abort(connections)
            return
        if overdue_s >= 0:
            self._start_unless_running(self._ping)
        if overdue_s >= FAIL_OVER_S and any(each.can_fail_over for each in connections):
            self._start_unless_running(self._fail_over)
        # While a process is attached, the terminal and standard error are its own.
        is_attached = any(each.is_hijacked for each in connections)
        # The first tick after a sign of life comes early, so the notice waits for one more.
        if NOTICE_S < QUIET_S + overdue_s <= NOTICE_S + TICK_S and not is_attached:
            self._note(waiting_notice(self._host))

    def _start_unless_running(self, work: Callable[[], None]) -> None:
        if work not in self._threads or not self._threads[work].is_alive():
            self._threads[work] = threading.Thread(target=work, daemon=True)
            self._threads[work].start()

    def _ping(self) -> None:
        try:
            # A second ping still fits into the time limit, if this one is lost.
            connection = self._new_connection(SILENCE_S * 0.75)
            connection.watchdog = None
            with self._lock:
                self._pings.append(connection)
            try:
                connection.request("GET", "/_ping", {}).close()
            except TimeoutError:
                connection.abort("no answer in time")
                return
        except (CliError, OSError, MalformedResponse) as error:
            # Other errors do not mean that the daemon hangs: one that shuts down still finishes its
            # requests.
            if isinstance(error, OSError) and error.errno in (*NO_ROUTE, errno.EAGAIN):
                return
        self.record_data()

    def _fail_over(self) -> None:
        if self._find_other():
            with self._lock:
                if self._overdue_s >= FAIL_OVER_S:
                    self._abort([each for each in self._connections if each.can_fail_over])

    def _abort(self, connections: list[Connection]) -> None:
        for connection in connections:
            connection.abort(f"{self._host} does not answer")


def _is_spared(connection: Connection, machine_runs: bool) -> bool:
    would_lose_work = connection.is_change and not connection.can_fail_over
    return would_lose_work and (machine_runs or connection.notices_lost_machine)


def _wait_for_tick() -> None:
    threading.Event().wait(TICK_S)
