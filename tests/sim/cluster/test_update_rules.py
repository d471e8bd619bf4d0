"""What the way back and the gate for planned stops must not hold up or change."""

import asyncio

import pytest

from tests.sim.cluster.web_service import (
    CREATE,
    UPDATE,
    images,
    started_since,
    state,
    stored,
    web_cluster,
)
from tests.support.cluster.registry import Program


@pytest.fixture
async def cluster():
    async with web_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize("image", ["web:crashes", "web:unhealthy"])
async def test_files_that_a_release_has_touched_get_the_old_spec_only_by_a_rollback(
    cluster, order, image
):
    await cluster.shoal(f"{CREATE} --update-order {order} --mount src=data,dst=/data web:1")
    await cluster.shoal(f"{UPDATE} --image {image} web")
    await cluster.until(lambda: image in images(cluster))
    count = len(cluster.started)
    for process in cluster.running("web"):
        process.exit(1)
    await asyncio.sleep(60)
    assert "web:1" not in started_since(cluster, count)
    await cluster.shoal("service rollback web")
    assert images(cluster) == ["web:1"]


async def test_a_service_that_was_changed_without_replicas_starts_with_the_change(cluster):
    await cluster.shoal(f"{CREATE} web:1")
    await cluster.shoal("service scale web=0")
    await cluster.shoal("service update --image web:2 web")
    count = len(cluster.started)
    await cluster.shoal("service scale web=2")
    assert started_since(cluster, count) == {"web:2"}


async def test_a_service_that_was_changed_while_stopped_starts_with_the_change(cluster):
    cluster.write({"compose.yaml": "services: {web: {image: 'web:1', deploy: {replicas: 2}}}"})
    await cluster.shoal("stack deploy shop")
    await cluster.shoal("stack stop shop")
    await cluster.shoal("service update --image web:2 shop_web")
    count = len(cluster.started)
    await cluster.shoal("stack start shop")
    assert started_since(cluster, count) == {"web:2"}


async def test_a_global_service_is_switched_off_by_a_constraint_and_starts_as_changed(cluster):
    await cluster.shoal(f"{CREATE} --mode global web:1")
    await cluster.shoal(f"{UPDATE} --constraint-add node.labels.off==1 web")
    await cluster.until(lambda: not images(cluster), 5)
    await cluster.shoal(f"{UPDATE} --image web:2 web")
    count = len(cluster.started)
    await cluster.shoal("service update --constraint-rm node.labels.off==1 web")
    assert images(cluster) == ["web:2"] * 3
    assert started_since(cluster, count) == {"web:2"}


async def test_a_job_runs_with_its_current_spec_after_a_failed_one(cluster):
    await cluster.shoal("service create --name web --mode replicated-job migrate:1")
    await cluster.shoal(f"{UPDATE} --image migrate:fails web")
    count = len(cluster.started)
    await asyncio.sleep(20)
    assert started_since(cluster, count) == {"migrate:fails"}


@pytest.mark.parametrize("lacks_node", [False, True])
async def test_a_fix_replaces_crashing_replicas_at_once(cluster, lacks_node):
    await cluster.shoal(f"{CREATE} --replicas 3 --update-delay 1h web:1")
    await asyncio.sleep(10)

    def crash_old(process):
        if process.image == "web:1":
            process.program = Program(boot_s=3, exits_after_s=1, exit_code=1)

    cluster.on_start = crash_old
    for process in cluster.running("web"):
        process.exit(1)
    if lacks_node:
        cluster["w2"].power_off()
    await asyncio.sleep(40)
    await cluster.shoal(f"{UPDATE} --image web:2 web")
    await cluster.until(lambda: images(cluster) == ["web:2"] * 3, 12)


async def test_a_first_release_is_not_held_up(cluster):
    await cluster.shoal(f"{CREATE} --detach --replicas 3 web:unhealthy")
    await asyncio.sleep(5)
    async with asyncio.timeout(30):
        await cluster.shoal("service update --image web:1 web")
    assert images(cluster) == ["web:1"] * 3


