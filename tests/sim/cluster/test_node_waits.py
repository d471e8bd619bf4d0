"""What the user of an update sees while it waits for a node, and how to go on."""

import asyncio
import json

import pytest

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.specs import update_order
from tests.sim.cluster.steps import placing_on
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.registry import Program
from tests.support.waiting import until

CREATE = "service create --name web --update-order stop-first"
CREATE_WITH_GRACE = (
    "service create --name web --loss-grace 1h"
    " --health-cmd true --health-interval 1s --health-start-period 20s"
)
BROKEN = Program(boot_s=4, exits_after_s=3, exit_code=1)


def images(cluster):
    return [process.image for process in cluster.running("web")]


def shared_mount(cluster):
    return f"--label shoal.volumes=anywhere --mount type=bind,src={cluster.shared},dst=/data"


async def create_on(cluster, name, options=""):
    others = [machine.name for machine in cluster.machines if machine.name != name]
    for other in others:
        await cluster.shoal(f"node update --availability pause {other}")
    await cluster.shoal(f"{CREATE} {options} web:1")
    for other in others:
        await cluster.shoal(f"node activate {other}")


async def lose_node_of_new_task(cluster, state, is_announced, machine=None):
    """Take down `machine`, or any machine, as soon as a task of web:2 has `state` there."""
    candidates = {one.node_id: one for one in ([machine] if machine else cluster.machines)}

    def find():
        tasks = (task for task in cluster.view().all(Task) if task.status.state >= state)
        new = (task for task in tasks if task.spec.container_spec.image.startswith("web:2"))
        return next((candidates[task.node_id] for task in new if task.node_id in candidates), None)

    await until(find, deadline_s=60, period_s=0.002)
    lost = find()
    if is_announced:
        await lost.shut_down()
    else:
        lost.power_off()
    return lost


async def test_the_command_names_the_silent_node_and_succeeds_after_it():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(f"{CREATE} --publish 8080:80 web:1")
        cluster["w1"].freeze_daemon()
        await asyncio.sleep(3)
        result = await cluster.shoal("service update --image web:2 web")
        assert "waits until node w1 answers" in result.output
        assert images(cluster) == ["web:2"]


async def test_a_silent_node_that_has_no_part_in_a_service_does_not_hold_it_up():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(f"{CREATE} --constraint node.role==manager web:1")
        cluster["w1"].freeze_daemon()
        await asyncio.sleep(3)
        await cluster.shoal("service update --detach --image web:2 web")
        await cluster.until(lambda: images(cluster) == ["web:2"], 3)


@pytest.mark.parametrize("way_out", ["node drain w1", "node rm --force w1"])
async def test_a_loss_grace_holds_up_only_its_replica_until_it_is_overruled(way_out):
    async with simulated_cluster(workers=2) as cluster:
        await cluster.shoal(f"{CREATE} --replicas 3 --loss-grace 1h web:1")
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        result = await cluster.shoal("service update --image web:2 web")
        assert images(cluster) == ["web:2"] * 2
        assert "shoal node drain w1" in result.output
        await cluster.shoal(way_out)
        await cluster.until(lambda: images(cluster) == ["web:2"] * 3, 3)


@pytest.mark.long_matrix
@pytest.mark.parametrize("mode", ["--replicas 6", "--mode global"])
@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize("is_announced", [True, False])
@pytest.mark.parametrize("state", [TaskState.ASSIGNED, TaskState.READY, TaskState.STARTING])
async def test_an_update_goes_on_past_a_new_task_that_a_loss_grace_keeps_on_a_down_node(
    state, is_announced, order, mode
):
    async with simulated_cluster(workers=2) as cluster:
        cluster.registry.push("web:1", Program(stop_s=2))
        cluster.registry.push("web:2", Program(boot_s=2))
        await cluster.shoal(f"{CREATE_WITH_GRACE} {mode} --update-order {order} web:1")
        replicas, lost = len(cluster.running("web")), cluster["w1"]
        async with asyncio.TaskGroup() as group:
            update = group.create_task(cluster.shoal("service update --image web:2 web"))
            await lose_node_of_new_task(cluster, state, is_announced, lost)
            await cluster.until(update.done, 90)
        assert set(images(cluster)) == {"web:2"}
        assert len(images(cluster)) >= replicas * 2 // 3
        await lost.start()
        await cluster.until(lambda: images(cluster) == ["web:2"] * replicas, 60)


