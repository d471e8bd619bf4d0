"""Tests the refusals that keep a job from running twice, and a database from losing its files."""

from dataclasses import replace

import pytest

from cli.migrate import prechecks, specs
from cli.migrate.state import (
    ClusterInventory,
    DockerService,
    Json,
    MigrationState,
    Node,
    OriginalPlacement,
    ShoalService,
    Task,
    TaskLocation,
)
from tests.unit.cli.migrate.clusters import NODES, service

READY = {name: Node(name, True, {}) for name in NODES}
DB = service("db", volume="data")
JOB = service("db", Mode={"ReplicatedJob": {"TotalCompletions": 1}})
AT_M2 = (TaskLocation(1, "m2"),)


def task(node: str, slot: int = 1, state: str = "running") -> Task:
    return Task("shop_db", slot, node, state)


def in_docker(spec: Json, *tasks: Task) -> MigrationState:
    old = DockerService("shop_db", "shop", spec)
    return MigrationState(
        ClusterInventory(READY, tasks), ClusterInventory(READY, ()), {old.name: old}, {}
    )


def in_shoal(spec: Json, places: tuple[TaskLocation, ...], *tasks: Task) -> MigrationState:
    old = DockerService("shop_db", "shop", spec, OriginalPlacement(places), is_stopped=True)
    new = ShoalService(
        "id", 1, specs.running_shoal_spec(spec, OriginalPlacement(places), NODES, is_open=True)
    )
    return MigrationState(
        ClusterInventory(READY, ()),
        ClusterInventory(READY, tasks),
        {old.name: old},
        {old.name: new},
    )


def there(world: MigrationState) -> str:
    return "\n".join(prechecks.move_blockers(world, ["shop"]))


def back(world: MigrationState) -> str:
    return "\n".join(prechecks.move_back_blockers(world, ["shop"]))


def test_a_stack_of_one_job_moves_neither_while_it_runs_nor_afterwards() -> None:
    assert "is a job that has not ended" in there(in_docker(JOB, task("m1")))
    assert "shop: runs nothing in Docker" in there(in_docker(JOB, task("m1", state="complete")))


def test_a_global_service_moves_only_if_the_files_of_each_node_get_checked() -> None:
    spec = DB | {"Mode": {"Global": {}}}
    assert "not all its tasks run" in there(in_docker(spec, task("m1", 0), task("m2", 0, "ready")))
    world = in_docker(spec, task("m1", 0), task("m2", 0))
    assert not there(world)
    down = replace(world.docker, nodes=READY | {"m3": Node("m3", False, {})})
    assert "node m3 is not ready in Docker" in there(replace(world, docker=down))


@pytest.mark.parametrize(
    ("volume", "places", "tasks", "files"),
    [
        ("data", (), [task("m2")], "data on m2"),
        ("data", AT_M2, [task("m2"), task("m3", 2)], "data on m3"),
        ("data-{{.Task.Slot}}", AT_M2, [task("m2"), task("m2", 2)], "data-2 on m2"),
    ],
)
def test_back_leaves_no_files_of_a_running_task_behind(
    volume: str, places: tuple[TaskLocation, ...], tasks: list[Task], files: str
) -> None:
    spec = service("db", volume=volume)
    assert f"has files in {files}, which no task" in back(in_shoal(spec, places, *tasks))
    assert not back(in_shoal(spec, places, *tasks[:-1]))


def test_files_on_a_server_go_back_from_any_node() -> None:
    spec = service("db", volume="data")
    options = {"DriverConfig": {"Options": {"type": "nfs"}}}
    specs.container_spec(spec)["Mounts"][0]["VolumeOptions"] = options
    assert not back(in_shoal(spec, AT_M2, task("m3")))


def test_a_database_that_docker_started_on_another_node_is_not_taken_for_the_real_one() -> None:
    homes = {("shop_db", "data"): "m2"}
    for refusal in (there, back):
        assert "node.hostname==m2" in refusal(replace(in_docker(DB, task("m3")), homes=homes))
        assert not refusal(replace(in_docker(DB, task("m2")), homes=homes))
