"""Checks that a stack of the last release keeps its protections in a mixed cluster, and after."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lab import images, release, routes
from lab.api import wait_until
from lab.release import LAST
from lab.upgrade import PRESENT, Upgrade
from tests.support.lab.hidden_files import hide_from_machines, laptop_directory

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

COMPOSE = """
x-web: &web
  image: %s
  stop_signal: SIGKILL
  environment: {KEY: "${KEY}"}
services:
  shop:
    <<: *web
    volumes: [./app.conf:/app.conf:ro]
    deploy:
      update_config: {monitor: 1s}
      labels:
        shoal.route: shop.test:80, closed.test:80, staff=staff.test:80
        shoal.route.staff.allow: 192.0.2.1
  admin:
    <<: *web
    deploy:
      update_config: {monitor: 1s}
      labels: {shoal.route: "admin.test:80", shoal.route.allow: 192.0.2.1}
  office:
    <<: *web
    deploy:
      update_config: {monitor: 1s}
      labels: {shoal.route: "office.test:80", shoal.route.allow: 192.168.0.0/16}
"""
# The lab's switch is in 192.168.0.0/16, so it may enter office.test, also during its maintenance.
STATUSES = {
    "shop.test": 200,
    "closed.test": 503,
    "staff.test": 403,
    "admin.test": 403,
    "office.test": 200,
}


@pytest.mark.parametrize("first", ["manager", "worker"])
def test_routes_variables_and_expiry_outlast_the_upgrade(
    upgrade: Upgrade, releases: Path, first: str
) -> None:
    def shoal(version: str, line: str) -> str:
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", *line.split()],
            cwd=release.PRESENT if version == PRESENT else releases / version,
            env=os.environ | {"SHOAL_HOST": manager.host},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout

    def wait_for_statuses(expected: dict[str, int]) -> None:
        clients = [routes.Client(cluster, machine.ip) for machine in cluster.machines]
        wait_until(
            lambda: all(
                client.get(host).status == status
                for client in clients
                for host, status in expected.items()
            ),
            f"each proxy answers {expected}",
            60,
        )

    def switch_maintenance(version: str) -> None:
        """A restarted daemon's proxy keeps its old table, so only a change shows the new one."""
        shoal(version, "route maintenance off closed.test")
        wait_for_statuses(STATUSES | {"closed.test": 200})
        shoal(version, "route maintenance on closed.test")
        wait_for_statuses(STATUSES)

    def expiry() -> str:
        [stack] = manager.api.get("/shoal/stacks")
        return stack["ExpiresAt"]

    cluster = hide_from_machines(upgrade.cluster)
    upgrade.up(LAST, machines=2, managers=1)
    cluster.load(images.web_archive(cluster.directory, 1))
    manager, worker = cluster.machines
    checkout = laptop_directory(cluster) / "site"
    checkout.mkdir(parents=True)
    (checkout / "compose.yaml").write_text(COMPOSE % images.web_name(1))
    (checkout / "app.conf").write_text("a setting")
    (checkout / ".env").write_text("KEY=live\n")
    deploy = f"stack deploy --resolve-image never -f {checkout}/compose.yaml site"
    shoal(LAST, f"{deploy} --expires 7d")
    shoal(LAST, "route maintenance on closed.test")
    shoal(LAST, "route maintenance on --allow 192.168.0.0/16 office.test")
    wait_for_statuses(STATUSES)
    tasks = upgrade.tasks()
    expires_at = expiry()

    for machine in [manager, worker] if first == "manager" else [worker, manager]:
        upgrade.change(machine, PRESENT)
        wait_for_statuses(STATUSES)
        for version in (LAST, PRESENT):
            switch_maintenance(version)
    upgrade.finish()
    assert expiry() == expires_at

    for version in (LAST, PRESENT):
        shoal(version, deploy)
    assert upgrade.tasks() == tasks
    (checkout / ".env").write_text("KEY=renewed\n")
    shoal(LAST, deploy)
    assert "KEY=renewed" in shoal(PRESENT, "service exec site_shop env").split()
    wait_for_statuses(STATUSES)