@pytest.mark.parametrize("mode", ["--replicas 2 --replicas-max-per-node 1", "--mode global"])
async def test_the_last_replica_serves_while_an_untried_task_waits_for_its_node(mode):
    async with simulated_cluster(workers=2) as cluster:
        cluster.registry.push("web:2", BROKEN)
        options = f"{mode} --update-order stop-first --constraint node.role==worker"
        await cluster.shoal(f"{CREATE_WITH_GRACE} {options} web:1")
        await cluster.shoal("service update --detach --image web:2 web")
        await lose_node_of_new_task(cluster, TaskState.STARTING, is_announced=True)
        await asyncio.sleep(45)
        assert images(cluster) == ["web:1"]


@pytest.mark.parametrize(
    ("order", "state", "is_announced"),
    [("stop-first", TaskState.ASSIGNED, True), ("start-first", TaskState.STARTING, False)],
)
async def test_a_broken_release_is_rolled_back_when_its_only_node_returns(
    order, state, is_announced
):
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("web:2", BROKEN)
        rules = f"--update-order {order} --update-failure-action rollback"
        await cluster.shoal(f"{CREATE_WITH_GRACE} {rules} --constraint node.hostname==w1 web:1")
        await cluster.shoal("service update --detach --image web:2 web")
        lost = await lose_node_of_new_task(cluster, state, is_announced)
        await asyncio.sleep(45)
        await lost.start()
        await asyncio.sleep(30)
        assert images(cluster) == ["web:1"]
        [service] = cluster.view().all(Service)
        assert service.update_status.state == "rollback_completed"


async def test_a_successor_that_gets_its_node_late_still_has_to_open_its_port():
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:2", Program(boot_s=12))
        await cluster.shoal("service create --name web --update-order start-first -p 80:80 web:1")
        await asyncio.sleep(5)
        [old] = cluster.running()
        await cluster.shoal(
            "service update -d --image web:2 --constraint-add node.labels.web==1 web"
        )
        await asyncio.sleep(1)
        await cluster.shoal("node update --label-add web=1 m1")
        await cluster.until(lambda: images(cluster) == ["web:2"], 30)
        assert old.ended_s >= cluster.running()[0].started_s + 12


async def test_a_release_that_crashes_is_replaced_while_a_node_is_down():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(f"{CREATE} --replicas 2 --loss-grace 1h web:1")
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        cluster.running()[0].exit(1)
        await cluster.shoal("service update --detach --image web:2 web")
        await cluster.until(lambda: images(cluster) == ["web:2"], 5)


async def test_a_successor_starts_when_the_task_of_a_leaving_node_has_ended():
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("web:1", Program(stop_s=8))
        await create_on(cluster, "w1", shared_mount(cluster))
        [old] = cluster.running()
        node_id = old.machine.node_id
        await cluster.shoal("swarm leave", on=old.machine.name)
        await cluster.until(cluster.running, 1)
        assert cluster.running()[0].started_s > old.ended_s
        assert cluster.view().get(Node, node_id).status.reason is Reason.NODE_LEFT


async def test_a_successor_does_not_wait_for_a_manager_that_takes_the_quorum_with_it():
    async with simulated_cluster(managers=2) as cluster:
        await create_on(cluster, "m2", shared_mount(cluster))
        await cluster["m2"].shut_down()
        await cluster.until(cluster.running, 5)


async def test_a_service_without_a_mount_does_not_wait_for_a_slow_shutdown():
    async with simulated_cluster(workers=1) as cluster:
        await create_on(cluster, "w1")
        cluster.registry.push("db:1", Program(stop_s=9))
        await cluster.shoal("service create --constraint node.role==worker db:1")
        [old] = cluster.running("web")
        await cluster["w1"].shut_down()
        assert cluster.running("web")[0].started_s < old.ended_s + 1


