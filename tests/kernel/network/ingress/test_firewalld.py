"""Tests networks on a machine with firewalld, which rejects forwarded packets of unknown links."""

import json
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec
import pytest

from common.model.network import IPAM, IPAMConfig, NetworkSpec
from common.protocol.endpoint_table import PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, Node, Service, ask, sh
from worker.network.local.spec import GATEWAY_MODE
from worker.network.model import Attachment, SandboxSpec

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not shutil.which("firewalld"), reason="firewalld is missing"),
]

NAME, PLACE = "org.fedoraproject.FirewallD1", "/org/fedoraproject/FirewallD1"
PUBLIC = """<zone>
<port port="4789" protocol="udp"/>
</zone>"""
BUS = """<busconfig>
<type>session</type>
<listen>unix:path={directory}/bus</listen>
<servicedir>{directory}</servicedir>
<policy context="default">
<allow send_destination="*" eavesdrop="true"/><allow eavesdrop="true"/><allow own="*"/>
</policy>
</busconfig>"""
# D-Bus starts firewalld for the first call. This call waits until firewalld answers.
SERVICE = """[D-BUS Service]
Name={name}
Exec=/usr/sbin/ip netns exec {netns} {program} --nofork --nopid --system-config {directory} --log-file {directory}/log
"""  # noqa: E501


class Firewalld:
    """Runs firewalld on a lab machine, with its own D-Bus."""

    def __init__(self, directory: Path, node: Node) -> None:
        (directory / "zones").mkdir(parents=True)
        (directory / "zones/public.xml").write_text(PUBLIC)
        (directory / "bus.conf").write_text(BUS.format(directory=directory))
        program = shutil.which("firewalld")
        service = SERVICE.format(name=NAME, netns=node.netns, program=program, directory=directory)
        (directory / f"{NAME}.service").write_text(service)
        config = f"--config-file={directory}/bus.conf"
        self._bus = sh("dbus-daemon", config, "--fork", "--print-pid").strip()

    def ask(self, method: str, *arguments: str) -> list[object]:
        """Call a D-Bus method of firewalld. This also starts firewalld if it does not run."""
        interface, _, name = f"{NAME}{method}".rpartition(".")
        words = ("busctl", "--system", "--json=short", "call", NAME, PLACE, interface, name)
        answer = sh(*words, *arguments)
        return list(json.loads(answer)["data"]) if answer.strip() else []

    def end(self) -> None:
        """Stop firewalld, which removes its rules."""
        place = "org.freedesktop.DBus", "/org/freedesktop/DBus", "org.freedesktop.DBus"
        words = ("busctl", "--system", "call", *place, "GetConnectionUnixProcessID", "s", NAME)
        process = sh(*words).split()[1]
        sh("kill", process)
        sh("tail", f"--pid={process}", "-f", "/dev/null")

    def close(self) -> None:
        self.end()
        sh("kill", self._bus)


@pytest.fixture
async def start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Callable[[Node], Firewalld]]:
    directory, begun = tmp_path / "firewalld", []
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={directory}/bus")

    def begin(node: Node) -> Firewalld:
        begun.append(Firewalld(directory, node))
        begun[0].ask(".getDefaultZone")
        return begun[0]

    yield begin
    for one in begun:
        one.close()


async def test_networks_and_published_ports_work_with_firewalld(
    make_lab: MakeLab, start: Callable[[Node], Firewalld]
) -> None:
    """Shoal adapts firewalld again after a reload or restart.

    At the end, firewalld has no settings of Shoal left.
    """
    lab = await make_lab(2)
    lab.broken = True
    await lab.join()
    first, second = lab.nodes
    firewalld = start(first)
    web = Service(lab, "web", "", (PublishedPort(protocol="tcp", published=8080, target=80),))
    await lab.put(NETWORK, web.entry)
    replica = await web.add(first, "10.0.1.10")
    box = await first.networks.open_sandbox(SandboxSpec(id="box"))
    client = f"{lab.prefix}-client"
    await lab.serve(msgspec.structs.replace(box, netns=client), "outside")
    changes: list[Callable[[], object]] = [
        lambda: None,
        lambda: firewalld.ask(".reload"),
        lambda: (firewalld.end(), firewalld.ask(".getDefaultZone")),
    ]
    for change in changes:
        change()
        # firewalld rejects packets until Shoal has adapted
        assert (await ask(client, second.address, 8080)).keys() != {"web.10"}
        assert {item.part for item in await first.networks.repair_drift()} == {"firewall"}
        assert await first.networks.repair_drift() == []
        for node in lab.nodes:
            assert await ask(client, node.address, 8080) == {"web.10": 1}
        assert await ask(box.netns, "10.77.0.100", 80) == {"outside": 1}
        assert first.networks.warnings == ()
    await web.drop(replica)
    await first.networks.close_sandbox("box")
    await first.networks.leave()
    await first.networks.close()
    assert firewalld.ask(".zone.getActiveZones") == [{}]


async def test_the_commands_in_the_warning_open_a_network_in_firewalld(
    make_lab: MakeLab, start: Callable[[Node], Firewalld]
) -> None:
    """When the network is removed, firewalld also forgets the network's link."""
    lab = await make_lab(1)
    lab.broken = True
    (node,) = lab.nodes
    firewalld = start(node)
    open_ = {GATEWAY_MODE: "nat-unprotected"}
    ipam = IPAM(config=(IPAMConfig(subnet="172.23.0.0/24"),))
    await node.networks.create(NetworkSpec(name="open", ipam=ipam, options=open_), "a" * 64)
    attachment = Attachment(network_id="a" * 64, network_name="open")
    box = await node.networks.open_sandbox(SandboxSpec(id="box", attachments=(attachment,)))
    await lab.serve(box, "box")
    client = f"{lab.prefix}-client"
    sh(*f"ip -n {client} route add 172.23.0.0/24 via {node.address}".split())
    address = box.interfaces[0].address.split("/")[0]
    assert (await ask(client, address, 80)).keys() != {"box"}
    (warning,) = node.networks.warnings
    for command in warning.partition("allow it: ")[2].split("; "):
        sh(*command.split())
    await node.networks.repair_drift()
    assert node.networks.warnings == ()
    assert await ask(client, address, 80) == {"box": 1}
    await node.networks.close_sandbox("box")
    await node.networks.remove("open")
    (zones,) = firewalld.ask(".zone.getActiveZones")
    assert zones == {"trusted": {"interfaces": ["shoal0+"]}}
    await node.networks.close()
