"""The way of docs/guides/first-day.md on virtual machines, with `examples/shop` as the project."""

import contextlib
import functools
import json
import os
import shlex
import shutil
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click

from common.model.proxy_network import NETWORK_NAME
from lab import routes, stand_ins
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.pebble import Pebble
from lab.scenario import Answers, RunningLoad, total
from lab.vm.vm_image import PROJECT
from lab.vm.vm_machine import VirtualMachine
from lab.vms import patient_shop

HOST = "shop.test"
_PORT = 8081  # the shop's usual port is that of the scenario's service
_PAUSE_S = 0.1  # time between two requests of a visitor
# The program `shoal`. Its deadlines for joins are those for real machines, and no flag sets them.
# A daemon waits 10 s for its certificate, and the lab cannot extend that. An emulated manager takes
# longer to sign two at once, so emulated machines join one by one.
_PATIENT_SHOAL = """
import sys
import threading
from cli.machines import cluster_join
from cli.main import main

def join_alone(*arguments, join=cluster_join.init_or_join, lock=threading.Lock()):
    with lock:
        return join(*arguments)

sys.argv[0] = "shoal"
cluster_join.WAIT_S *= {patience}
cluster_join.PROBE_S *= {patience}
if {patience} > 1:
    cluster_join.init_or_join = join_alone
main()
"""


