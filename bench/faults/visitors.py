"""Visitors outside the cluster, and the record of what they saw."""

import contextlib
import itertools
import select
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import NamedTuple

from bench.faults.stacks import EXTRA_PORT, FRONT_PORT, SOLO_PORT
from lab.cluster import Cluster
from lab.machine import Machine
from lab.routes import Answer, Client

PERIOD_S = 0.5
# The kinds of requests: port, name, and the body of a PUT
KINDS = {
    "page": (80, "web.test", ""),
    "pool": (80, "web.test/pool", "1"),
    "new": (80, "web.test/new", "1"),
    "solo": (80, "solo.test", ""),
    "solo pool": (80, "solo.test/pool", "1"),
    "port": (SOLO_PORT, "solo.test", ""),
    "local pool": (FRONT_PORT, "front/pool", "1"),
    "local new": (FRONT_PORT, "front/new", "1"),
    "blog": (80, "blog.test", ""),
    "extra": (EXTRA_PORT, "extra", ""),
}
# Sent in each fourth period only. Their logins all arrive at the end of a fault, and are expensive.
_RARE = ("new", "local new")
_WAYS_TO_SOLO = {
    "route": (80, "solo.test"),
    "port": (SOLO_PORT, "solo.test"),
    "virtual IP": (FRONT_PORT, "front/relay"),
}
_EMPTY_FRAME = b"\x81\x80\0\0\0\0"


class Request(NamedTuple):
    kind: str
    node: str
    began: float
    ended: float
    failed: bool
    text: str  # the host name of the task that answered, or the error


@dataclass
class Record:
    """What happened in one row. Times are seconds since the fault began."""

    origin: float = field(default_factory=time.monotonic)
    requests: list[Request] = field(default_factory=list)
    websockets: dict[str, float | None] = field(default_factory=dict)  # when each one ended
    events: dict[str, float] = field(default_factory=dict)
    original: str = ""  # the host name of the task that `solo` had at the beginning
    replaced: list[str] = field(default_factory=list)  # the service of each new task, at the end
    job_states: list[str] = field(default_factory=list)  # of each of the job's tasks, at the end
    writers: list[str] = field(default_factory=list)  # of a shared file, once for each turn
    errors: list[str] = field(default_factory=list)  # of commands, and of waiting in vain

    def now(self) -> float:
        return time.monotonic() - self.origin

    def mark(self, event: str) -> None:
        self.events[event] = self.now()

    @property
    def failed(self) -> list[Request]:
        return [request for request in self.requests if request.failed]

    @property
    def error_s(self) -> float:
        """The length of all periods in which a request began that failed."""
        return len({request.began for request in self.failed}) * PERIOD_S


def ask(cluster: Cluster, machine: Machine, kind: str) -> Answer:
    port, name, body = KINDS[kind]
    return Client(cluster, machine.ip, port).get(name, put=body)


@contextlib.contextmanager
def send_requests(
    cluster: Cluster, machines: Sequence[Machine], kinds: Sequence[str], record: Record
) -> Iterator[None]:
    """Send each kind of request to each machine at a steady rate, however many still wait."""
    stop = threading.Event()
    sent: list[Future[None]] = []

    def send(machine: Machine, kind: str, began: float) -> None:
        status, text, _ = ask(cluster, machine, kind)
        failed = status != 200
        if failed and status:
            text = f"{status} {' '.join(text.split())}"[:100]
        record.requests.append(Request(kind, machine.name, began, record.now(), failed, text))

    def repeat() -> None:
        frequent = [kind for kind in kinds if kind not in _RARE]
        for due in itertools.cycle([kinds, frequent, frequent, frequent]):
            now = record.now()
            sent.extend(threads.submit(send, one, kind, now) for one in machines for kind in due)
            if stop.wait(PERIOD_S):
                return

    with ThreadPoolExecutor(1000) as threads:
        sender = threads.submit(repeat)
        try:
            yield
        finally:
            stop.set()
            sender.result()
    for request in sent:
        request.result()


@contextlib.contextmanager
def hold_websockets(cluster: Cluster, machine: Machine, record: Record) -> Iterator[None]:
    """Keep a busy and an idle WebSocket open on each way to `solo`, without any timeout."""
    stop = threading.Event()

    def hold(name: str, connection: socket.socket, frame: bytes) -> None:
        with contextlib.suppress(OSError):
            while not select.select([connection], [], [], 0)[0] or connection.recv(4096):
                connection.sendall(frame)
                if stop.wait(PERIOD_S / 2):
                    return
        record.websockets[name] = record.now()

    with contextlib.ExitStack() as connections, ThreadPoolExecutor(6) as threads:
        holders = []
        try:
            for way, (port, target) in _WAYS_TO_SOLO.items():
                client = Client(cluster, machine.ip, port)
                for name, frame in ((f"{way} (busy)", _EMPTY_FRAME), (f"{way} (idle)", b"")):
                    record.websockets[name] = None
                    connection = connections.enter_context(client.websocket(target))
                    holders.append(threads.submit(hold, name, connection, frame))
            yield
        finally:
            stop.set()
    for holder in holders:
        holder.result()
