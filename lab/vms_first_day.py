"""The way of docs/guides/first-day.md on virtual machines, with `examples/shop` as the project."""

import json
import os
import shlex
import shutil
import ssl
import subprocess
import sys
from pathlib import Path

import click

from common.model.routes import NETWORK_NAME
from lab import routes, stand_ins
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.pebble import Pebble
from lab.vm_image import PROJECT
from lab.vm_machine import VirtualMachine

HOST = "shop.test"
_PORT = 8081  # the shop's usual port is that of the scenario's service
_ORDER, _ITEM = "1", "herring"


class FirstDay:
    """A user outside the machines, who reaches them by ssh. Methods raise LabError."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._home = cluster.directory / "user"
        self.pebble = Pebble(cluster=cluster, directory=self._home, lifetime_s=90 * 86400)

    def add_nodes(self, package: Path) -> None:
        machines = self._cluster.machines
        assert isinstance(machines[0], VirtualMachine)
        self._home.mkdir(exist_ok=True)
        ssh = self._home / "ssh"  # comes first in the PATH, and has the machines' key
        real = shlex.join([shutil.which("ssh") or "ssh", *machines[0].ssh()[1:]])
        ssh.write_text(f'#!/bin/sh\nexec {real} "$@"\n')
        ssh.chmod(0o755)
        if patience() > 1:
            self._cluster.each(_slow_elections)
        logins = (f"root@{machine.ip}" for machine in machines)
        self._shoal("node", "add", "--new-cluster", "--package", str(package), *logins)
        self._cluster.boot(len(machines))  # waits until their sockets are forwarded to here
        self._cluster.wait_ready(len(machines))

    def prepare_shop(self) -> None:
        """Provide what the Internet would, and the shop's secrets. `pebble` must be running."""
        self._cluster.load(*stand_ins.shop())
        self.pebble.point(HOST, *(machine.ip for machine in self._cluster.machines))
        authority = "--authority", self.pebble.url, "--authority-ca", self.pebble.ca_file
        self._shoal("certificate", "enable", "--accept-terms", *authority)
        for name in ("shop_db_password", "shop_redis_password"):
            self._shoal("secret", "create", name, "-", given=os.urandom(16).hex())

    def deploy_shop(self) -> None:
        """Build and deploy the shop, and place an order by HTTPS."""
        times = {"start_interval": 0.5, "interval": 10, "timeout": 15, "start_period": 120}
        slow = {"healthcheck": {key: f"{s * patience():g}s" for key, s in times.items()}}
        more = self._home / "more.yaml"
        services = dict.fromkeys(("web", "app", "db", "redis"), slow)
        networks = {"front": {"driver_opts": {"encrypted": ""}}}
        more.write_text(json.dumps({"services": services, "networks": networks}))
        files = "examples/shop/compose.yaml", "examples/shop/https.yaml", str(more)
        options = "--resolve-image", "never", "--timeout", f"{120 * patience():g}s"
        self._shoal("stack", "deploy", *options, *(f"-c{file}" for file in files), "shop")
        first = self._cluster.machines[0]
        self._shoal("-H", f"ssh://root@{first.ip}", "route", "ls")
        for name in ("shop_front", NETWORK_NAME):
            if "encrypted" not in (first.api.get(f"/networks/{name}")["Options"] or {}):
                raise LabError(f"the network {name} is not encrypted")
        wait_until(lambda: self._ask(first, f"/{_ORDER}", _ITEM).status == 201, "an order", 60, 1)
        self.wait_order_shown()

    def wait_order_shown(self) -> None:
        """Wait until each machine shows the order by HTTPS, with a certificate from `pebble`."""

        def shows(machine: Machine) -> bool:
            answer = self._ask(machine)
            if answer.status != 200:
                raise LabError(f"{machine.name}: {answer}")
            return bool(json.loads(answer.text) == {_ORDER: _ITEM})

        machines = self._cluster.machines
        wait_until(lambda: all(map(shows, machines)), "each machine shows the order", 120, 1)
        click.echo(f"https://{HOST}/orders shows the order on each machine")

    def _ask(self, machine: Machine, path: str = "", put: str = "") -> routes.Answer:
        trusting = ssl.create_default_context(cadata=self.pebble.root())
        client = routes.Client(self._cluster, machine.ip)
        return client.get(f"{HOST}/orders{path}", tls=trusting, put=put)

    def _shoal(self, *words: str, given: str = "") -> None:
        click.echo(f"$ shoal {shlex.join(words)}")
        variables = [f"PATH={self._home}:{os.environ['PATH']}"]
        # The forwarded socket: with ssh://, each request would start Python on the machine.
        variables += [f"SHOAL_HOST={self._cluster.machines[0].host}"]
        variables += [f"SHOP_HOST={HOST}", f"SHOP_PORT={_PORT}"]
        command = ["env", *variables, sys.executable, "-m", "cli.main", *words]
        entered = self._cluster.switch.enter(command, PROJECT)
        if subprocess.run(entered, input=given.encode(), check=False).returncode:
            raise LabError(f"shoal {shlex.join(words)} failed")


def _slow_elections(machine: Machine) -> None:
    """Keep emulated managers from electing all the time. The installation keeps this file."""
    times = {"heartbeat_ms": 100, "election_min_ms": 500, "election_max_ms": 1000}
    text = "[raft]\n" + "".join(f"{key} = {ms * patience():.0f}\n" for key, ms in times.items())
    machine.exec("sh", "-c", 'mkdir -p /etc/shoal; printf %s "$0" >/etc/shoal/shoald.toml', text)