class FirstDay:
    """A user outside the machines, who reaches them by ssh. Methods raise LabError."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._home = cluster.directory / "user"
        self._shop = self._home / "shop"
        self._orders: dict[str, str] = {}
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
        programs = "haproxy -v && restic version"
        self._cluster.each(lambda machine: machine.exec("sh", "-c", programs))
        click.echo("Each machine has HAProxy and restic.")

    def upgrade_nodes(self, package: Path) -> None:
        logins = (f"root@{machine.ip}" for machine in self._cluster.machines)
        options = "--backup-dir", str(self._home), "--timeout", f"{60 * patience():g}s"
        self._shoal("node", "upgrade", "--package", str(package), *options, *logins)

    def prepare_shop(self) -> None:
        """Provide what the Internet would, and the shop's secrets. `pebble` must be running."""
        self._cluster.load(*stand_ins.shop())
        self.pebble.point(HOST, *(machine.ip for machine in self._cluster.machines))
        authority = "--authority", self.pebble.url, "--authority-ca", self.pebble.ca_file
        self._shoal("certificate", "enable", "--accept-terms", *authority)
        for name in ("shop_db_password", "shop_redis_password"):
            self._shoal("secret", "create", name, "-", given=os.urandom(16).hex())

    def deploy_shop(self) -> None:
        """Build and deploy a copy of the shop, and place an order by HTTPS."""
        patient_shop.copy_to(self._shop)
        networks = {"front": {"driver_opts": {"encrypted": ""}}}
        more = {"services": patient_shop.overrides(), "networks": networks}
        (self._shop / "more.yaml").write_text(json.dumps(more))
        self._deploy()
        first = self._cluster.machines[0]
        self._shoal("-H", f"ssh://root@{first.ip}", "route", "ls")
        for name in ("shop_front", NETWORK_NAME):
            if "encrypted" not in (first.api.get(f"/networks/{name}")["Options"] or {}):
                raise LabError(f"the network {name} is not encrypted")
        self._order("herring")
        self.wait_orders_shown()

    def deploy_changed_shop(self) -> None:
        """Deploy new code of the app, and place another order."""
        for code in self._shop.glob("app/*.py"):
            code.write_text(code.read_text().replace('os.environ["SHOP_RELEASE"]', '"2"'))
        self._deploy()
        self._check_version("2")
        self._order("mackerel")

    def roll_back_shop(self) -> None:
        self._shoal("stack", "rollback", "--timeout", f"{120 * patience():g}s", "shop")
        self._check_version("1")

    @contextlib.contextmanager
    def visitor(self, machine: Machine) -> Iterator[RunningLoad]:
        """Ask `machine` for the orders by HTTPS within this context, and repeat no request."""
        load, stop = RunningLoad(), threading.Event()

        def visit() -> None:
            while True:
                began = time.monotonic()
                answer = self._ask(machine, "/orders")
                seconds = time.monotonic() - began
                if answer.status == 200 and "herring" in answer.text:
                    one = Answers(answers={"orders": 1}, slowest_s=seconds)
                else:
                    click.echo(f"A request to {machine.name} failed: {answer}")
                    one = Answers(failures={str(answer): 1}, slowest_s=seconds)
                load.answers = total((load.answers, one))
                if stop.wait(_PAUSE_S * patience()):
                    return

        with ThreadPoolExecutor(1) as thread:
            visiting = thread.submit(visit)
            try:
                yield load
            finally:
                stop.set()
            visiting.result()
        if load.answers.failed:  # the machines' journals lack what the containers print
            for service in ("shop_web", "shop_app"):
                self._shoal("service", "logs", "--timestamps", service)

    def wait_orders_shown(self) -> None:
        """Wait until each machine shows all orders by HTTPS, with a certificate from `pebble`."""

        def shown() -> bool:
            return all(self._get(one, "/orders") == self._orders for one in self._cluster.machines)

        wait_until(shown, "each machine shows the orders", 120, 1)
        click.echo(f"https://{HOST}/orders shows on each machine: {json.dumps(self._orders)}")

    def _deploy(self) -> None:
        files = (f"-c{self._shop}/{name}.yaml" for name in ("compose", "https", "more"))
        options = "--resolve-image", "never", "--timeout", f"{120 * patience():g}s"
        self._shoal("stack", "deploy", *options, *files, "shop")

    def _order(self, item: str) -> None:
        first, number = self._cluster.machines[0], str(len(self._orders) + 1)
        path = f"/orders/{number}"
        wait_until(lambda: self._ask(first, path, item).status == 201, "an order", 60, 1)
        self._orders[number] = item

    def _check_version(self, version: str) -> None:
        for machine in self._cluster.machines:
            if (found := self._get(machine, "/")) != {"release": version}:
                raise LabError(f"{machine.name} answers {found}, not with version {version}")

    def _get(self, machine: Machine, path: str) -> object:
        answer = self._ask(machine, path)
        if answer.status != 200:
            raise LabError(f"{machine.name}: {answer}")
        return json.loads(answer.text)

    def _ask(self, machine: Machine, path: str, put: str = "") -> routes.Answer:
        client = routes.Client(self._cluster, machine.ip)
        return client.get(f"{HOST}{path}", tls=self._trusting, put=put)

    @functools.cached_property
    def _trusting(self) -> ssl.SSLContext:
        return ssl.create_default_context(cadata=self.pebble.root())

    def _shoal(self, *words: str, given: str = "") -> None:
        click.echo(f"$ shoal {shlex.join(words)}")
        variables = [f"PATH={self._home}:{os.environ['PATH']}"]
        # The forwarded socket: with ssh://, each request would start Python on the machine.
        variables += [f"SHOAL_HOST={self._cluster.machines[0].host}"]
        variables += [f"SHOP_HOST={HOST}", f"SHOP_PORT={_PORT}"]
        program = _PATIENT_SHOAL.format(patience=patience())
        command = ["env", *variables, sys.executable, "-c", program, *words]
        entered = self._cluster.switch.enter(command, PROJECT)
        if subprocess.run(entered, input=given.encode(), check=False).returncode:
            raise LabError(f"shoal {shlex.join(words)} failed")


def _slow_elections(machine: Machine) -> None:
    """Keep emulated managers from electing all the time. The installation keeps this file."""
    times = {"heartbeat_ms": 100, "election_min_ms": 500, "election_max_ms": 1000}
    text = "[raft]\n" + "".join(f"{key} = {ms * patience():.0f}\n" for key, ms in times.items())
    machine.exec("sh", "-c", 'mkdir -p /etc/shoal; printf %s "$0" >/etc/shoal/shoald.toml', text)
