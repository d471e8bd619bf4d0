"""Reads the listening ports of a task's container from the kernel."""

from collections.abc import Collection, Sequence, Set
from pathlib import Path
from typing import NamedTuple

from common.asyncio_tasks import read_in_thread
from common.health.listening_ports import Listeners, lasting
from common.model.task import PortConfig
from worker.network import proc_net_sockets, socket_diag
from worker.network.proc_net_sockets import SocketEntry
from worker.network.sandbox.nft_rules import RESOLVER


class RunningContainer(NamedTuple):
    pid: int
    address: str  # its IP address on the node's bridge network
    has_kernel_sockets: bool = True


class Sockets(NamedTuple):
    listening: tuple[SocketEntry, ...] = ()
    unaccepted: tuple[SocketEntry, ...] = ()
    serves_udp: bool = False  # at a published port


def read_sockets(pid: int, tcp: Set[int], udp: Set[int]) -> Sockets:
    """Return a container's sockets. `tcp` and `udp` are the targets of its published ports.

    This function blocks, and raises OSError if the process has ended.
    """
    directory = Path(f"/proc/{pid}/net")
    listening = proc_net_sockets.listening_sockets(directory)
    has_backlog = any(one.queued and one.port in tcp for one in listening)
    return Sockets(
        tuple(one for one in listening if str(one.address) != RESOLVER),
        tuple(proc_net_sockets.unaccepted_connections(directory)) if has_backlog else (),
        bool(udp and udp & proc_net_sockets.udp_ports(directory)),
    )


async def read_listeners(pid: int, exposed: Collection[int]) -> Listeners:
    """Raises OSError if the process has ended."""
    sockets = await socket_diag.listening_sockets(pid)
    return Listeners(
        reachable=lasting((one.port for one in sockets if not one.address.is_loopback), exposed),
        on_loopback=lasting((one.port for one in sockets if one.address.is_loopback), exposed),
    )


async def may_listen(container: RunningContainer | None, published: Sequence[PortConfig]) -> bool:
    """Whether the task has opened one of these ports at any address, or that cannot be seen."""
    if not published:
        return False
    if container is None or not container.has_kernel_sockets:
        return True
    tcp = {port.target_port for port in published if port.protocol == "tcp"}
    udp = {port.target_port for port in published if port.protocol == "udp"}
    try:
        sockets = await read_in_thread(read_sockets, container.pid, tcp, udp)
    except OSError:
        return True
    return sockets.serves_udp or any(socket.port in tcp for socket in sockets.listening)
