"""Compares the listeners that sock_diag reports with those in /proc."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from worker.network import proc_net_sockets, socket_diag

pytestmark = pytest.mark.root

SERVER = """
import socket, subprocess, sys
subprocess.run("ip link set lo up".split(), check=True)
ends = [("0.0.0.0", 80), ("127.0.0.11", 53), ("::", 8080), ("::1", 9000)]
servers = [socket.create_server(end, family=socket.AF_INET6 if ":" in end[0] else socket.AF_INET)
           for end in ends]
client = socket.create_connection(("127.0.0.1", 80))
print(flush=True)
sys.stdin.read()
"""
LISTENERS = ["0.0.0.0:80", "127.0.0.11:53", "[::1]:9000", "[::]:8080"]


def listeners(pid):
    return sorted(map(str, asyncio.run(socket_diag.listening_sockets(pid))))


@pytest.mark.parametrize("has_module", [True, False])
def test_only_the_listeners_of_the_namespace_are_listed(monkeypatch, has_module):
    command = ["unshare", "--net", sys.executable, "-c", SERVER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout.readline()
        in_proc = proc_net_sockets.listening_sockets(Path(f"/proc/{server.pid}/net"))
        if has_module:
            monkeypatch.setattr(proc_net_sockets, "tcp_table_names", pytest.fail)
        else:
            monkeypatch.setattr(socket_diag, "_NETLINK_SOCK_DIAG", 31)
        assert listeners(server.pid) == sorted(map(str, in_proc)) == LISTENERS
        monkeypatch.undo()
        own = {os.path.realpath(path) for path in Path("/proc/self/task").glob("*/ns/net")}
        assert Path(f"/proc/{server.pid}/ns/net").readlink().name not in map(os.path.basename, own)
    with pytest.raises(OSError, match="No such"):
        listeners(server.pid)
