"""Asks the kernel for the listening sockets of a process's network namespace (sock_diag(7)).

Each read of /proc/PID/net/tcp searches the machine's whole table of connections, whose size grows
with its memory: 6 ms with 24 GB. This request searches only the listeners.
"""

import asyncio
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from worker.network import proc_net_sockets
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import NetlinkSocket
from worker.network.netns_syscalls import setns_net
from worker.network.proc_net_sockets import LISTEN, SocketEntry

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_ONLY_LISTENING = 1 << int(LISTEN, 16)
_REQUEST = struct.Struct("=BB2xI48x")  # inet_diag_req_v2: family, protocol, states
_PORT_AT, _ADDRESS_AT = 4, 8  # in inet_diag_msg
_ADDRESS_WORDS = {socket.AF_INET: 1, socket.AF_INET6: 4}
# It enters the namespaces of tasks, so it does no other work. A new thread for each request would
# cost more than the request.
_THREAD = ThreadPoolExecutor(1, thread_name_prefix="sock-diag")


async def listening_sockets(pid: int) -> list[SocketEntry]:
    """Return the listening TCP sockets. Raises OSError if the process has ended."""
    return await asyncio.get_running_loop().run_in_executor(_THREAD, _read, pid)


def _read(pid: int) -> list[SocketEntry]:
    try:
        return _ask_kernel(pid)
    except OSError:  # the module tcp_diag may be missing
        return proc_net_sockets.listening_sockets(Path(f"/proc/{pid}/net"))


def _open_channel(pid: int) -> NetlinkSocket:
    with (
        open("/proc/self/ns/net", "rb", buffering=0) as home,
        open(f"/proc/{pid}/ns/net", "rb", buffering=0) as namespace,
    ):
        setns_net(namespace.fileno())
        try:
            return NetlinkSocket.open(_NETLINK_SOCK_DIAG)
        finally:
            setns_net(home.fileno())  # or the namespace would outlive its task


def _ask_kernel(pid: int) -> list[SocketEntry]:
    entries = []
    with closing(_open_channel(pid)) as channel:
        for family, words in _ADDRESS_WORDS.items():
            request = _REQUEST.pack(family, socket.IPPROTO_TCP, _ONLY_LISTENING)
            answers = channel.dump(Message(_SOCK_DIAG_BY_FAMILY, 0, request))
            entries += [_entry(answer.body, words) for answer in answers]
    return entries


def _entry(body: bytes, words: int) -> SocketEntry:
    [port] = struct.unpack_from("!H", body, _PORT_AT)
    address = "".join(f"{word:08X}" for word in struct.unpack_from(f"={words}I", body, _ADDRESS_AT))
    return SocketEntry(f"{address}:{port:04X}", "", LISTEN)
