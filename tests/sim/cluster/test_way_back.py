"""A release that has not worked never costs the one that has."""

import asyncio
import datetime as dt
import itertools

import pytest
from msgspec.structs import replace

from common.model.cluster import Cluster
from manager.specs import revisions
from tests.sim.cluster.steps import output_of, placing_on
from tests.sim.cluster.web_service import (
    CREATE,
    UPDATE,
    images,
    started_since,
    state,
    stored,
    web_cluster,
)
from tests.support.cluster.queries import tasks_of
from tests.support.cluster.registry import Program

NO_ROOM = "--reserve-memory 5120G"


@pytest.fixture
async def cluster():
    async with web_cluster() as cluster:
        yield cluster


def way_back(cluster):
    return stored(cluster).previous_spec.task_template.container_spec.image.partition("@")[0]


async def test_a_fix_for_a_hanging_release_is_rolled_back_to_the_one_that_worked(cluster):
    rules = "--update-order start-first --update-failure-action rollback --rollback-parallelism 0"
    await cluster.shoal(f"{CREATE} --replicas 3 {rules} web:1")
    old = cluster.running("web")
    await cluster.shoal(f"{UPDATE} --image web:unhealthy web")
    await asyncio.sleep(10)
    await cluster.attempt("service update --image web:crashes web")
    await cluster.until(lambda: state(cluster) == "rollback_completed", 30)
    await cluster.until(lambda: cluster.running("web") == old, 5)


async def test_a_revert_that_is_overtaken_before_it_has_run_again_is_the_way_back(cluster):
    rules = "--update-failure-action rollback --mount src=data,dst=/data"
    async with placing_on(cluster, "w1"):
        await cluster.shoal(f"{CREATE} {rules} web:1")
    await asyncio.sleep(10)
    await cluster.shoal("service update --image web:2 web")
    await cluster["w1"].shut_down()
    for image in ("web:1", "web:crashes"):
        await cluster.shoal(f"{UPDATE} --image {image} web")
        await asyncio.sleep(2)
    await cluster["w1"].start()
    await cluster.until(lambda: state(cluster) == "rollback_completed", 60)
    assert images(cluster) == ["web:1"]


async def test_the_revision_that_worked_outlasts_the_history(cluster):
    await cluster.shoal(f"{CREATE} web:1")
    await cluster.shoal("service scale web=0")
    for number in range(revisions.KEPT + 3):
        await cluster.shoal(f"service update --image web:crashes --env-add TRY={number} web")
    assert len(stored(cluster).revisions) == revisions.KEPT
    await cluster.attempt("service scale web=1")
    await cluster.attempt("service update --image web:unhealthy web")
    await cluster.shoal("service rollback web")
    assert images(cluster) == ["web:1"]


@pytest.mark.parametrize("has_update", [True, False])
async def test_a_crash_within_the_monitor_time_takes_the_proof_back(cluster, has_update):
    cluster.registry.push("web:brief", Program(exits_after_s=2, exit_code=1))
    await cluster.shoal(f"{CREATE} web:1")
    if not has_update:
        await cluster.shoal("service scale web=0")
    await cluster.shoal(f"{UPDATE} --image web:brief web")
    await cluster.shoal(f"{UPDATE} --replicas 1 --label-add a=b web")
    await asyncio.sleep(20)
    await cluster.until(lambda: images(cluster) == ["web:brief"])
    await asyncio.sleep(0.5)
    await cluster.attempt("service update --image web:crashes web")
    await cluster.shoal("service rollback web")
    assert images(cluster) == ["web:1"]


async def test_a_run_that_barely_outlasts_the_monitor_time_proves_no_crashing_release(cluster):
    lives_s = itertools.chain([2], itertools.repeat(8))
    cluster.registry.push("web:brief", Program())
    await cluster.shoal(f"{CREATE} web:1")
    cluster.on_start = lambda process: process.exit_after(next(lives_s), 1)
    await cluster.attempt("service update --image web:brief web")
    await cluster.until(lambda: revisions.is_proven(stored(cluster)), 20)
    await cluster.until(lambda: not images(cluster), 5)
    await asyncio.sleep(1)
    await cluster.shoal(f"{UPDATE} --image web:crashes web")
    assert way_back(cluster) == "web:1"


