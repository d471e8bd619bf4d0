"""Tests the effect of systemd-networkd, which removes unknown routes and rules when it starts."""

import asyncio
import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from common.protocol.endpoint_table import PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import DEADLINE_S, NETWORK, Node, Service, ask, sh

pytestmark = pytest.mark.root

PROGRAM = Path("/lib/systemd/systemd-networkd")
# systemd-networkd only configures links that udev has processed. Files in /run pretend this.
# It also keeps its state in /run, so it gets a /run of its own.
SCRIPT = """
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/systemd/netif /run/systemd/network /run/udev/data
chown systemd-network: /run/systemd/netif
printf '[Match]\\nName=eth0\\n[Network]\\nAddress={address}/24\\n' \
    >/run/systemd/network/10-eth0.network
touch /run/udev/control
for number in $(seq 1 60); do echo I:1000000 >/run/udev/data/n$number; done
mount -o remount,rw /sys
exec {program}
"""


@asynccontextmanager
async def networkd(node: Node) -> AsyncIterator[asyncio.StreamReader]:
    """Run systemd-networkd on `node`, and return its output."""
    script = SCRIPT.format(address=node.address, program=PROGRAM)
    process = await asyncio.create_subprocess_exec(
        *shlex.split(f"ip netns exec {node.netns} env SYSTEMD_LOG_LEVEL=debug sh -c"),
        script,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        limit=1 << 20,
    )
    assert process.stdout is not None
    yield process.stdout
    process.kill()
    await process.communicate()


@pytest.mark.skipif(not PROGRAM.exists(), reason="systemd-networkd is missing")
async def test_published_ports_answer_after_systemd_networkd_has_started(make_lab: MakeLab) -> None:
    lab = await make_lab(2)
    await lab.join()
    web = Service(lab, "web", "", (PublishedPort(protocol="tcp", published=8080, target=80),))
    await lab.put(NETWORK, web.entry)
    task, entry = lab.nodes
    await web.add(task, "10.0.1.10")
    sh(*f"ip -n {task.netns} rule add pref 77 fwmark 7 lookup 77".split())
    async with networkd(task) as output, asyncio.timeout(DEADLINE_S):
        async for line in output:
            if line.startswith(b"Forgetting foreign routing policy rule") and b" 77," in line:
                break
        assert await ask(f"{lab.prefix}-client", entry.address, 8080) == {"web.10": 1}
    assert await task.networks.repair_drift() == []
