"""Creates networks and sandboxes with servers, and checks who reaches them."""

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from common.model.network import IPAM, IPAMConfig, NetworkSpec
from common.protocol.endpoint_table import Subnet
from tests.kernel.network.rig import NETWORK, Lab, run
from worker.network.controller.controller import NetworkController
from worker.network.model import Attachment, HostPort, Sandbox, SandboxSpec

DUAL = replace(
    NETWORK, subnets=(*NETWORK.subnets, Subnet(subnet="fd00:1::/64", gateway="fd00:1::1"))
)


def attachment_to(networks: NetworkController, name: str, **more: Any) -> Attachment:
    row = networks.inspect(name)
    return Attachment(network_id=row["Id"], network_name=name, **more)


async def box(
    lab: Lab, name: str, *networks: str | Attachment, ports: tuple[HostPort, ...] = ()
) -> Sandbox:
    """Create a sandbox with a server that answers with its own name."""
    here = lab.nodes[0].networks
    items = tuple(attachment_to(here, one) if isinstance(one, str) else one for one in networks)
    spec = SandboxSpec(id=f"box-{name}", name=name, attachments=items, host_ports=ports)
    made = await here.open_sandbox(spec)
    await lab.serve(made, name)
    return made


def address_on(sandbox: Sandbox, network: str) -> str:
    found = {one.network_name: one.address.split("/")[0] for one in sandbox.interfaces}
    return found[network]


async def reaches(netns: str, wanted: Iterable[str], *others: str) -> None:
    """Check that a client in this namespace reaches all of `wanted`, and none of `others`."""
    expected = sorted(wanted)
    assert await run(netns, "probe", str(len(expected)), *expected, *others) == expected


async def create_network(lab: Lab, name: str, subnet: str, **more: Any) -> None:
    ipam = IPAM(config=(IPAMConfig(subnet=subnet),))
    spec = NetworkSpec(name=name, ipam=ipam, **more)
    await lab.nodes[0].networks.create(spec, f"{name}{'0' * 64}"[:64])