async def test_the_last_replica_is_rolled_back_while_a_node_is_down():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(f"{CREATE} --replicas 2 --loss-grace 1h web:1")
        await cluster.shoal("service update --image web:2 web")
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        await cluster.shoal("service rollback --detach web")
        await cluster.until(lambda: images(cluster) == ["web:1"], 5)


@pytest.mark.long_matrix
@pytest.mark.parametrize("ends_by", ["crash", "update"])
@pytest.mark.parametrize("lost_task", ["never started", "drained", "replaced"])
async def test_a_slot_that_runs_elsewhere_does_not_wait_for_its_lost_task(lost_task, ends_by):
    async with simulated_cluster(workers=1) as cluster:
        grace = "" if lost_task == "replaced" else "--loss-grace 1h"
        await create_on(cluster, "m1" if lost_task == "never started" else "w1", grace)
        cluster["w1"].power_off()
        lines = {
            "never started": [
                "service update --detach --constraint-add node.role==worker web",
                "service rollback --detach web",
            ],
            "drained": ["node drain w1", "node activate w1"],
            "replaced": ["node ls", "service update --detach --loss-grace 1h web"],
        }
        for line in lines[lost_task]:
            await cluster.shoal(line)
            await asyncio.sleep(20)
        [process] = cluster.running()
        if ends_by == "crash":
            process.exit(1)
        else:
            await cluster.shoal("service update --detach --force web")
        await cluster.until(lambda: cluster.running() not in ([], [process]), 10)


async def test_a_drain_does_not_wait_for_a_silent_node_that_could_not_take_the_task():
    async with simulated_cluster(workers=2) as cluster:
        await create_on(cluster, "w1", "--constraint node.hostname!=w2")
        cluster["w2"].freeze_daemon()
        await asyncio.sleep(3)
        await cluster.shoal("node drain --wait --timeout 5s w1")


async def test_other_replicas_are_updated_when_a_node_dies_during_a_stop():
    async with simulated_cluster(workers=2) as cluster:
        cluster.registry.push("web:1", Program(stop_s=8))
        await create_on(cluster, "w1", "--loss-grace 1h")
        await cluster.shoal("service scale web=3")
        await cluster.shoal("node update --availability pause w1")
        await cluster.shoal("service update --detach --image web:2 web")
        await asyncio.sleep(3)
        cluster["w1"].power_off()
        await cluster.until(lambda: images(cluster) == ["web:2"] * 2, 40)
        await cluster.shoal("service update --image web:3 web")
        assert "a node that is down: w1" in (await cluster.shoal("why web")).output
        await cluster.shoal("node drain w1")
        await cluster.until(lambda: len(images(cluster)) == 3, 3)
        assert images(cluster) == ["web:3"] * 3


async def test_a_large_update_goes_on_beside_a_lost_node_whose_replicas_follow_later():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(
            f"{CREATE} --replicas 50 --update-parallelism 10 --loss-grace 30s web:1"
        )
        cluster["w1"].power_off()
        await asyncio.sleep(5)
        await cluster.shoal("service update --detach --image web:2 web")
        await cluster.until(lambda: images(cluster) == ["web:2"] * 25, 20)
        await cluster.until(lambda: images(cluster) == ["web:2"] * 50, 35)


async def test_a_large_update_names_a_node_that_dies_during_a_stop():
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("web:1", Program(stop_s=8))
        await create_on(cluster, "w1")
        await cluster.shoal("node update --availability pause w1")
        await cluster.shoal("service scale web=50")
        await cluster.shoal("service update --detach --image web:2 web")
        await asyncio.sleep(3)
        cluster["w1"].power_off()
        await asyncio.sleep(8)
        assert "whose node w1 is down" in (await cluster.shoal("why web")).output


