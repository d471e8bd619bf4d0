"""A drain or a scaling down that spares the last serving replica says what it waits for."""

import asyncio
import json

import pytest

from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.registry import Program

CHECK = {"Test": ["CMD", "check"], "Interval": 10**9, "StartPeriod": 60 * 10**9}
CREATE = "service create --name web --replicas 2 --update-order stop-first"
SCALE = "service scale --detach web=1", "service scale web=1"


async def run_and_ask_why(cluster, detached, waiting):
    """Return the output of the command that waits, and that of `why` before it."""
    await cluster.shoal(detached)
    await asyncio.sleep(2)
    why = await cluster.attempt("why web")
    result = await cluster.shoal(waiting)
    assert "goes on by itself" not in (await cluster.attempt("why web")).stdout
    return result.output, why.stdout


async def test_a_drain_names_the_replica_that_it_waits_for():
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:1", Program(boot_s=15), Healthcheck=CHECK)
        await cluster.shoal(f"{CREATE} web:1")
        await cluster.add_machine("w1")
        await cluster.join("w1")
        output, why = await run_and_ask_why(cluster, "node drain m1", "node drain --wait m1")
        assert "web waits until replica 1 runs" in output
        assert "replica 2 stays on m1" in why
        assert "the drain waits until replica 1 runs" in why


async def test_a_scaling_waits_for_the_replica_that_stays_and_names_it():
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:1", Program(boot_s=15), Healthcheck=CHECK)
        await cluster.shoal(f"{CREATE} --env", "ID={{.Task.Slot}}", "web:1")
        first = next(one for one in cluster.running("web") if one.env["ID"] == "1")
        first.exit_after(0, 1)
        await asyncio.sleep(3)
        for text in await run_and_ask_why(cluster, *SCALE):
            assert "scaling down waits until replica 1 runs" in text
        await asyncio.sleep(5)
        assert [one.env["ID"] for one in cluster.running("web")] == ["1"]


async def test_a_scaling_names_the_silent_node_that_it_waits_for():
    async with simulated_cluster(workers=2) as cluster:
        options = "--constraint node.role==worker --env"
        await cluster.shoal(f"{CREATE} {options}", "ID={{.Task.Slot}}", "web:1")
        first = next(one for one in cluster.running("web") if one.env["ID"] == "1")
        first.machine.freeze_daemon()
        await asyncio.sleep(4)
        for text in await run_and_ask_why(cluster, *SCALE):
            assert f"scaling down waits until node {first.machine.name} answers" in text


def slots(cluster):
    return [one.env["ID"] for one in cluster.running("web")]


async def lose_first_replica(cluster, options):
    constraint = "--constraint node.role==worker"
    await cluster.shoal(f"{CREATE} {constraint} {options} --env", "ID={{.Task.Slot}}", "web:1")
    machine = next(one.machine for one in cluster.running("web") if one.env["ID"] == "1")
    machine.power_off()
    return machine


@pytest.mark.parametrize(("workers", "limit"), [(3, ""), (2, ""), (2, "--replicas-max-per-node 1")])
@pytest.mark.parametrize("end", ["drain", "return", "grace"])
async def test_a_scaling_outlasts_its_command_during_a_long_loss_grace(workers, limit, end):
    async with simulated_cluster(workers=workers) as cluster:
        lost = await lose_first_replica(cluster, f"--loss-grace 2m {limit}")
        await asyncio.sleep(15)
        async with asyncio.timeout(60):
            result = await cluster.shoal("service scale web=1")
        await asyncio.sleep(5)
        assert slots(cluster) == ["2"]
        assert f"scaling down waits for replica 1, whose node {lost.name} is down" in result.output
        if end == "drain":
            await cluster.shoal(f"node drain {lost.name}")
        elif end == "return":
            await lost.start()
        await cluster.until(lambda: slots(cluster) == ["1"], 120 if end == "grace" else 30)


