"""Sends HTTP requests and counts the answers: `python -m lab.load URL --until FILE`.

`lab.scenario` runs it on a lab machine, or on the switch. Each request has a new connection, as
with most clients of a service; with `--keep-alive`, each worker reuses its connection. Prints one
JSON object at the end.
"""

import argparse
import collections
import http.client
import json
import sys
import threading
import time
import urllib.parse
from pathlib import Path

TIMEOUT_S = 5.0
REQUESTS_MAX = 1_000_000


class Load:
    """Sends requests, and counts answers by their first line and failures by their reason."""

    def __init__(
        self, url: str, *, keep_alive: bool, pause_s: float, timeout_s: float = TIMEOUT_S
    ) -> None:
        self._target = urllib.parse.urlsplit(url)
        self._keep_alive = keep_alive
        self._pause_s = pause_s
        self._timeout_s = timeout_s
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self.answers: collections.Counter[str] = collections.Counter()
        self.failures: collections.Counter[str] = collections.Counter()
        self.slowest_s = 0.0

    def run(self, workers: int, until: Path, seconds: float, *, announce: bool = False) -> None:
        """Send requests until the file `until` exists, but for `seconds` at most."""
        threads = [threading.Thread(target=self._work, daemon=True) for _ in range(workers)]
        for thread in threads:
            thread.start()
        if announce:
            print(flush=True)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not until.exists():
            self._stop.wait(0.1)
        self._stop.set()
        for thread in threads:
            thread.join(self._timeout_s + 1)

    def _work(self) -> None:
        connection = self._connect()
        for _ in range(REQUESTS_MAX):
            if self._stop.is_set():
                break
            began = time.monotonic()
            try:
                status, body = self._ask(connection)
                self._count(status, body, time.monotonic() - began)
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                reason = f"{type(error).__name__}: {error}"
                print(f"{time.time():.3f} {self._target.netloc}: {reason}", file=sys.stderr)
                with self._lock:
                    self.failures[reason] += 1
            if not self._keep_alive:
                connection.close()
            self._stop.wait(self._pause_s)
        connection.close()

    def _ask(self, connection: http.client.HTTPConnection) -> tuple[int, str]:
        """Send one request, and return the status and body of the answer.

        If the connection was used before, and the server has closed it meanwhile, try again with a
        new connection, as other HTTP clients do.
        """
        kept = connection.sock is not None
        try:
            connection.request("GET", self._target.path or "/")
            response = connection.getresponse()
        except (http.client.RemoteDisconnected, ConnectionResetError, BrokenPipeError):
            connection.close()
            if not kept:
                raise
            connection.request("GET", self._target.path or "/")
            response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")

    def _connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(
            self._target.hostname or "", self._target.port, timeout=self._timeout_s
        )

    def _count(self, status: int, body: str, seconds: float) -> None:
        with self._lock:
            self.slowest_s = max(self.slowest_s, seconds)
            if status == 200:
                self.answers[body.strip().partition("\n")[0]] += 1
            else:
                self.failures[f"HTTP status {status}"] += 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("url", help="address to which the requests are sent")
    add("--workers", type=int, default=4, help="number of requests at the same time (default: 4)")
    add("--until", type=Path, required=True, help="stop when this file exists")
    add("--seconds", type=float, default=3600.0, help="stop after this time (default: 3600)")
    add("--announce", action="store_true", help="print an empty line when the requests begin")
    add("--keep-alive", action="store_true", help="use the same connection for many requests")
    add(
        "--pause",
        type=float,
        default=0.005,
        help="seconds between two requests of a worker (default: 0.005)",
    )
    add(
        "--timeout",
        type=float,
        default=TIMEOUT_S,
        help="count a request as failed after this many seconds (default: 5)",
    )
    options = parser.parse_args()
    load = Load(
        options.url,
        keep_alive=options.keep_alive,
        pause_s=options.pause,
        timeout_s=options.timeout,
    )
    load.run(options.workers, options.until, options.seconds, announce=options.announce)
    print(
        json.dumps(
            {
                "answers": dict(load.answers),
                "failures": dict(load.failures),
                "slowest_s": round(load.slowest_s, 3),
            }
        )
    )


if __name__ == "__main__":
    main()