async def test_a_replica_that_was_left_out_is_updated_when_its_node_returns():
    async with simulated_cluster(workers=2) as cluster:
        await cluster.shoal(f"{CREATE} --replicas 3 --loss-grace 1h web:1")
        cluster["w1"].cut_off()
        await asyncio.sleep(15)
        await cluster.shoal("service update --image web:2 web")
        assert sorted(images(cluster)) == ["web:1", "web:2", "web:2"]
        cluster["w1"].reconnect()
        await cluster.until(lambda: images(cluster) == ["web:2"] * 3, 20)


@pytest.mark.long_matrix
@pytest.mark.parametrize("replicas", [1, 2])
async def test_without_a_replica_to_spare_an_update_waits_and_says_how_to_go_on(replicas):
    async with simulated_cluster(workers=1) as cluster:
        await create_on(cluster, "w1", "--loss-grace 1h")
        await cluster.shoal(f"service scale web={replicas}")
        cluster["w1"].cut_off()
        await asyncio.sleep(15)
        await cluster.shoal("service update --detach --image web:2 web")
        await asyncio.sleep(15)
        assert images(cluster) == ["web:1"] * replicas
        assert "shoal node drain w1" in (await cluster.shoal("why web")).output
        await cluster.shoal("node drain w1")
        await cluster.until(lambda: images(cluster).count("web:2") == replicas, 10)


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("options", "exit_code"),
    [
        ("--replicas-max-per-node 1", 0),
        ("--apart web", 0),
        ("--mount src=data{{.Task.Slot}},dst=/data", 3),
    ],
)
async def test_the_last_replica_does_not_wait_for_one_that_fits_nowhere(options, exit_code):
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(f"{CREATE} --replicas 2 --loss-grace 1h {options} web:1")
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        result = await cluster.attempt("service update --image web:2 web")
        assert (result.exit_code, images(cluster)) == (exit_code, ["web:2"])
        assert "node drain" not in result.output


async def test_an_update_fails_soon_if_only_the_lost_node_could_run_the_service():
    async with simulated_cluster(workers=1) as cluster:
        await create_on(cluster, "w1", "--loss-grace 1h --mount src=data,dst=/data")
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        async with asyncio.timeout(60):
            result = await cluster.attempt("service update --image web:2 web")
        assert result.exit_code == 1
        assert "w1" in result.output


async def deploy(cluster, version, replicas):
    rules = {"update_config": {"order": "stop-first"}, "labels": {"shoal.loss_grace": "1h"}}
    services = {
        "api": {"image": f"api:{version}", "deploy": rules | {"replicas": replicas}},
        "front": {"image": f"front:{version}", "depends_on": ["api"]},
    }
    cluster.write({"compose.yaml": json.dumps({"services": services})})
    return await cluster.shoal("stack deploy --timeout 1m shop")


def all_images(cluster):
    return sorted(process.image for process in cluster.running())


async def test_a_deployment_and_its_dependents_go_on_during_a_loss_grace():
    async with simulated_cluster(workers=2) as cluster:
        await deploy(cluster, 1, replicas=3)
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        result = await deploy(cluster, 2, replicas=3)
        assert all_images(cluster) == ["api:2", "api:2", "front:2"]
        assert "shoal node drain w1" in result.output


async def test_a_deployment_in_a_pipe_says_once_which_node_it_waits_for():
    async with simulated_cluster(workers=1) as cluster:
        await deploy(cluster, 1, replicas=2)
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        async with asyncio.TaskGroup() as group:
            deploying = group.create_task(deploy(cluster, 2, replicas=2))
            await asyncio.sleep(6)
            await cluster["w1"].start()
        assert deploying.result().stderr.count("shoal node drain w1") == 1


async def test_a_stack_rollback_replaces_the_last_replica_during_a_loss_grace():
    async with simulated_cluster(workers=1) as cluster:
        await deploy(cluster, 1, replicas=2)
        await deploy(cluster, 2, replicas=2)
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        await cluster.shoal("stack rollback --timeout 1m shop")
        assert all_images(cluster) == ["api:1", "front:1"]


