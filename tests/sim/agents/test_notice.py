"""Tests, in virtual time, which stops wait for proxies that keep a list of tasks."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from common.model import extension_labels, proxy_network
from common.model.mounts import Mount
from common.model.service import Service
from common.model.task import TaskState
from manager.dispatcher.assignments.proxy_detection import possible_proxies
from manager.dispatcher.assignments.stop_barrier import NOTICE_S, POLL_S
from tests.support import build
from tests.support.simulation.agents_world import AgentsWorld

WEB, DB = (build.service(name, networks=["net-1"]) for name in ("web", "db"))
FOR_TRAEFIK = build.service("web", networks=["net-1"], labels={"traefik.enable": "true"})


@pytest.fixture
def world(tmp_path: Path) -> AgentsWorld:
    return AgentsWorld(tmp_path, seed=1, nodes=3)


async def two_tasks(world: AgentsWorld, web: Service = WEB, other: Service = DB) -> str:
    """Run `web` on the first machine and `other` on the second. Return one task of `web`."""
    await world.store.update(lambda tx: [tx.put(one) for one in (web, other)])
    first, second, _ = world.machines
    ids = [await world.create(first, web.id) for _ in range(2)]
    await world.create(second, other.id)
    await world.until(lambda: all(map(second.networks.active, ids)))
    return ids[0]


async def seconds_to_stop(world: AgentsWorld, task: str) -> float:
    began = asyncio.get_running_loop().time()
    await world.want(task, TaskState.SHUTDOWN)
    await world.until_state(task, TaskState.SHUTDOWN)
    return asyncio.get_running_loop().time() - began


@pytest.mark.parametrize("new_leader", [False, True])
@pytest.mark.parametrize(
    ("machine", "asked_for", "waits"),
    [
        pytest.param(1, (), False, id="nobody has asked"),
        pytest.param(1, (DB.id,), False, id="for another service"),
        pytest.param(1, (WEB.id,), True, id="for this service"),
        pytest.param(1, None, True, id="the node cannot say"),
        pytest.param(1, ("x" * 1000,), True, id="the node says nonsense"),
        pytest.param(2, None, False, id="that node is not on the network"),
    ],
)
async def test_a_stop_waits_if_dns_may_have_listed_the_task(
    world: AgentsWorld, machine: int, asked_for: Any, *, waits: bool, new_leader: bool
) -> None:
    async with world.running():
        task = await two_tasks(world)
        await asyncio.sleep(5)
        # The query comes after the node's last message.
        world.machines[machine].networks.asked_for = asked_for
        if new_leader:
            await world.end_term()
            world.lead()
        assert (await seconds_to_stop(world, task) >= NOTICE_S) is waits


def mounting(source: str) -> Service:
    template = DB.spec.task_template
    assert template.container_spec is not None
    mounts = (Mount(type="bind", source=source, target="/x"),)
    template = replace(template, container_spec=replace(template.container_spec, mounts=mounts))
    return replace(DB, spec=replace(DB.spec, task_template=template))


@pytest.mark.parametrize(
    ("web", "other", "waits"),
    [
        (build.service("web", networks=["net-1"], mode="dnsrr"), DB, True),
        (WEB, build.service("db", networks=["net-1"], mode="dnsrr"), False),
        (WEB, replace(DB, spec=replace(DB.spec, labels={extension_labels.API: "discover"})), True),
        (WEB, mounting("/var/run/docker.sock"), True),
        (WEB, mounting("/run/shoal/"), True),
        (WEB, mounting("/srv/data"), False),
    ],
)
async def test_a_stop_waits_if_the_specs_allow_a_list(
    world: AgentsWorld, web: Service, other: Service, *, waits: bool
) -> None:
    async with world.running():
        task = await two_tasks(world, web, other)
        assert (await seconds_to_stop(world, task) >= NOTICE_S) is waits


async def test_a_new_leader_waits_for_the_instances_of_traefik_that_it_does_not_know(
    world: AgentsWorld,
) -> None:
    async with world.running():
        task = await two_tasks(world, FOR_TRAEFIK)
        await world.end_term()
        world.lead()
        assert POLL_S < await seconds_to_stop(world, task) < POLL_S + 2 * NOTICE_S


def test_the_network_of_routes_has_no_proxy_that_needs_time() -> None:
    """Not even on a node that cannot say what was asked: that network has no names."""
    found = possible_proxies(WEB, {proxy_network.NETWORK_ID: [DB], "app": [DB]}, (), is_served=True)
    assert (found.networks, found.are_assumed) == ({"app"}, False)


def test_a_container_that_is_no_task_may_be_a_proxy() -> None:
    assert possible_proxies(WEB, {"app": []}, {"app"}, is_served=True).are_assumed
    assert not possible_proxies(WEB, {"app": []}, {"other"}, is_served=True).networks