@pytest.mark.parametrize("command", ["service update -d --image web:2 web", "node drain {}"])
async def test_another_operation_spares_the_surplus_replica_too(command):
    async with simulated_cluster(workers=3 if "drain" in command else 2) as cluster:
        order = "--update-order start-first" if "drain" in command else ""
        lost = await lose_first_replica(cluster, f"--loss-grace 1h {order}")
        await asyncio.sleep(15)
        await cluster.shoal("service scale web=1")
        (surplus,) = cluster.running("web")
        await cluster.shoal(command.format(surplus.machine.name))
        await asyncio.sleep(20)
        assert cluster.running("web") == [surplus]
        assert f"shoal node drain {lost.name}" in (await cluster.attempt("why web")).stdout
        await cluster.shoal(f"node drain {lost.name}")
        await cluster.until(lambda: slots(cluster) == ["1"], 30)


@pytest.mark.parametrize(("grace", "after_s"), [("", 4), ("", 20), ("--loss-grace 1m", 15)])
async def test_a_scaling_keeps_the_lowest_slots_volume_and_says_that_it_is_away(grace, after_s):
    async with simulated_cluster(workers=2) as cluster:
        mount = "--mount src=data{{.Task.Slot}},dst=/data"
        lost = await lose_first_replica(cluster, f"{mount} {grace}")
        await asyncio.sleep(after_s)
        result = await cluster.attempt("service scale web=1")
        assert (result.exit_code, slots(cluster)) == (1, [])
        assert lost.name in result.stderr
        await lost.start()
        await cluster.until(lambda: slots(cluster) == ["1"], 30)


@pytest.mark.parametrize("after_s", [4, 20])
async def test_a_deployment_does_not_count_the_replica_that_it_removes(after_s):
    def write(replicas):
        deploy = {"replicas": replicas, "placement": {"constraints": ["node.role==worker"]}}
        web = {"image": "web:1", "environment": ["ID={{.Task.Slot}}"], "volumes": ["data:/data"]}
        volumes = {"data": {"name": "data{{.Task.Slot}}"}}
        file = {"services": {"web": web | {"deploy": deploy}}, "volumes": volumes}
        cluster.write({"compose.yaml": json.dumps(file)})

    async with simulated_cluster(workers=2) as cluster:
        write(2)
        await cluster.shoal("stack deploy s")
        next(one for one in cluster.running("s_web") if one.env["ID"] == "1").machine.power_off()
        await asyncio.sleep(after_s)
        write(1)
        result = await cluster.attempt("stack deploy s")
        assert result.exit_code == 1
        assert "is down and has its volume data1" in result.stderr


@pytest.mark.parametrize(("options", "left"), [("--loss-grace 1h", "2"), ("--label a=b", "1")])
async def test_the_scale_command_ends_if_a_replica_was_lost_while_it_started(options, left):
    async with simulated_cluster(workers=2) as cluster:
        cluster.registry.push("web:1", Program(boot_s=15), Healthcheck=CHECK)
        options += " --constraint node.role==worker --env"
        await cluster.shoal(f"{CREATE} {options}", "ID={{.Task.Slot}}", "web:1")
        next(one for one in cluster.running("web") if one.env["ID"] == "1").exit_after(0, 1)
        await asyncio.sleep(8)
        next(one for one in cluster.running("web") if one.env["ID"] == "1").machine.power_off()
        await asyncio.sleep(5 if left == "1" else 15)
        async with asyncio.timeout(90):
            await cluster.shoal("service scale web=1")
        await asyncio.sleep(5)
        assert slots(cluster) == [left]


async def test_a_slot_that_was_scaled_away_during_a_stop_does_not_replace_a_drained_one():
    async with simulated_cluster(workers=3) as cluster:
        options = "--label com.docker.stack.namespace=s --constraint node.role==worker --env"
        await cluster.shoal(f"{CREATE} {options}", "ID={{.Task.Slot}}", "web:1")
        for command in ("stack stop s", "service scale web=1", "stack start s"):
            await cluster.shoal(command)
        await cluster.shoal(f"node drain --wait {cluster.running('web')[0].machine.name}")
        await asyncio.sleep(10)
        assert slots(cluster) == ["1"]