async def test_an_update_names_a_node_that_dies_with_a_successor():
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("web:1", Program(stop_s=8))
        await create_on(cluster, "m1", "--loss-grace 1h")
        await cluster.shoal("node update --availability pause m1")
        await cluster.shoal("service update --detach --image web:2 web")
        await asyncio.sleep(1)
        await cluster.shoal("node activate m1")
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        assert "shoal node drain w1" in (await cluster.attempt("why web")).output
        await cluster.shoal("node drain w1")
        await cluster.until(lambda: images(cluster) == ["web:2"], 5)


@pytest.mark.parametrize(
    "options",
    ["", "--replicas-max-per-node 1", "--apart web"],
)
async def test_a_node_that_dies_in_an_update_of_all_replicas_holds_only_its_own(options):
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("web:1", Program(stop_s=3))
        await create_on(cluster, "w1", f"--loss-grace 1h {options}")
        await cluster.shoal("service scale web=2")
        await cluster.shoal("service update --detach --update-parallelism 0 --image web:2 web")
        await asyncio.sleep(1)
        cluster["w1"].power_off()
        await cluster.until(lambda: images(cluster) == ["web:2"], 5)
        await asyncio.sleep(15)
        await cluster.shoal("service update --image web:3 web")
        await cluster["w1"].start()
        await cluster.until(lambda: images(cluster) == ["web:3"] * 2, 30)


async def test_an_update_that_rules_out_the_lost_node_ends_during_the_loss_grace():
    async with simulated_cluster(workers=2) as cluster:
        await cluster.shoal(f"{CREATE} --replicas 3 --loss-grace 1h web:1")
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        async with asyncio.timeout(60):
            result = await cluster.shoal("service update --constraint-add node.hostname!=w1 web")
        assert "shoal node drain w1" in result.output


@pytest.mark.parametrize("mode", ["ingress", "host"])
async def test_the_port_of_a_replica_that_was_left_out_is_not_judged(mode):
    async def release(version):
        rules = {
            "replicas": 3,
            "update_config": {"order": "stop-first"},
            "labels": {"shoal.loss_grace": "1h"},
            "placement": {"constraints": ["node.role==worker"]},
        }
        ports = [{"published": 8080, "target": 80, "mode": mode}]
        web = {"image": f"web:{version}", "ports": ports, "deploy": rules}
        cluster.write({"compose.yaml": json.dumps({"services": {"web": web}})})
        await cluster.shoal("stack deploy --timeout 1m shop")

    async with simulated_cluster(workers=3) as cluster:
        await release(1)
        await asyncio.sleep(5)
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        await release(2)
        assert all_images(cluster) == ["web:2"] * 2


async def test_a_power_cut_does_not_give_a_broken_release_to_a_whole_group():
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:1", Program(boot_s=8))
        cluster.registry.push("web:2", Program(boot_s=1000))
        check = "--health-cmd true --health-interval 2s --health-start-period 60s"
        await cluster.shoal(f"{CREATE} --replicas 3 --label shoal.replicated=web {check} web:1")
        await cluster.shoal("service update --detach --image web:2 web")
        await cluster.until(lambda: "web:2" in images(cluster))
        await asyncio.sleep(2)
        cluster["m1"].power_off()
        await cluster["m1"].start()
        await asyncio.sleep(25)
        assert sorted(images(cluster)) == ["web:1", "web:1", "web:2"]
        cluster.registry.push("web:3", Program())
        await cluster.shoal("service update --image web:3 web")
        assert images(cluster) == ["web:3"] * 3


async def test_a_drain_does_not_wait_for_a_node_that_has_never_connected():
    async with simulated_cluster() as cluster:
        await cluster.shoal("service create --name web web:1")
        await cluster.manager.store.update(lambda tx: tx.put(Node(id="joining")))
        await cluster.shoal("node update --availability drain m1")
        await cluster.until(lambda: not cluster.running("web"), 10)


async def test_a_loss_grace_counts_while_a_hung_node_is_still_ready():
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("web:1", Program(stop_s=1000))
        await create_on(cluster, "w1", "--loss-grace 1h")
        await cluster.shoal("service update --detach --constraint-add node.role==manager web")
        await asyncio.sleep(5)
        cluster["w1"].freeze_daemon()  # so nothing kills the old task
        await asyncio.sleep(70)
        assert [process.machine.name for process in cluster.running("web")] == ["w1"]
        await cluster.shoal("node drain w1")
        await cluster.until(lambda: len(cluster.running("web")) == 2, 15)