async def test_a_release_whose_replicas_all_serve_is_the_next_target(cluster):
    rules = "--update-monitor 1h --update-failure-action rollback"
    await cluster.shoal(f"{CREATE} --replicas 2 {rules} web:1")
    await cluster.shoal(f"{UPDATE} --image web:2 web")
    await asyncio.sleep(20)
    assert state(cluster) == "updating"
    await cluster.shoal(f"{UPDATE} --image web:crashes web")
    await cluster.until(lambda: state(cluster) == "rollback_completed")
    assert images(cluster) == ["web:2"] * 2


async def test_rollbacks_undo_a_scaling_and_each_other_and_go_to_a_named_revision(cluster):
    await cluster.shoal(f"{CREATE} web:1")
    await cluster.shoal("service update --image web:2 web")
    assert stored(cluster).previous_spec.task_template.container_spec.image.startswith("web:1")
    await cluster.shoal("service scale web=2")
    await cluster.shoal("service rollback web")
    await cluster.until(lambda: images(cluster) == ["web:2"], 5)
    await cluster.attempt("service update --image web:crashes web")
    await cluster.shoal("service rollback web")
    assert images(cluster) == ["web:2"]
    await cluster.shoal("service rollback --detach web")
    await cluster.until(lambda: images(cluster) == ["web:crashes"], 10)
    await cluster.shoal("service rollback --to 1 web")
    assert images(cluster) == ["web:1"]


async def test_a_rotation_that_fails_by_itself_is_rolled_back(cluster):
    await cluster.shoal("secret create key -", stdin="good")

    def check_key(process):
        if process.read("/run/secrets/key") != "good":
            process.exit_after(1, 1)

    cluster.on_start = check_key
    await cluster.shoal(f"{CREATE} --secret key --update-failure-action rollback web:1")
    await cluster.attempt("secret update key -", stdin="bad")
    await cluster.until(lambda: state(cluster) == "rollback_completed")
    assert [process.read("/run/secrets/key") for process in cluster.running("web")] == ["good"]


@pytest.mark.parametrize("image", ["web:2", "web:crashes", "web:unhealthy"])
async def test_the_rollback_of_a_stack_brings_back_the_file_of_a_secret(cluster, image):
    def write(image, token):
        web = f"{{image: '{image}', secrets: [token], deploy: {{replicas: 2}}}}"
        compose = f"services: {{web: {web}}}\nsecrets: {{token: {{file: token.txt}}}}"
        cluster.write({"compose.yaml": compose, "token.txt": token})

    def running():
        return [(one.image, one.read("/run/secrets/token")) for one in cluster.running("shop_web")]

    write("web:1", "first")
    await cluster.shoal("stack deploy shop")
    write(image, "second")
    await cluster.shoal("stack deploy --detach shop")
    await cluster.until(lambda: (image, "second") in running(), 10)
    await asyncio.sleep(20)
    await cluster.shoal("stack rollback shop")
    assert running() == [("web:1", "first")] * 2


async def test_parallelism_0_replaces_all_replicas_together(cluster):
    await cluster.shoal(f"{CREATE} --replicas 3 --update-parallelism 0 web:1")
    await cluster.shoal(f"{UPDATE} --image web:slow web")
    await cluster.until(lambda: images(cluster) == ["web:slow"] * 3, 5)


async def test_an_update_that_continues_after_failures_reaches_all_replicas(cluster):
    await cluster.shoal(f"{CREATE} --replicas 3 --update-failure-action continue web:1")
    await cluster.shoal(f"{UPDATE} --image web:crashes web")
    await cluster.until(lambda: state(cluster) == "completed", 15)
    await cluster.until(lambda: "web:1" not in images(cluster), 3)


async def test_scaling_to_0_does_not_wait_for_a_starting_replica(cluster):
    await cluster.shoal(f"{CREATE} --replicas 2 --hostname 'z{{{{.Task.Slot}}}}' web:slow")
    cluster.running("web")[0].exit(1)
    await asyncio.sleep(7)
    async with asyncio.timeout(12):
        await cluster.shoal("service scale web=0")
    assert not images(cluster)


async def test_a_removed_label_stops_tasks_that_no_node_takes(cluster):
    await cluster.shoal("node update --label-add app=1 w1")
    rules = "--update-order start-first --constraint node.labels.app==1"
    await cluster.shoal(f"{CREATE} --replicas 2 {rules} web:1")
    await cluster.shoal("node update --label-add app=1 --availability pause w2")
    await cluster.shoal("node update --label-rm app w1")
    await cluster.until(lambda: not images(cluster), 8)
