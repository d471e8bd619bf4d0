"""Holds the state that the parts of `NetworkController` share."""

import asyncio
import random
from collections.abc import Callable, Iterable
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path
from typing import Any, ParamSpec

from common.clock import Clock
from common.config import DaemonConfig
from worker.network.controller.attached_networks import Membership
from worker.network.controller.dataplane import DataPlane, default_subnet
from worker.network.controller.endpoint_planner import (
    Planner,
)
from worker.network.controller.operations import refused
from worker.network.controller.path_checker import PathChecker
from worker.network.controller.resolvers import Resolvers
from worker.network.dns.resolv_conf import MachineSettings
from worker.network.dns.upstream import Upstream
from worker.network.drift import Counts
from worker.network.endpoint_table import Table
from worker.network.ipam import Ipam, node_subnet
from worker.network.local.config_only import Configs
from worker.network.local.networks import LocalNetworks
from worker.network.local.service import NodeNetworks, Tell
from worker.network.netns import NamespaceHelper
from worker.network.node_pool import NodePool
from worker.network.sandbox.sandbox import (
    Endpoint,
    SandboxRecord,
)
from worker.network.state_files import Journal

P = ParamSpec("P")


class NetworkState:
    """The records, the endpoint table and the data plane of this node. Use it on the event loop."""

    # `NetworkController.open` sets these.
    helper: NamespaceHelper
    machine: DataPlane
    paths: PathChecker
    number: int

    def __init__(
        self,
        *,
        config: DaemonConfig,
        clock: Clock,
        rng: random.Random,
        resolv_conf: Path,
        tell: Tell,
    ) -> None:
        self.config = config
        self.clock = clock
        self.rng = rng
        self.owner = str(config.state_dir)
        self.journal = Journal(config.state_dir / "network")
        self.table = Table()
        self.local = LocalNetworks(self.journal)
        self.configs = Configs(self.journal)
        self.planner = Planner(
            table=self.table, here=self.local, owner=self.owner, near_name=self._near_name
        )
        self.member: Membership | None = None
        self.settings = MachineSettings(resolv_conf, config.dns)
        upstream = Upstream(lambda: self.settings.servers, rng)
        self.node_networks = NodeNetworks(
            owner=self.owner,
            created=clock.now(),
            here=self.local,
            configs=self.configs,
            table=self.table,
            tell=tell,
        )
        self.resolvers = Resolvers(
            table=self.table,
            here=self.local,
            upstream=upstream,
            bridge=self.node_networks.bridge_id,
            rng=rng,
        )
        self.counts = Counts()
        self.moved = asyncio.Event()  # set when the managers must know about a change
        self.damaged = False
        # removed endpoints whose addresses are released by the next repair
        self.leftovers: list[Endpoint] = []

    @property
    def records(self) -> dict[str, SandboxRecord]:
        return self.machine.sandboxes.records

    def own_subnet(self) -> IPv4Network:
        if self.member is not None:
            return node_subnet(self.member.pool, self.member.index)
        return default_subnet(self.config.node_pool, self.number)

    @property
    def nodes(self) -> NodePool:
        """Return the address ranges that nodes use for their containers.

        Other networks must not use them.
        """
        alone = default_subnet(self.config.node_pool, self.number)
        if self.member is None:
            return NodePool((alone,))
        own = self.member.index
        others = {one.index: one.address for one in self.table.peers() if one.index != own}
        return NodePool((self.own_subnet(), alone), self.member.pool, others)

    def collect_used_addresses(self, subnet: IPv4Network, records: Iterable[SandboxRecord]) -> None:
        taken = [
            *self.machine.taken,
            *(
                IPv4Address(record.sandbox.node_address)
                for record in records
                if record.sandbox.node_address
            ),
            *(
                IPv4Interface(endpoint.address).ip
                for endpoint in self.leftovers
                if not endpoint.network_id
            ),
        ]
        self.planner.node = Ipam(subnet, taken)

    def _near_name(self) -> str:
        """Return a new name for the outer end of a veth pair.

        Names are not reused, because the link of a removed sandbox exists for a moment longer.
        """
        return f"sh{self.rng.getrandbits(48):012x}"

    def rows(self) -> list[dict[str, Any]]:
        return self.node_networks.rows(f"shoal{self.number}", self.own_subnet())

    async def write(self, function: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Call `function`, which writes to the disk, in a thread. Raises Unavailable."""
        try:
            await asyncio.to_thread(function, *args, **kwargs)
        except OSError as error:
            raise refused(f"write to {self.config.state_dir}", error) from error