async def test_a_late_crash_loop_takes_no_proof_back(cluster):
    await cluster.shoal(f"{CREATE} web:1")
    await cluster.shoal("service update --image web:2 web")
    await asyncio.sleep(30)
    cluster.on_start = lambda process: process.exit_after(1, 1)
    cluster.running("web")[0].exit(1)
    await asyncio.sleep(60)
    cluster.on_start = lambda process: None
    await cluster.attempt("service update --image web:crashes web")
    await cluster.shoal("service rollback web")
    assert images(cluster) == ["web:2"]


@pytest.mark.parametrize("change", [NO_ROOM, "--constraint-add node.labels.typo==x"])
@pytest.mark.parametrize("order", ["", "--update-order stop-first", "--update-order start-first"])
@pytest.mark.parametrize("event", ["drain", "crash", "loss"])
async def test_a_replica_outlasts_a_release_that_fits_nowhere(cluster, change, order, event):
    async with placing_on(cluster, "w1"):
        await cluster.shoal(f"{CREATE} {order} web:1")
    assert (await cluster.attempt(f"service update --image web:2 {change} web")).exit_code == 1
    [old] = cluster.running("web")
    if event == "drain":
        await cluster.shoal("node update --availability drain w1")
    elif event == "crash":
        old.exit(1)
    else:
        old.machine.power_off()
    await asyncio.sleep(30)
    [new] = cluster.running("web")
    assert (new.image, new is old) == ("web:1", False)
    if event == "drain" and "stop-first" not in order:
        assert old.ended_s > new.started_s + 3


async def test_a_crash_beside_a_starting_release_brings_the_old_one_back(cluster):
    await cluster.shoal(f"{CREATE} --update-order start-first web:1")
    await cluster.shoal(f"{UPDATE} --image web:unhealthy web")
    await asyncio.sleep(2)
    cluster.running("web")[0].exit(1)
    await cluster.until(lambda: "web:1" in images(cluster), 7)
    await cluster.until(lambda: state(cluster) == "paused", 60)
    assert "web:1" in images(cluster)


async def test_a_crash_beside_a_good_release_does_not_delay_it(cluster):
    await cluster.shoal(f"{CREATE} --update-order start-first web:1")
    await cluster.shoal(f"{UPDATE} --image web:slow web")
    await asyncio.sleep(2)
    old, new = cluster.running("web")
    old.exit(1)
    await cluster.until(lambda: state(cluster) == "completed", 30)
    assert cluster.running("web") == [new]


@pytest.mark.parametrize("event", ["crash", "scale"])
async def test_slots_that_an_update_has_not_reached_get_the_proven_spec(cluster, event):
    await cluster.shoal(f"{CREATE} --replicas 2 web:1")
    await cluster.shoal(f"{UPDATE} --image web:unhealthy web")
    await asyncio.sleep(4)
    count = len(cluster.started)
    if event == "crash":
        cluster.running("web")[1].exit(1)
    else:
        await cluster.shoal("service scale --detach web=3")
    await asyncio.sleep(8)
    assert (state(cluster), started_since(cluster, count)) == ("updating", {"web:1"})


async def test_a_slot_gets_the_new_spec_if_the_old_image_is_gone(cluster):
    async with placing_on(cluster, "w1"):
        await cluster.shoal(f"{CREATE} --no-resolve-image --replicas 2 web:1")
        await cluster.shoal(f"{UPDATE} --update-delay 1h --image web:2 web")
        await asyncio.sleep(10)
    cluster.registry.remove("web:1")
    cluster["w1"].power_off()
    await asyncio.sleep(30)
    assert images(cluster) == ["web:2"] * 2


@pytest.mark.parametrize("has_crashed_before", [False, True])
async def test_an_update_is_completed_only_after_its_spec_has_run(cluster, has_crashed_before):
    rules = "--loss-grace 10m --update-failure-action rollback --mount src=data,dst=/data"
    async with placing_on(cluster, "w1"):
        await cluster.shoal(f"{CREATE} {rules} web:1")
    if has_crashed_before:
        await cluster.attempt("service update --image web:crashes web")
        await cluster.until(lambda: state(cluster) == "rollback_completed", 60)
    await cluster["w1"].shut_down()
    async with asyncio.timeout(60):
        result = await cluster.attempt("service update --image web:crashes web")
    assert (result.exit_code, state(cluster)) == (1, "updating")
    await cluster["w1"].start()
    await cluster.until(lambda: state(cluster) == "rollback_completed", 60)
    assert images(cluster) == ["web:1"]


