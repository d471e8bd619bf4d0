"""Pings tasks from the network namespace of the proxy.

A ping takes the path of requests, and the task's kernel answers it. Unlike with HAProxy's health
checks, programs log no empty connections, and `worker/agent/connection_draining.py` sees none.
"""

import contextlib
import os

from worker.network.echo_socket import EchoSocket
from worker.network.netns import NetnsThread


class Pinger(EchoSocket):
    """A socket in the network namespace of process `pid`. Opening it blocks, or raises OSError."""

    def __init__(self, pid: int) -> None:
        self._path = f"/proc/{pid}/ns/net"
        with (
            open(self._path, "rb") as namespace,
            contextlib.closing(NetnsThread()) as helper,
            helper.enter(namespace.fileno()),
        ):
            self._inode = os.fstat(namespace.fileno()).st_ino
            super().__init__()

    def is_process_running(self) -> bool:
        try:
            return os.stat(self._path).st_ino == self._inode
        except OSError:
            return False
