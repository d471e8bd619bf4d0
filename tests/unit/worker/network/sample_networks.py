"""The networks of a node, with the overlays and the endpoint table of its cluster."""

import random
from pathlib import Path

from common.clock import SystemClock
from common.config import DaemonConfig
from common.protocol.endpoint_table import (
    NetworkChange,
    OverlayNetwork,
    Peer,
    PublishedPort,
    ServiceEntry,
    Subnet,
)
from worker.network.controller.controller import NetworkController

ADDRESS, NETWORK, OTHER = "192.0.2.1", "a" * 64, "b" * 64
OVERLAYS = [
    OverlayNetwork(
        id=name,
        name=name,
        vni=4096 + number,
        subnets=(Subnet(subnet=f"10.0.{number}.0/24", gateway=f"10.0.{number}.1"),),
        encrypted=name == "secret",
    )
    for number, name in enumerate(("open", "secret"))
]
PEER = Peer(node_id="other", index=7, address="192.0.2.7", tunnel_key="A" * 43 + "=")
WEB = ServiceEntry(
    service_id="s",
    name="web",
    vips={"open": "10.0.0.2"},
    ports=(PublishedPort(protocol="tcp", published=80, target=80),),
)
TABLE = NetworkChange(complete=True, puts=(PEER, *OVERLAYS, WEB))
NETWORKS = [
    OverlayNetwork(
        id=name,
        name=name,
        vni=4096 + number,
        subnets=(Subnet(subnet=f"10.0.{number}.0/24", gateway=f"10.0.{number}.1"),),
        encrypted=name == "secret",
    )
    for number, name in enumerate(("open", "secret"))
]


def networks(directory: Path, machine: int) -> NetworkController:
    config = DaemonConfig(state_dir=directory / "state", run_dir=directory / "run")
    return NetworkController(
        config, SystemClock(), random.Random(0), resolv_conf=Path("/dev/null"), machine=machine
    )


async def join(daemon: NetworkController) -> None:
    await daemon.open_tunnel()
    await daemon.join("node", 1, "10.192.0.0/10", ADDRESS, 0)
    await daemon.apply(TABLE)