@pytest.mark.parametrize(
    ("image", "ends_with"), [("web:unhealthy", "web:1"), ("web:slow", "web:slow")]
)
async def test_an_update_rests_while_its_stack_is_stopped(cluster, image, ends_with):
    deploy = "{replicas: 3, update_config: {order: start-first, failure_action: rollback}}"
    cluster.write({"compose.yaml": f"services: {{web: {{image: 'web:1', deploy: {deploy}}}}}"})
    await cluster.shoal("stack deploy shop")
    await cluster.shoal(f"{UPDATE} --image {image} shop_web")
    await asyncio.sleep(3)
    await cluster.shoal("stack stop shop")
    assert "completed" not in (await cluster.shoal("service inspect shop_web")).stdout
    await cluster.shoal("stack start --detach shop")
    await asyncio.sleep(6)
    assert [process.image for process in cluster.running()].count("web:1") == 3
    await cluster.settle()
    assert [process.image for process in cluster.running()] == [ends_with] * 3


async def test_the_rollback_of_a_broken_release_keeps_a_rotated_secret(cluster):
    await cluster.shoal("secret create key -", stdin="old")
    await cluster.shoal(f"{CREATE} --replicas 2 --secret key web:1")
    await cluster.attempt("service update --image web:crashes web")
    await cluster.attempt("secret update key -", stdin="new")
    await cluster.attempt("service update --image web:unhealthy web")
    await cluster.shoal("service rollback web")
    assert images(cluster) == ["web:1"] * 2
    assert {process.read("/run/secrets/key") for process in cluster.running("web")} == {"new"}


@pytest.mark.parametrize(
    ("image", "ends", "key"),
    [
        ("web:unhealthy", "updating", "new"),
        ("web:crashes", "paused", "new"),
        ("web:2", "completed", "old"),
    ],
)
async def test_a_dropped_secret_is_rotated_for_the_rollback_until_the_update_completes(
    cluster, image, ends, key
):
    await cluster.shoal("secret create key -", stdin="old")
    await cluster.shoal(f"{CREATE} --secret key web:1")
    await cluster.shoal(f"{UPDATE} --secret-rm key --image {image} web")
    await cluster.until(lambda: state(cluster) == ends, 60)
    await cluster.shoal("secret update --detach key -", stdin="new")
    await cluster.shoal("service rollback web")
    assert [process.read("/run/secrets/key") for process in cluster.running("web")] == [key]


async def test_a_rotation_that_is_repeated_midway_can_still_be_rolled_back(cluster):
    await cluster.shoal("secret create key -", stdin="old")
    await cluster.shoal(f"{CREATE} --replicas 2 --update-delay 30s --secret key web:1")
    for _ in range(2):
        await cluster.shoal("secret update --detach key -", stdin="new")
        await asyncio.sleep(5)
        assert state(cluster) == "updating"
    # From then on, no task keeps the old version from being deleted.
    await cluster.until(lambda: state(cluster) == "completed", 120)
    await asyncio.sleep(30)
    await cluster.shoal("service rollback web")
    assert [process.read("/run/secrets/key") for process in cluster.running("web")] == ["old"] * 2


async def test_a_rollback_says_that_it_undoes_only_a_rotation(cluster):
    await cluster.shoal("secret create key -", stdin="old")
    await cluster.shoal(f"{CREATE} --secret key web:1")
    await cluster.shoal("secret update key -", stdin="new")
    assert "replaced secret" in (await cluster.shoal("service rollback web")).stderr


@pytest.mark.parametrize(
    "hanging", [[], ["web:unhealthy"], ["web:unhealthy", "web:unhealthy --force"]]
)
async def test_a_service_of_release_0_8_gets_its_marks_and_keeps_its_tasks(cluster, hanging):
    await cluster.shoal("swarm update --upgrade hold")
    [settings] = cluster.view().all(Cluster)
    await cluster.manager.store.update(lambda tx: tx.put(replace(settings, release="0.8.0")))
    await cluster.shoal(f"{CREATE} --replicas 2 --update-order start-first web:1")
    old = cluster.running("web")
    for image in hanging:
        previous = stored(cluster).spec  # that release goes back to the last spec
        await cluster.shoal(f"{UPDATE} --image {image} web")
        await asyncio.sleep(1)
        changed = replace(stored(cluster), previous_spec=previous)
        await cluster.manager.store.update(lambda tx, service=changed: tx.put(service))
    assert not any(revision.proven_at for revision, _ in revisions.history(stored(cluster)))
    await cluster.shoal("swarm update --upgrade finish")
    await cluster.until(lambda: revisions.history(stored(cluster))[-1][0].proven_at, 8)
    await cluster.attempt("service update --image web:crashes web")
    await cluster.shoal("service rollback web")
    await cluster.until(lambda: cluster.running("web") == old, 5)


