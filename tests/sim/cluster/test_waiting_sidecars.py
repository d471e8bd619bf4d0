"""A sidecar whose owner does not run says what would help, and starts as soon as it can."""

import asyncio

import pytest

from tests.sim.cluster.steps import deploy, placing_on
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program

SERVICES = {"vpn": {"image": "vpn:1"}, "app": {"image": "app:1", "network_mode": "service:vpn"}}


@pytest.mark.parametrize(
    ("stop", "start"),
    [("stack stop s vpn", "stack start s vpn"), ("service scale s_vpn=0", "service scale s_vpn=1")],
)
async def test_why_names_the_command_that_starts_the_owner(stop, start):
    async with simulated_cluster() as cluster:
        await deploy(cluster, "s", SERVICES)
        await cluster.shoal(stop)
        await asyncio.sleep(130)
        assert not cluster.running()
        assert f"start that: shoal {start}" in (await cluster.attempt("why s_app")).output
        await cluster.shoal(start)
        await cluster.until(lambda: cluster.running("s_app"), 10)


async def test_it_joins_an_owner_that_has_moved_to_it_and_is_still_starting():
    """The old task of the owner stays until the new one is healthy, so nothing makes room."""
    vpn = SERVICES["vpn"] | {
        "healthcheck": {"test": ["CMD", "check"], "interval": "1s", "start_period": "90s"},
        "deploy": {"update_config": {"order": "start-first"}},
    }
    app = SERVICES["app"] | {"deploy": {"placement": {"constraints": ["node.hostname==w1"]}}}
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("vpn:1", Program(boot_s=60))
        async with placing_on(cluster, "m1"):
            await deploy(cluster, "s", {"vpn": vpn})
        await deploy(cluster, "--detach s", {"vpn": vpn, "app": app})
        await cluster.until(lambda: len(cluster.running("s_vpn")) == 2)
        await asyncio.sleep(3)
        owner = only_process(cluster, "s_app").network_owner
        assert (owner.machine.name, owner.is_up) == ("w1", False)
