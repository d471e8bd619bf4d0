"""Lets a task answer its last requests before it gets its stop signal.

The leader tells a node to stop a task only when no node sends it new requests any more
(`manager/dispatcher/assignments/stop_barrier.py`). So a task without connections can stop at once.

Most clients keep idle connections, so theirs delay the signal only for a moment. Shoal's proxies
close idle connections to a task (`SERVER_OPTIONS` in `worker/proxy/haproxy_state.py`). So each
connection on their network is a request in flight, whichever node or process of HAProxy it comes
from.
"""

from collections.abc import Iterable
from ipaddress import IPv4Interface
from pathlib import Path

from common.asyncio_tasks import read_in_thread
from common.protocol.dispatcher import DRAIN_S
from common.waiting import at_most
from worker.agent.polling import poll_until
from worker.network import proc_net_sockets
from worker.network.proc_net_sockets import CLOSE, LISTEN, SocketEntry

_ANSWERED = (
    proc_net_sockets.FIN_WAIT2,
    proc_net_sockets.TIME_WAIT,
    CLOSE,
)  # the server has sent everything
# The other end still waits. With FIN_WAIT1, the end of the response may be in the kernel's buffer.
_AWAITED = (proc_net_sockets.ESTABLISHED, proc_net_sockets.SYN_RECV, proc_net_sockets.FIN_WAIT1)


async def drain_connections(
    pid: int, route: IPv4Interface | None = None, grace_s: float = 0
) -> None:
    """Wait until the network namespace of process `pid` has no requests, but at most DRAIN_S.

    `route` is its address on the network of the proxies. Requests there get `grace_s` in all.
    """
    directory = Path(f"/proc/{pid}/net")
    # The kernel sends no notification when a namespace's last connection ends.
    async with at_most(DRAIN_S):
        await poll_until(lambda: read_in_thread(_looks_idle, directory))
        return
    if route is not None:
        async with at_most(grace_s - DRAIN_S):
            await poll_until(
                lambda: read_in_thread(lambda: not _has_proxy_connection(directory, route))
            )


def is_idle(tcp: Iterable[str], udp: Iterable[str]) -> bool:
    """Whether the task has listening TCP sockets, no open connections to them, and no UDP server.

    `tcp` and `udp` are lines of /proc/net.

    Without a TCP server nothing is known: a runtime such as gVisor has its own sockets. The kernel
    lists the servers of each IP version first, so a busy task's list is not read to its end.
    """
    ports: set[int] = set()
    for one in map(SocketEntry.parse, tcp):
        if one.state == LISTEN and not one.address.is_loopback:
            ports.add(one.port)
        elif one.port in ports and one.state not in (LISTEN, *_ANSWERED):
            return False
    return bool(ports) and all(
        one.state != CLOSE or one.address.is_loopback for one in map(SocketEntry.parse, udp)
    )


def _looks_idle(directory: Path) -> bool:
    try:
        counts = proc_net_sockets.socket_counts(directory)
        # Each list of TCP sockets searches those of all namespaces, which takes 3 ms. Mostly, a
        # task uses one IP version, and the only IPv4 socket is the resolver's. If it is a server's
        # instead, it has no connection.
        tcp = [name for name, few in (("tcp", 1), ("tcp6", 0)) if counts.get(name, 0) > few]
        udp = [name for name in ("udp", "udp6") if name in counts]
        return is_idle(
            proc_net_sockets.read_table_lines(directory, tcp),
            proc_net_sockets.read_table_lines(directory, udp),
        )
    except OSError:
        return False


def _has_proxy_connection(directory: Path, route: IPv4Interface) -> bool:
    """Whether there is a connection between a proxy and a task."""
    try:
        return any(
            one.state in _AWAITED and one.peer in route.network and one.peer != route.ip
            for one in map(
                SocketEntry.parse,
                proc_net_sockets.read_table_lines(
                    directory, proc_net_sockets.tcp_table_names(directory)
                ),
            )
        )
    except OSError:  # the process has ended
        return False
