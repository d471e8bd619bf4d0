"""Uses a moved volume as any other, and checks when the way back is still open."""

import re
from pathlib import Path

import pytest

from lab import images
from lab.api import ApiError, wait_until
from lab.cluster import Cluster
from tests.migrate.swarm_stack import STACK
from tests.support.lab.beside_docker import Both
from tests.support.paths import ROOT

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]

SECRET_AND_ENV = "secrets: [pw]\n    environment: [A=1]"


def test_the_files_outlive_deployments_restarts_and_docker(
    cluster: Cluster, tmp_path: Path
) -> None:
    both = Both(cluster, 2)
    first, home = cluster.machines
    both.form_swarm()
    both.load(images.web_archive(tmp_path, 1))
    both.cli("node", "update", "--label-add=disk=ssd", "m2")
    both.cli("secret", "create", "pw", "-", data="herring")
    both.cli("stack", "deploy", "--resolve-image=never", "-c", "-", "app", data=STACK)
    both.wait_in_docker({"app_db": 1})
    cluster.each(lambda machine: both.migrate("node", on=machine))
    volume = home.state_dir / "volumes/app_data"

    def wait_starts(count: int, directory: Path = volume) -> None:
        starts = directory / "_data/starts"
        wait_until(lambda: len(starts.read_text().split()) >= count, f"start {count}", 90)
        assert starts.read_text().split() == ["herring"] * count

    both.migrate("move", "app")
    wait_starts(2)
    both.cli("system", "prune", "--force", "--all", "--volumes", on=home)
    with pytest.raises(ApiError, match="in use"):
        both.docker_of(home).delete("/volumes/app_data")
    both.load(images.web_archive(tmp_path, 1))
    home.stop_daemon()
    home.start_daemon()
    # Without the constraint, and with another variable, so that the task is replaced.
    changed = STACK.replace("node.labels.disk==ssd", "").replace("secrets: [pw]", SECRET_AND_ENV)
    (file := tmp_path / "compose.yaml").write_text(changed)
    both.shoal("stack", "deploy", "--resolve-image=never", "-f", str(file), "app")
    wait_starts(3)
    both.migrate("back", "app")
    wait_starts(4, home.directory / "docker/volumes/app_data")
    assert list((volume / "_data").iterdir()) == []  # so a deployment starts no second database
    both.migrate("move", "app")
    wait_starts(5)

    guide = (ROOT / "docs/guides/from-docker.md").read_text()
    [copy] = re.findall(r"^    # (cp -a .*)$", guide, re.MULTILINE)
    both.shoal("service", "scale", "app_db=0")
    home.exec("sh", "-ec", f"cd {volume}; {copy}")
    both.shoal("service", "scale", "app_db=1")
    wait_starts(6)
    wait_starts(5, home.directory / "docker/volumes/app_data")
    assert "Docker would start without the present files" in both.migrate("back", "app", code=1)

    both.cli("volume", "create", "spare", on=home)
    (home.directory / "docker/volumes/spare/_data/file").write_text("kept")
    assert "app_data: has a directory of its own" in both.migrate("node", on=home)
    both.shoal("volume", "move", "spare", "m1")
    assert (first.state_dir / "volumes/spare/_data/file").read_text() == "kept"
    both.shoal("volume", "rm", "spare.moved-to-m1", on=home)
    assert (home.directory / "docker/volumes/spare/_data/file").read_text() == "kept"
