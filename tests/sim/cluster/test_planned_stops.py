"""Planned stops spare the last replica, do not wait in vain, and know about silent nodes."""

import asyncio

import pytest

from tests.sim.cluster.steps import placing_on
from tests.sim.cluster.web_service import CREATE, UPDATE, images, state, web_cluster

ON_WORKERS = "--constraint node.role==worker"


@pytest.fixture
async def cluster():
    async with web_cluster() as cluster:
        yield cluster


def names(cluster):
    return [process.name for process in cluster.running("web")]


def machines(cluster):
    return sorted(process.machine.name for process in cluster.running("web"))


async def reboot(machine):
    machine.power_off()
    await machine.start()
    await asyncio.sleep(2)


@pytest.mark.parametrize("fault", ["reboot", "hang"])
async def test_scaling_down_keeps_the_replica_that_serves(cluster, fault):
    await cluster.shoal(f"{CREATE} --replicas 2 {ON_WORKERS} web:slow")
    first, second = cluster.running("web")
    if fault == "reboot":
        await reboot(first.machine)
    else:
        first.machine.freeze_daemon()
        await asyncio.sleep(3)
    await cluster.shoal("service scale --detach web=1")
    await asyncio.sleep(30)
    assert second.is_running


@pytest.mark.parametrize("is_coming", [True, False])
async def test_numbered_replicas_keep_the_lowest_slot_and_wait_only_while_it_comes(
    cluster, is_coming
):
    await cluster.shoal(f"{CREATE} --replicas 2 --env 'ID={{{{.Task.Slot}}}}' web:slow")
    first, second = cluster.running("web")
    if not is_coming:
        cluster.on_start = lambda process: process.exit_after(1, 1)
    first.exit(1)
    await asyncio.sleep(1)
    await cluster.shoal("service scale --detach web=1")
    await asyncio.sleep(4)
    assert second.is_running
    await cluster.until(lambda: not second.is_running, 40)
    if is_coming:
        assert names(cluster) == ["web.1"]
        assert second.ended_s >= cluster.running("web")[0].started_s + 15 + 8


async def test_the_update_of_a_global_service_spares_its_last_replica(cluster):
    await cluster.shoal(f"{CREATE} --mode global {ON_WORKERS} web:slow")
    serving = next(one for one in cluster.running("web") if one.machine.name == "w1")
    await reboot(cluster["w2"])
    await cluster.attempt("service update --image web:crashes web")
    await asyncio.sleep(20)
    assert serving.is_running


async def test_a_batch_leaves_one_serving_replica(cluster):
    rules = "--replicas 3 --replicas-max-per-node 1 --update-parallelism 2"
    await cluster.shoal(f"{CREATE} {rules} web:1")
    cluster["w2"].power_off()
    await asyncio.sleep(20)
    await cluster.attempt("service update --image web:crashes web")
    await asyncio.sleep(20)
    assert (state(cluster), images(cluster).count("web:1")) == ("paused", 1)
    await cluster.attempt("service update --image web:2 web")
    assert images(cluster) == ["web:2"] * 2


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
async def test_a_moved_label_moves_replicas_as_a_drain_does(cluster, order):
    await cluster.shoal("node update --label-add app=1 w1")
    rules = f"--update-order {order} --constraint node.labels.app==1"
    await cluster.shoal(f"{CREATE} --replicas 3 {rules} web:slow")
    old = cluster.running("web")
    await cluster.shoal("node update --label-add app=1 w2")
    await cluster.shoal("node update --label-rm app w1")
    await cluster.until(lambda: machines(cluster) == ["w2"] * 3, 90)
    first_up_s = min(process.started_s for process in cluster.running("web")) + 15
    assert max(process.ended_s for process in old) - 8 >= first_up_s
    assert "no longer meets" in (await cluster.shoal("service ps --no-trunc web")).stdout


async def test_a_drain_stops_global_services_last(cluster):
    await cluster.shoal("service create --name logs --mode global web:1")
    async with placing_on(cluster, "w1"):
        await cluster.shoal(f"{CREATE} web:slow")
    [app] = cluster.running("web")
    shipper = next(one for one in cluster.running("logs") if one.machine.name == "w1")
    await cluster.shoal("node drain --wait w1")
    assert app.ended_s < shipper.ended_s < app.ended_s + 5


async def test_a_drain_does_not_wait_for_a_crash_loop(cluster):
    await cluster.shoal(f"{CREATE} --replicas 2 --update-order stop-first {ON_WORKERS} web:1")
    first, second = cluster.running("web")
    cluster.on_start = lambda process: process.name == first.name and process.exit_after(1, 1)
    first.exit(1)
    await asyncio.sleep(20)
    await cluster.shoal(f"node update --availability drain {second.machine.name}")
    await cluster.until(lambda: not second.is_running, 5)


async def test_a_global_service_that_asks_for_rollbacks_survives_a_mistyped_constraint(cluster):
    await cluster.shoal(f"{CREATE} --mode global --update-failure-action rollback web:1")
    old = cluster.running("web")
    result = await cluster.attempt("service update --constraint-add node.labels.typo==x web")
    await asyncio.sleep(5)
    assert (result.exit_code, cluster.running("web")) == (1, old)
    await cluster.shoal("service update --constraint-add node.role==manager web")
    await cluster.until(lambda: machines(cluster) == ["m1"], 5)


async def test_a_rollback_does_not_wait_for_a_bystander(cluster):
    await cluster.shoal(f"{CREATE} --constraint node.role==manager web:1")
    await cluster.shoal("service update --image web:2 web")
    cluster["w1"].freeze_daemon()
    await asyncio.sleep(3)
    await cluster.shoal("service rollback --detach web")
    await cluster.until(lambda: images(cluster) == ["web:1"], 5)


async def test_a_stop_waits_for_a_bystander_while_another_replica_serves(cluster):
    await cluster.shoal(f"{CREATE} --replicas 2 --constraint node.role==manager web:1")
    cluster["w1"].freeze_daemon()
    await asyncio.sleep(3)
    await cluster.shoal("service scale --detach web=1")
    await asyncio.sleep(8)
    assert len(cluster.running("web")) == 2
    await cluster.until(lambda: len(cluster.running("web")) == 1, 5)


async def test_the_slot_on_a_silent_node_is_updated_last(cluster):
    async with placing_on(cluster, "w1"):
        await cluster.shoal(f"{CREATE} web:1")
    await cluster.shoal("node update --availability pause w1")
    await cluster.shoal("service scale web=3")
    cluster["w1"].freeze_daemon()
    await asyncio.sleep(3)
    await cluster.shoal(f"{UPDATE} --image web:2 web")
    await cluster.until(lambda: images(cluster) == ["web:1", "web:2", "web:2"], 40)