@pytest.mark.parametrize(
    ("decision", "image"), [("update --update-delay 0s", "web:2"), ("rollback", "web:1")]
)
async def test_a_release_is_tried_on_one_replica_first(cluster, decision, image):
    await cluster.shoal(f"{CREATE} --replicas 3 web:1")
    await cluster.shoal(f"{UPDATE} --update-delay 24h --image web:2 web")
    await asyncio.sleep(15)
    cluster.running("web")[2].exit(1)
    await asyncio.sleep(15)
    assert images(cluster) == ["web:2", "web:1", "web:1"]
    await cluster.shoal(f"service {decision} web")
    assert images(cluster) == [image] * 3


@pytest.mark.parametrize(
    ("what", "change"), [("update", "--image web:3"), ("rollback", "--rollback")]
)
async def test_a_waiting_command_names_the_end_of_each_delay(cluster, what, change):
    await cluster.shoal(f"{CREATE} --replicas 2 --rollback-delay 20s web:1")
    await cluster.shoal("service update --image web:2 web")
    flags = "--update-delay 20s" * (what == "update")
    output = await output_of(cluster, f"service update {flags} {change} web")
    running = [task for task in tasks_of(cluster, "web") if task.status.is_up]
    ends = [task.updated_at + dt.timedelta(seconds=20) for task in running]
    named = [f"its {what} delay, until {end:%Y-%m-%dT%H:%M:%SZ}" in output for end in ends]
    assert named == [True, True]


async def test_a_pause_counts_from_the_failure_that_has_caused_it(cluster):
    await cluster.shoal(f"{CREATE} --replicas 2 web:1")
    await cluster.shoal(f"{UPDATE} --update-delay 1h --update-monitor 1h --image web:2 web")
    await asyncio.sleep(40)
    cluster.running("web")[images(cluster).index("web:2")].exit(1)
    await cluster.until(lambda: state(cluster) == "paused")
    await asyncio.sleep(6)
    await cluster.shoal("service scale --detach web=3")
    assert "paused, for 6 seconds" in (await cluster.attempt("why web")).output


async def test_replicas_that_a_release_adds_never_get_the_old_spec(cluster):
    await cluster.shoal(f"{CREATE} --mount source=data,target=/data web:1")
    count = len(cluster.started)
    mounts = "--mount-rm /data --mount-add 'source=data-{{.Task.Slot}},target=/data'"
    await cluster.shoal(f"service update --replicas 5 {mounts} --image web:2 web")
    assert started_since(cluster, count) == {"web:2"}


async def test_nor_do_they_if_that_release_is_a_fix(cluster):
    await cluster.shoal(f"{CREATE} --mount source=data,target=/data web:1")
    await cluster.shoal(f"{UPDATE} --image web:3 {NO_ROOM} web")
    count = len(cluster.started)
    mounts = "--mount-rm /data --mount-add 'source=data-{{.Task.Slot}},target=/data'"
    await cluster.shoal(
        f"service update --replicas 5 {mounts} --reserve-memory 0 --image web:2 web"
    )
    assert started_since(cluster, count) == {"web:2"}


@pytest.mark.parametrize(
    ("source", "image"), [("data", "web:2"), ("data-{{.Task.Slot}}", "web:1")], ids=["one", "each"]
)
async def test_the_old_spec_never_starts_on_files_that_another_replica_has_upgraded(
    cluster, source, image
):
    place = "--constraint node.hostname==w1 --update-delay 1h"
    await cluster.shoal(f"{CREATE} --replicas 2 {place} --mount source={source},target=/data web:1")
    await cluster.shoal(f"{UPDATE} --image web:2 web")
    await asyncio.sleep(20)
    assert images(cluster) == ["web:2", "web:1"]
    cluster.running("web")[1].exit(1)
    await asyncio.sleep(20)
    assert images(cluster) == ["web:2", image]


