"""Destroys the machines of all managers, and restores the cluster's backup on other machines."""

import base64
import io
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.model.base import Object, Version
from common.model.network import Network
from common.model.secret import Secret
from common.model.service import Service
from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from manager.state_backups.restore import read_backup
from tests.integration.state_backup_commands import running_tasks, shoal

pytestmark = [pytest.mark.root, pytest.mark.timeout(180)]

REPLICAS = 4


def container_start_times(machine: Machine) -> dict[str, str]:
    """Return the start time of each running container, by id."""
    return {
        row["Id"]: machine.api.get(f"/containers/{row['Id']}/json")["State"]["StartedAt"]
        for row in machine.api.get("/containers/json")
    }


def objects_in_backup(backup: bytes, key: str) -> dict[str, Object]:
    """Return the objects that users created, without the fields that each restore changes."""
    view = read_backup(io.BytesIO(backup), "the backup", key).view
    return {
        each.id: replace(each, version=Version(), **versions)
        for kind, versions in ((Network, {}), (Secret, {}), (Service, {"spec_version": None}))
        for each in view.find(kind)
    }


@pytest.mark.release_check
def test_a_backup_restores_a_cluster_that_lost_all_managers(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.up(4, managers=3)
    *managers, worker = cluster.machines
    first = managers[0]
    archive = images.web_archive(cluster.directory, 1)
    cluster.load(archive)
    network = first.api.post("/networks/create", {"Name": "app", "Driver": "overlay"})["Id"]
    data = base64.b64encode(b"1234").decode()
    secret = first.api.post("/secrets/create", {"Name": "password", "Data": data})["ID"]
    file = {"Name": "password", "UID": "0", "GID": "0", "Mode": 0o400}
    container = {
        "Image": images.web_name(1),
        "Secrets": [{"SecretID": secret, "SecretName": "password", "File": file}],
    }
    spec = {
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": container, "Networks": [{"Target": network}]},
        "Mode": {"Replicated": {"Replicas": REPLICAS}},
    }
    first.api.post("/services/create", spec)
    wait_until(lambda: len(running_tasks(first)) == REPLICAS, "all tasks run", 30)

    key = shoal(first, "swarm", "backup-key", "--quiet").stdout.decode().strip()
    follower = next(one for one in managers if one is not cluster.leader())
    backup = shoal(follower, "swarm", "backup").stdout
    (tmp_path / "backup").write_bytes(backup)
    (tmp_path / "key").write_text(key)
    given = ("--key-file", str(tmp_path / "key"), str(tmp_path / "backup"))
    before = container_start_times(worker)
    assert before

    new = cluster.add_machine()
    new.api.load(archive)
    refused = shoal(new, "swarm", "restore", *given, check=False)
    assert b"managers of this cluster still run" in refused.stderr
    assert new.api.get("/info")["Swarm"]["LocalNodeState"] == "inactive"

    cluster.each(lambda machine: machine.kill(), managers[1:])
    assert shoal(first, "swarm", "backup-key", "--quiet").stdout.decode().strip() == key
    first.kill()
    wait_until(
        lambda: shoal(new, "swarm", "restore", "--dry-run", *given, check=False).returncode == 0,
        "the worker has noticed the loss",
        20,
    )
    shoal(new, "swarm", "restore", *given)

    def here() -> set[str]:
        nodes = new.api.get("/nodes")
        ready = [node for node in nodes if node["Status"]["State"] == "ready"]
        return {node["Description"]["Hostname"] for node in ready}

    wait_until(lambda: here() == {new.name, worker.name}, "the worker has found the manager", 20)
    lost = {node["ID"] for node in new.api.get("/nodes") if node["Status"]["State"] != "ready"}

    def whole() -> bool:
        tasks = running_tasks(new)
        return len(tasks) == REPLICAS and not lost & {task["NodeID"] for task in tasks}

    wait_until(whole, "all tasks run on machines that are there", 40)
    assert before.items() <= container_start_times(worker).items(), "nothing was restarted"
    assert objects_in_backup(shoal(new, "swarm", "backup").stdout, key) == objects_in_backup(
        backup, key
    )
    created = new.api.get("/shoal/audit", action="create")
    assert [one["Name"] for one in created] == ["app", "password", "web"]
