"""Runs the remedies of `shoal why` that need real machines, and sees each problem go.

The tests share three managers. tests/unit/manager/diagnosis/test_remedies.py has the others.
"""

import json
import re
import shlex
import shutil

import pytest

from lab import images
from lab.api import wait_until
from tests.integration.machine_network import process_listening
from tests.integration.volume_commands import runs_on, shoal, volume

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]
WAIT_S = 120


@pytest.fixture(scope="module", name="lab")
def _lab(cluster):
    cluster.up(3, managers=3)
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))
    return cluster


def create(lab, name, flags):
    line = f"service create -d --no-resolve-image --stop-signal KILL --name {name} {flags}"
    shoal(lab.machines[0], *line.split(), "busybox:latest", "sleep", "1000")


def remedies(lab, name):
    lines = shoal(lab.machines[0], "why", "--format", "json", *name.split()).splitlines()
    # During an election, a warning says that the answer may be old.
    return [json.loads(line)["Remedy"] for line in lines if line.startswith("{")]


def advised(lab, name, verb):
    """Wait until a remedy for `name` has the command `verb`, and return that command's words."""
    found = []

    def names_it():
        found.extend(re.findall(rf"shoal ({verb} [^;]+)", "; ".join(remedies(lab, name))))
        return bool(found)

    wait_until(names_it, f"why names {verb}", WAIT_S)
    return shlex.split(found[0])


def wait_well(lab, name, node):
    wait_until(lambda: runs_on(lab.machines[0], name) == [node], f"{name} runs on {node}", WAIT_S)
    wait_until(lambda: remedies(lab, name) == [], f"{name} has no problem", WAIT_S)


@pytest.mark.release_check
def test_the_files_of_a_drained_node_move(lab):
    first, _, old = lab.machines
    create(lab, "db", "--constraint node.hostname==m3 --mount source=rows,target=/data")
    wait_well(lab, "db", "m3")
    (volume(old, "rows") / "row").write_text("kept")
    shoal(first, "service", "update", "--no-resolve-image", "--update-monitor", "100ms",
          "--constraint-rm", "node.hostname==m3", "db")  # fmt: skip
    shoal(first, "node", "update", "--availability", "drain", "m3")
    words = advised(lab, "db", "volume move")
    shoal(first, *("m1" if word == "NODE" else word for word in words))
    wait_well(lab, "db", "m1")
    assert (volume(first, "rows") / "row").read_text() == "kept"
    shoal(first, "node", "activate", "m3")


def test_a_node_gets_the_configuration_of_a_network(lab):
    first, second, _ = lab.machines
    shoal(first, "network", "create", "--config-only", "--subnet", "172.30.1.0/24", "ranges")
    shoal(first, "network", "create", "-d", "bridge", "--scope", "swarm", "--config-from",
          "ranges", "near")  # fmt: skip
    create(lab, "web", "--constraint node.hostname==m2 --network near")
    words = advised(lab, "web", "network create")
    shoal(second, *("172.30.2.0/24" if word == "SUBNET" else word for word in words))
    wait_well(lab, "web", "m2")


def test_a_manager_that_is_set_back_to_a_snapshot_catches_up(lab):
    first, _, third = lab.machines
    state, snapshot = third.state_dir / "swarm", lab.directory / "snapshot"
    third.stop_daemon()
    shutil.copytree(state, snapshot)
    third.start_daemon()
    wait_until(lambda: first.api.get("/nodes") is not None, "there is a leader", WAIT_S)
    create(lab, "later", "--constraint node.hostname==m3")
    wait_well(lab, "later", "m3")
    third.kill()
    shutil.rmtree(state)
    shutil.copytree(snapshot, state)
    third.start_daemon()
    wait_until(lambda: "later." in str(third.api.get("/containers/json")), "it runs again", WAIT_S)
    wait_until(lambda: "later" in str(third.api.get("/services")), "it has the log", WAIT_S)
    wait_well(lab, "later", "m3")


def test_a_manager_waits_for_a_port_that_another_program_has(lab):
    third = lab.machines[2]
    third.stop_daemon()
    with process_listening(third, 2377):
        third.start_daemon()
        wait_until(lambda: "2377" in third.api.get("/info")["Swarm"]["Error"], "it says so", WAIT_S)
    wait_until(lambda: third.api.get("/info")["Swarm"]["ControlAvailable"], "it manages", WAIT_S)
    lab.wait_ready(3)


@pytest.mark.release_check
def test_a_manager_that_is_gone_for_good_is_demoted_and_removed(lab):
    first, second, _ = lab.machines
    for name in shoal(first, "service", "ls", "-q").split():
        shoal(first, "service", "rm", name)
    second.kill()
    wait_until(lambda: "m2" in str(first.api.get("/shoal/problems")), "it is missed", WAIT_S)
    removal = advised(lab, "m2", "node rm")
    shoal(first, *advised(lab, "m2", "node demote"))
    shoal(first, *removal)
    wait_until(lambda: "m2" not in str(remedies(lab, "")), "no problem names it", WAIT_S)