async def test_a_release_during_a_rotation_goes_back_to_the_new_secret(cluster):
    await cluster.shoal("secret create key -", stdin="old")
    await cluster.shoal(f"{CREATE} --replicas 2 --update-delay 1h --secret key web:1")
    await cluster.shoal("secret update --detach key -", stdin="new")
    await asyncio.sleep(20)
    await cluster.attempt("service update --image web:crashes web")
    await cluster.shoal("service rollback web")
    assert [process.read("/run/secrets/key") for process in cluster.running("web")] == ["new"] * 2


@pytest.mark.parametrize(
    ("options", "bad_nodes", "target"),
    [
        ("", ["w2"], "web:2"),
        ("", ["w1", "w2"], "web:1"),
        ("--constraint node.role==worker", ["w2"], "web:1"),
    ],
    ids=["two of three", "one of three", "one of two"],
)
async def test_a_tolerated_failure_leaves_a_release_proven_if_most_replicas_serve(
    cluster, options, bad_nodes, target
):
    await cluster.shoal(f"{CREATE} --mode global --update-failure-action continue {options} web:1")

    def crash_there(process):
        if process.image == "web:2" and process.machine.name in bad_nodes:
            process.exit_after(1, 1)

    cluster.on_start = crash_there
    await cluster.shoal(f"{UPDATE} --restart-delay 1s --image web:2 web")
    await cluster.until(lambda: state(cluster) == "completed", 60)
    completed = stored(cluster)
    await asyncio.sleep(20)
    assert stored(cluster).revision == completed.revision
    await cluster.shoal(f"{UPDATE} --image web:crashes web")
    assert way_back(cluster) == target


async def test_scaling_to_the_present_number_leaves_an_update_paused(cluster):
    await cluster.shoal(f"{CREATE} --replicas 3 web:1")
    await cluster.attempt("service update --image web:crashes web")
    paused = stored(cluster).update_status
    same, other = [await cluster.attempt(f"service scale web={count}") for count in (3, 4)]
    assert stored(cluster).update_status == paused
    assert same.exit_code == other.exit_code


async def test_a_rollback_switches_a_global_service_off_again(cluster):
    await cluster.shoal(f"{CREATE} --mode global web:slow")
    await cluster.shoal("service update --image web:1 web")
    await cluster.shoal(f"{UPDATE} --constraint-add node.labels.off==1 web")
    await cluster.until(lambda: not images(cluster), 5)
    await cluster.shoal("service update --constraint-rm node.labels.off==1 web")
    await cluster.shoal("service rollback --detach web")
    await asyncio.sleep(30)
    assert not images(cluster)


async def test_a_removed_label_rolls_no_global_service_back(cluster):
    rules = "--mode global --update-failure-action rollback --constraint node.labels.app==1"
    await cluster.shoal("node update --label-add app=1 w1")
    await cluster.shoal(f"{CREATE} {rules} web:1")
    await cluster.shoal("node update --label-rm app w1")
    await cluster.until(lambda: not images(cluster), 5)
    await cluster.shoal(f"{UPDATE} --update-monitor 1h --image web:2 web")
    await cluster.shoal("node update --label-add app=1 w1")
    await asyncio.sleep(10)
    cluster.running("web")[0].exit(1)  # its successor is not proven for an hour
    await asyncio.sleep(15)
    await cluster.shoal("node update --label-rm app w1")
    await cluster.until(lambda: not images(cluster), 15)
    assert revisions.current_revision(stored(cluster)).number == 2


async def test_a_start_continues_the_old_task_and_not_the_attempt_beside_it(cluster):
    deploy = "{update_config: {order: start-first}}"
    cluster.write({"compose.yaml": f"services: {{web: {{image: 'web:1', deploy: {deploy}}}}}"})
    await cluster.shoal("stack deploy shop")
    [old] = cluster.running()
    away = f"--constraint-add node.hostname!={old.machine.name}"
    await cluster.shoal(f"{UPDATE} {away} --image web:unhealthy shop_web")
    await asyncio.sleep(3)
    await cluster.shoal("stack stop shop")
    await cluster.shoal("stack start --detach shop")
    await asyncio.sleep(3)
    assert [one.machine for one in cluster.running() if one.image == "web:1"] == [old.machine]
