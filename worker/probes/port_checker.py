"""Checks whether this node's tasks accept connections at the targets of their published ports.

The node connects to the address to which it forwards visitors, so firewalls between nodes and the
mode of a port do not matter. The container's list of sockets tells why a connection fails.
"""

import asyncio
import dataclasses
import errno
from collections.abc import Awaitable, Callable

from common.asyncio_tasks import read_in_thread
from common.probes import half_open
from common.probes.http_probe import RESPONSE_S
from common.protocol.port_checks import (
    CLOSED,
    FAULTS_MAX,
    LISTENERS_MAX,
    PORTS_MAX,
    STALLED,
    UNREACHABLE,
    PortCheck,
    PortFault,
    PortReport,
    TargetPorts,
    TriedPorts,
)
from worker.agent.container_sockets import RunningContainer, Sockets, read_sockets

_AT_ONCE = 4  # tasks
_RANGE_MIN = 5  # so many adjacent ports are a range, whose ports open and close on demand


@dataclasses.dataclass
class _History:
    opened: set[int] = dataclasses.field(default_factory=set)
    faults: dict[int, str] = dataclasses.field(default_factory=dict)  # port -> kind, or ""
    # (port, client) -> when the connection was first seen in the backlog
    waiting: dict[tuple[int, str], float] = dataclasses.field(default_factory=dict)


class PortChecker:
    def __init__(
        self,
        find: Callable[[str], RunningContainer | None],
        connect: Callable[[str, int], Awaitable[None]] = half_open.connect,
    ) -> None:
        """`find` returns the container of a task, if it runs."""
        self._find = find
        self._connect = connect
        self._histories: dict[RunningContainer, _History] = {}

    async def check(self, request: PortCheck) -> PortReport:
        targets = {
            container: (id, ports)
            for ports, ids in request.targets
            for id in ids
            if (container := self._find(id))
        }
        self._histories = {one: self._histories.get(one, _History()) for one in targets}
        waiting = iter(targets)
        faults: list[PortFault] = []
        tried: list[TriedPorts] = []

        async def work() -> None:
            for container in waiting:
                report = await self._check_task(container, *targets[container])
                faults.extend(report.faults)
                tried.extend(report.tried)

        await asyncio.gather(*(work() for _ in range(_AT_ONCE)))
        return PortReport(faults=tuple(faults[:FAULTS_MAX]), tried=tuple(tried[:FAULTS_MAX]))

    async def _check_task(
        self, container: RunningContainer, task_id: str, ports: TargetPorts
    ) -> PortReport:
        history, sockets = self._histories[container], Sockets()
        if container.has_kernel_sockets:
            try:
                sockets = await read_in_thread(read_sockets, container.pid, ports.tcp, ports.udp)
            except OSError:
                return PortReport(faults=())
        bound = {one.port for one in sockets.listening}
        used = bound | history.opened | ports.expected
        chosen = sorted(ports.tcp, key=lambda port: (port not in used, port))[:PORTS_MAX]
        kinds = await asyncio.gather(*(self._try_port(container, one, sockets) for one in chosen))
        before, history.faults = history.faults, dict(zip(chosen, kinds, strict=True))

        now = asyncio.get_running_loop().time()
        clients = ((one.port, one.remote) for one in sockets.unaccepted if one.port in chosen)
        history.waiting = {one: history.waiting.get(one, now) for one in clients}
        for (port, _), since in history.waiting.items():
            if now - since >= RESPONSE_S:
                history.faults[port] = STALLED

        served = {port for port, kind in history.faults.items() if kind != CLOSED}
        history.opened |= {
            port for port in served if not history.faults[port] and not _is_in_range(port, ports)
        }
        is_server = served or sockets.serves_udp or history.opened & ports.tcp
        optional = set(chosen) - served - history.opened if is_server else set()
        unused = optional - bound - ports.expected
        listeners = sorted(sockets.listening, key=lambda one: (one.port not in ports.tcp, one.port))
        addresses = tuple(dict.fromkeys(map(str, listeners)))[:LISTENERS_MAX]
        is_open = {
            port: not kind for port, kind in history.faults.items() if not _is_in_range(port, ports)
        }
        tried = TriedPorts(task_id=task_id, is_open=is_open, listeners=addresses)
        faults = tuple(
            PortFault(
                task_id=task_id,
                port=port,
                kind=kind,
                was_open=port in history.opened,
                is_optional=port in optional,
                listeners=addresses,
            )
            for port, kind in history.faults.items()
            if kind and kind == before.get(port) and port not in unused
        )
        return PortReport(faults=faults, tried=(tried,))

    async def _try_port(self, container: RunningContainer, port: int, sockets: Sockets) -> str:
        """Return the kind of the port's fault, or ""."""
        servers = [
            one
            for one in sockets.listening
            if one.port == port
            and (one.address.is_unspecified or str(one.address) == container.address)
        ]
        if container.has_kernel_sockets and not servers:
            failure = CLOSED  # unless a rule in the container redirects the port
        else:
            failure = STALLED if any(one.queued for one in servers) else UNREACHABLE
        try:
            await self._connect(container.address, port)
        except ConnectionRefusedError:
            return UNREACHABLE if servers else CLOSED
        except OSError as error:
            # Other errors are this daemon's own, such as a firewall for outgoing packets.
            is_silent = isinstance(error, TimeoutError) or error.errno == errno.EHOSTUNREACH
            return failure if is_silent or failure == CLOSED else ""
        return ""


def _is_in_range(port: int, ports: TargetPorts) -> bool:
    starts = range(port - _RANGE_MIN + 1, port + 1)
    return any(ports.tcp.issuperset(range(start, start + _RANGE_MIN)) for start in starts)
