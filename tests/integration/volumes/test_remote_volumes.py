"""Lists and removes the volumes of all nodes through a manager that does not lead."""

import json
import re
import subprocess
import sys

import pytest

from lab import images
from lab.api import wait_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(240)]

STACK = """
services:
  db:
    image: busybox:latest
    command: [sh, -c, "echo 1234 >/data/rows; trap 'sleep 2; exit' TERM; sleep 9999 & wait"]
    volumes: ["data:/data", "kept:/kept"]
    deploy: {{placement: {{constraints: [node.role == worker]}}}}
  seed:
    image: busybox:latest
    command: ["true"]
    volumes: ["seeds:/seeds"]
    deploy: {{mode: replicated-job, placement: {{constraints: [node.hostname == m3]}}}}
volumes: {{data: {{}}, seeds: {{}}, kept: {kept}}}
"""


@pytest.mark.release_check
def test_volumes_are_listed_and_removed_through_any_manager(cluster, tmp_path):
    cluster.up(3, managers=2)
    _, follower, worker = cluster.machines
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))

    def shoal(line, code=0, text=None):
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", "-H", follower.host, *line.split()],
            input=text,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=90,
        )
        assert done.returncode == code, (line, done.stdout)
        return done.stdout

    def on_worker():
        return sorted(volume["Name"] for volume in worker.api.get("/volumes")["Volumes"])

    (tmp_path / "env").write_text("KEY=of-the-files")
    deploy = f"stack deploy --resolve-image never --env-file {tmp_path}/env -f - s"
    for kept in ("{}", "{external: true, name: s_kept}"):
        shoal(deploy, text=STACK.format(kept=kept))
    lines = shoal("volume ls --all-nodes -f name=s_data --format json").splitlines()
    (copy,) = map(json.loads, lines)
    assert (copy["Node"], copy["State"], copy["Services"]) == ("m3", "home", ["s_db"])
    assert (copy["Size"], copy["IsMeasured"], bool(copy["ChangedAt"])) == (5, True, True)
    assert "shoal volume rm --node m3 s_data" in shoal("volume rm s_data", 1)
    assert "shoal service scale s_db=0" in shoal("volume rm --node m3 s_data", 1)

    shoal("volume rm --node m3 s_seeds")  # the container of the completed job still had it
    assert on_worker() == ["s_data", "s_kept"]

    said = shoal("node drain --wait m3")
    assert "s_db: a task will not run" in said
    assert "drained, but s_db waits" in said
    shoal("node activate m3")
    wait_until(lambda: worker.api.get("/containers/json"), "s_db runs again", 60)

    assert "these volumes stay: s_data (m3)." in shoal("stack rm s")
    assert shoal("stack env get s KEY") == "of-the-files\n"
    assert "- remove volume s_data (m3)" in shoal("stack rm --volumes s")
    assert "not found" in shoal("stack env get s KEY", 1)
    assert on_worker() == ["s_kept"]
    assert shoal("volume ls --all-nodes -q") == "s_kept\n"
    record = re.compile(r" remove +volume s_data +s ")
    wait_until(lambda: record.search(shoal("audit")), "the audit log has it, with its stack", 30)
