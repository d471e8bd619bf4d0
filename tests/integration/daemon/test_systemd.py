"""Tests how the daemon ends as a systemd service when its machine stops."""

import subprocess
import sys
from pathlib import Path

import pytest

from lab import images
from lab.cluster import Cluster
from tests.support.lab.user_systemd import UserSystemd, needs_systemd

pytestmark = [pytest.mark.root, pytest.mark.timeout(300), needs_systemd]

# As hangs.service never finishes its start, systemd reports a booting machine until the end.
UNITS = {
    "basic.target": "[Unit]\nDescription=basics",
    "default.target": "[Unit]\nWants=shoald.service hangs.service\nAfter=hangs.service",
    "hangs.service": "[Service]\nType=oneshot\nExecStart=/bin/sleep infinity",
}
# After its stop signal, this program needs longer than systemd gives the daemon to stop.
PROGRAM = "trap 'sleep 4; touch /told/ended; exit' TERM; while :; do sleep 0.1; done"


def test_a_shutdown_during_the_boot_waits_for_containers_to_stop(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.prepare(1)
    (machine,) = cluster.machines
    (tmp_path / "told").mkdir()
    systemd = UserSystemd(machine, tmp_path, UNITS)
    machine.api.load(images.web_archive(tmp_path, 1))
    run = f"run --detach --stop-timeout 60 --volume {tmp_path}/told:/told --entrypoint sh"
    shoal = (sys.executable, "-m", "cli.main", "-H", machine.host)
    subprocess.run([*shoal, *run.split(), images.web_name(1), "-c", PROGRAM], check=True)
    systemd.exit()
    assert (tmp_path / "told/ended").exists()
