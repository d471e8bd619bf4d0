"""Checks that clients which only wait for data notice that a dead node's task was removed."""

import asyncio

import pytest
from msgspec.structs import replace

from common.protocol.endpoint_table import PublishedPort, Subnet
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, Service, enter, sh, six
from worker.network.loadbalancer import ebpf_balancer

pytestmark = pytest.mark.root

VIP, TASK = "10.0.1.2", "10.0.1.10"
DUAL = replace(
    NETWORK, subnets=(*NETWORK.subnets, Subnet(subnet="fd00:1::/64", gateway="fd00:1::1"))
)


@pytest.mark.parametrize("has_ebpf", [True, False])
async def test_idle_connections_to_a_removed_task_are_reset(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch, tmp_path, has_ebpf: bool
) -> None:
    if not has_ebpf:
        (tmp_path / "mounts").touch()
        monkeypatch.setattr(ebpf_balancer, "_MOUNTS", tmp_path / "mounts")
    lab = await make_lab(2)
    await lab.join()
    port = PublishedPort(protocol="tcp", published=8080, target=80)
    web, app = (
        Service(lab, "web", VIP, [port], ipv6=True),
        Service(lab, "app", "10.0.1.3", ipv6=True),
    )
    await lab.put(DUAL, web.entry, app.entry)
    near, far = lab.nodes
    await web.add(far, TASK)
    await app.add(near, "10.0.1.20")
    inside = app.replicas[0].sandbox.netns
    ways = [
        *((inside, address, "80") for address in (VIP, six(VIP), TASK)),
        (inside, near.address, "8080"),
        (f"{lab.prefix}-client", near.address, "8080"),
        (f"{lab.prefix}-m1", near.address, "8080"),
        (f"{lab.prefix}-m1", "127.0.0.1", "8080"),
    ]
    clients = {}
    for way in ways:
        command = enter(way[0], "idle", *way[1:])
        clients[way] = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.PIPE
        )
        assert b"web.10" in await clients[way].stdout.readline()
    sh("ip", "-n", f"{lab.prefix}-sw", "link", "set", "pm2", "down")
    await web.add(near, "10.0.1.11")
    dial = enter(inside, "dial", TASK, "80")
    clients["dial"] = await asyncio.create_subprocess_exec(*dial, stdout=asyncio.subprocess.PIPE)
    await clients["dial"].stdout.readline()
    # As if it had waited for long: it sends no further SYN that could be refused.
    rule = "chain out { type filter hook output priority raw; tcp dport 80 tcp flags == syn drop; }"
    sh("nsenter", f"--net={inside}", "nft", f"table ip lossy {{ {rule}; }}")
    await lab.remove(web.replicas[0].endpoint, web.replicas[0].backend)
    ends = {way: (await client.communicate())[0] for way, client in clients.items()}
    assert [way for way, end in ends.items() if b"ConnectionResetError" not in end] == []
