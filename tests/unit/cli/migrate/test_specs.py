"""Tests how specs change on their way to Shoal, and which stacks may not go."""

import pytest

from cli.client.errors import CliError
from cli.migrate import prechecks, specs
from cli.migrate.state import (
    RECORD,
    ClusterInventory,
    DockerService,
    Json,
    MigrationState,
    OriginalPlacement,
    ShoalService,
    TaskLocation,
    read_original_placement,
)
from tests.unit.cli.migrate.clusters import NODES, service

TWO = OriginalPlacement((TaskLocation(1, "m1"), TaskLocation(2, "m3")))
NFS = {"VolumeOptions": {"DriverConfig": {"Name": "local", "Options": {"type": "nfs"}}}}


def mounting(mount: Json) -> Json:
    spec = service("db")
    specs.container_spec(spec)["Mounts"] = [mount]
    return spec


def test_ids_of_docker_become_names_and_chosen_ports_stay() -> None:
    spec = mounting({"Type": "bind", "Source": "/var/run/docker.sock"})
    spec["TaskTemplate"]["Placement"] = {"Constraints": ["node.id != abc", "node.role==worker"]}
    port = {"Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"}
    spec["EndpointSpec"] = {"Ports": [port, port | {"PublishedPort": 80}]}
    assigned = [port | {"PublishedPort": number} for number in (80, 30001)]
    made = specs.convert_for_shoal(spec, {"abc": "m1", "docker-net": "net"}, assigned)
    assert specs.constraints(made) == ["node.hostname!=m1", "node.role==worker"]
    assert specs.referenced_objects(made) == [("network", "net"), ("secret", "pw")]
    assert [one["PublishedPort"] for one in specs.ports(made)] == [30001, 80]
    assert specs.container_spec(made)["Mounts"][0]["Source"] == "/run/shoal/shoal.sock"
    assert not specs.parallel_run_blocker(made)


@pytest.mark.parametrize(
    ("mount", "why", "pins"),
    [
        ({"Type": "volume", "Source": "v"}, "volume v", ["node.hostname!=m2"]),
        ({"Type": "volume", "Source": "v", "ReadOnly": True}, "volume v", ["node.hostname!=m2"]),
        ({"Type": "volume", "Source": "v", **NFS}, "volume v", []),
        ({"Type": "bind", "Source": "/srv"}, "directory /srv", ["node.hostname!=m2"]),
        ({"Type": "bind", "Source": "/srv", "ReadOnly": True}, "", []),
        ({"Type": "volume"}, "", []),
        ({"Type": "tmpfs"}, "", []),
    ],
)
def test_services_with_files_run_once_and_stay_with_them(
    mount: Json, why: str, pins: list[str]
) -> None:
    assert specs.parallel_run_blocker(mounting(mount)) == why
    assert specs.pinning_constraints(mounting(mount), TWO, NODES) == pins


def test_replicas_that_had_a_volume_each_do_not_share_one() -> None:
    made = specs.pin_to_nodes(mounting({"Type": "volume", "Source": "v"}), TWO, NODES)
    assert made["TaskTemplate"]["Placement"]["MaxReplicas"] == 1


def test_a_damaged_record_is_an_error() -> None:
    with pytest.raises(CliError, match=f"shop_db: label {RECORD} = '7' is damaged"):
        read_original_placement(service("db", Labels={RECORD: "7"}))


def refusal(spec: Json, **new: ShoalService) -> str:
    old = DockerService("shop_db", "shop", spec, TWO)
    world = MigrationState(ClusterInventory({}, ()), ClusterInventory({}, ()), {old.name: old}, new)
    return "".join(prechecks.move_blockers(world, ["shop"]))


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("v-{{.Service.ID}}", "would get another name in Shoal"),
        ("v-{{.Task.Slot}}", "cannot bring each replica back"),
    ],
)
def test_volumes_that_a_task_might_not_find_are_refused(source: str, error: str) -> None:
    assert error in refusal(mounting({"Type": "volume", "Source": source}))
    assert not refusal(mounting({"Type": "volume", "Source": "v-{{ .Node.Hostname }}"}))


def test_a_database_that_was_started_in_docker_again_is_reported() -> None:
    spec = service("db", volume="data")
    assert "is started in both clusters" in refusal(spec, shop_db=ShoalService("id", 1, spec))


def test_on_a_worker_of_docker_the_error_names_the_managers() -> None:
    world = MigrationState(
        ClusterInventory({}, ()), ClusterInventory({}, ()), {}, {}, is_on_worker=True
    )
    assert list(prechecks.move_blockers(world, ["shop"])) == [prechecks.NO_MANAGER]


def test_a_looser_limit_for_each_node_does_not_let_replicas_share_a_volume() -> None:
    spec = mounting({"Type": "volume", "Source": "v"})
    spec["TaskTemplate"]["Placement"] = {"MaxReplicas": 2}
    assert specs.pin_to_nodes(spec, TWO, NODES)["TaskTemplate"]["Placement"]["MaxReplicas"] == 1