async def test_why_blames_no_node_while_a_replica_starts_again():
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("web:1", Program(boot_s=10))
        check = "--health-cmd true --health-interval 2s --health-start-period 60s"
        await cluster.shoal(f"{CREATE} --replicas 2 {check} web:1")
        cluster["w1"].power_off()
        await cluster["w1"].start()
        await asyncio.sleep(2)
        await cluster.shoal("service update --detach --constraint-add node.role==worker web")
        await asyncio.sleep(1)
        output = (await cluster.attempt("why web")).output
        assert "which node w1 is starting again" in output
        assert "waits for a node" not in output


async def test_a_drain_that_waits_for_an_unheard_node_still_warns_of_its_effect():
    async with simulated_cluster(workers=1) as cluster:
        await create_on(cluster, "m1", "--update-order start-first")
        cluster["w1"].cut_off()
        cluster["m1"].kill_daemon()
        await cluster["m1"].start()
        await asyncio.sleep(4)
        result = await cluster.shoal("node drain m1")
        assert "web: a task will not run" in result.output


@pytest.mark.parametrize("cause", ["reboot", "crash"])
async def test_the_plan_of_a_drain_is_the_same_while_another_replica_starts_again(cause):
    async with simulated_cluster(workers=2) as cluster:
        cluster.registry.push("web:1", Program(boot_s=30))
        check = "--health-cmd true --health-interval 2s --health-start-period 60s"
        places = "--constraint node.role==worker --replicas-max-per-node 1"
        await cluster.shoal(f"{CREATE} --replicas 2 {places} {check} web:1")
        before = (await cluster.attempt("node drain --dry-run w2")).output
        assert "no suitable node" in before
        if cause == "reboot":
            cluster["w1"].power_off()
            await cluster["w1"].start()
            await asyncio.sleep(2)
        else:
            next(one for one in cluster.running("web") if one.machine.name == "w1").exit(1)
            await asyncio.sleep(10)
        assert (await cluster.attempt("node drain --dry-run w2")).output == before


@pytest.mark.parametrize(
    ("options", "waits"),
    [
        ("--update-monitor 1s", False),
        ("--update-monitor 1s --update-order stop-first", True),
        ("--mount type=bind,src=SHARED,dst=/data", True),
        ("--mount type=bind,src=SHARED,dst=/data --update-order start-first", False),
        ("--mount type=bind,src=SHARED,dst=/data,readonly", False),
        ("--mount type=bind,src=SHARED,dst=/var/log/web", False),
        ("--mount src=cache,dst=/var/cache/web", False),
    ],
)
async def test_an_update_waits_for_the_loss_grace_if_two_tasks_must_not_run(options, waits):
    async with simulated_cluster(workers=1) as cluster:
        options = options.replace("SHARED", str(cluster.shared))
        async with placing_on(cluster, "w1"):
            rules = "--label shoal.volumes=anywhere --loss-grace 5m"
            await cluster.shoal(f"service create --name web {rules} {options} web:1")
        await cluster.shoal("service scale web=1")
        cluster["w1"].cut_off()
        await asyncio.sleep(15)
        await cluster.shoal("service update --detach --image web:2 web")
        await asyncio.sleep(30)
        assert ("web:2" not in images(cluster)) is waits


async def test_a_default_order_can_be_named_later_and_a_rollback_remembers_that():
    async with simulated_cluster() as cluster:

        def waits():
            return update_order.waits_for_loss_grace(cluster.view().find(Service)[0])

        await cluster.shoal("service create --name web --update-monitor 1s web:1")
        await cluster.shoal("service update --image web:2 web")
        assert not waits()
        await cluster.shoal("service update --image web:3 --update-order stop-first web")
        assert waits()
        await cluster.shoal("service rollback web")
        assert not waits()
        await cluster.shoal("service update --update-order stop-first web")
        assert waits()
