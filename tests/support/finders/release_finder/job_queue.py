"""A server with a queue of jobs for each stack. A task sends one line, and may get one back."""

import collections
import contextlib
import socketserver
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future

from tests.support.finders.release_finder.facts import Life

PORT = 7000
_LONG_POLL_S = 5
_FAULT_S = 15  # of the database, from the end of the first new task's boot


class JobQueue:
    """The jobs of one stack, and what its tasks have said. A job stays until it is finished."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._jobs: collections.deque[Future[int]] = collections.deque()
        self._triggered_releases: set[int] = set()
        self._starts: dict[int, dict[str, float]] = collections.defaultdict(dict)
        self._lives: dict[int, list[Life]] = collections.defaultdict(list)

    def add_job(self) -> Future[int]:
        """Add a job. Its result is the release that has done it, after all earlier jobs."""
        job: Future[int] = Future()
        with self._changed:
            self._jobs.append(job)
            self._changed.notify_all()
        return job

    def trigger(self, release: int) -> None:
        """End the delay `trigger` for the tasks of `release`, also for later ones."""
        with self._changed:
            self._triggered_releases.add(release)
            self._changed.notify_all()

    def lives(self, release: int) -> list[Life]:
        """Return the tasks of `release` whose delay has ended, in that order."""
        with self._changed:
            return list(self._lives[release])

    def answer(self, release: int, task: str, request: str) -> str:
        """Answer a request of app.sh, or of a page."""
        with self._changed:
            starts = self._starts[release]
            match request:
                case "start":
                    starts[task] = time.monotonic()
                    return str(len(starts))
                case "change":
                    self._lives[release].append(Life(starts[task], time.monotonic()))
                case "trigger":
                    triggered = self._triggered_releases
                    if self._changed.wait_for(lambda: release in triggered, _LONG_POLL_S):
                        return "now"
                case "take":
                    if self._changed.wait_for(lambda: self._jobs, _LONG_POLL_S):
                        return "job"
                case "database-fault" if self._lives[2]:
                    return "down" * (time.monotonic() < self._lives[2][0].changed_s + _FAULT_S)
                case "database-outage" if self._starts[2]:
                    return "down" * (2 not in self._triggered_releases)
                case "finish" if self._jobs:
                    self._jobs.popleft().set_result(release)
        return ""


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 256


@contextlib.contextmanager
def serving(address: str) -> Iterator[dict[str, JobQueue]]:
    """Listen at `address` of the thread's network. Yields the queues by stack, for adding to."""
    queues: dict[str, JobQueue] = {}

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(ConnectionError):  # the task has been stopped
                words = self.rfile.readline().decode().split()
                if words:
                    stack, release, task, request = words
                    self.wfile.write(queues[stack].answer(int(release), task, request).encode())

    with _Server((address, PORT), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield queues
        finally:
            server.shutdown()
