"""Takes the place of a node's network controller. It keeps the real endpoint table."""

import asyncio
import itertools
from ipaddress import IPv4Network
from typing import Any

from common.protocol.endpoint_table import NetworkChange
from common.protocol.overlay_probes import PathCheck, PathReport
from tests.support.cluster.daemon_process import current_machine
from worker.network.controller.controller import NetworkController
from worker.network.endpoint_table import EndpointTable
from worker.network.host_subnets import HostSubnets
from worker.network.local import api_json
from worker.network.model import Interface, Sandbox, SandboxSpec

_MTU = 1500


class KernelNetworks:
    """What the kernel keeps while a daemon restarts."""

    def __init__(self) -> None:
        self.table = EndpointTable()
        self.sandboxes: dict[str, Sandbox] = {}
        self.node_index: int | None = None
        self.host_numbers = itertools.cycle(range(2, 1022))


class SimulatedNetworks(NetworkController):
    warnings: tuple[str, ...] = ()
    tunnel_key = ""
    dns_servers = ()
    host_networks = HostSubnets()

    async def open(self) -> None:
        self._host = current_machine()
        self._kernel = self._host.networks
        self._table.apply(NetworkChange(complete=True, puts=tuple(self._kernel.table.items())))
        self._kernel.table = self._table

    async def open_tunnel(self) -> None:
        """Do nothing: these machines have no WireGuard."""

    async def join(self, node_id: str, node_index: int, *_: object, **__: object) -> None:
        self._kernel.node_index = node_index

    async def leave(self) -> None:
        self._kernel.node_index = None
        self._table.apply(NetworkChange(complete=True))

    @property
    def in_cluster(self) -> bool:
        return self._kernel.node_index is not None

    async def apply(self, change: NetworkChange) -> None:
        self._table.apply(change)

    async def moved(self, timeout_s: float) -> None:
        await asyncio.sleep(timeout_s)

    async def check_paths(self, check: PathCheck) -> PathReport:
        network = self._host.cluster.network
        # Probes go to an index, so a machine that has joined again ignores those for its old node.
        answering = {
            machine.networks.node_index
            for machine in self._host.cluster.machines
            if network.reaches(self._host.address, machine.address)
            if machine.overlay_segment == self._host.overlay_segment
        }
        lost = {index: 0 for index in check.peers if index not in answering}
        closed = {
            machine.networks.node_index
            for machine in self._host.cluster.machines
            if machine.is_tunnel_closed or self._host.is_tunnel_closed
        }
        now = self._clock.now().timestamp()
        return PathReport(
            number=check.number,
            began=now,
            ended=now,
            mtu=_MTU,
            probes=True,
            lost=lost,
            closed_tunnels=tuple(at for at in check.peers if at in closed & answering),
        )

    async def open_sandbox(self, spec: SandboxSpec, early: object = None) -> Sandbox:
        interfaces = tuple(
            Interface(
                name=f"eth{number}",
                network_id=attachment.network_id,
                network_name=attachment.network_name,
                address=attachment.address,
            )
            for number, attachment in enumerate(spec.attachments)
        )
        sandbox = Sandbox(
            id=spec.id,
            netns="",
            interfaces=interfaces,
            attachments=spec.attachments,
            node_address=str(self._subnet[next(self._kernel.host_numbers)]),
            host_ports=spec.host_ports,
        )
        return self._kernel.sandboxes.setdefault(spec.id, sandbox)

    async def dry_run_sandbox(self, spec: SandboxSpec) -> None:
        """Find nothing: no other program uses ports of these machines."""

    async def mark_sandbox_shared(self, sandbox_id: str) -> None:
        """Do nothing: `Process.network_owner` says whose namespace a process is in."""

    async def close_sandbox(self, sandbox_id: str) -> None:
        self._kernel.sandboxes.pop(sandbox_id, None)

    def sandboxes(self) -> dict[str, Sandbox]:
        return dict(self._kernel.sandboxes)

    def list(self) -> list[dict[str, Any]]:
        return self._node_networks.list_json("shoal0", self._subnet)

    def inspect(self, ref: str) -> dict[str, Any]:
        return api_json.find_network(self.list(), ref)

    def _records(self) -> dict[str, Any]:
        return {}

    @property
    def _subnet(self) -> IPv4Network:
        return IPv4Network(f"10.192.{4 * (self._kernel.node_index or 0)}.0/22")
