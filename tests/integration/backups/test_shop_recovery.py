"""Deletes all machines of `examples/shop`, and gets it back with `node add --restore`."""

import json
import shutil
import ssl
import time

import pytest

from lab import routes, stand_ins
from lab.api import wait_until
from lab.pebble import Pebble
from tests.support.backups.backup_servers import sftp_server
from tests.support.lab.shop import COMPOSE_FILE
from tests.support.lab.ssh_lab import Laptop, rent, small_package

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

HOST = "shop.test"
WITH_HOST = f"import os; os.environ['SHOP_HOST'] = {HOST!r}"
PINNED = "services: {db: {deploy: {placement: {constraints: [node.labels.disk == ssd]}}}}"


@pytest.mark.release_check
def test_one_command_brings_the_shop_back_on_empty_machines(cluster, tmp_path):
    cluster.prepare(5, 1)
    old, new, laptop = cluster.machines[:2], cluster.machines[2:], Laptop(cluster)
    cluster.each(lambda machine: machine.start_daemon(), old)
    cluster.each(lambda machine: rent(machine, laptop), new)
    cluster.init(old[0])
    cluster.join(old[1])
    cluster.load(*stand_ins.shop())
    small_package(laptop.home / "shoal.deb")
    (laptop.home / "pinned.yaml").write_text(PINNED)
    files = COMPOSE_FILE, COMPOSE_FILE.with_name("https.yaml"), "pinned.yaml"
    deploy = "stack", "deploy", "--resolve-image=never", *(f"-c{file}" for file in files), "shop"

    def shoal(machine, *words, **more):
        return laptop.shoal("-H", machine.host, *words, change=WITH_HOST, **more)

    def ask(machine, path, put=""):
        return routes.Client(cluster, machine.ip).get(f"{HOST}{path}", tls=trusting, put=put)

    with sftp_server(tmp_path / "sftp", cluster.switch) as server:
        pebble = Pebble(cluster=cluster, directory=tmp_path, lifetime_s=86400)
        with pebble.running():
            pebble.point(HOST, *(machine.ip for machine in old))
            trusting = ssl.create_default_context(cadata=pebble.root())
            authority = "--authority", pebble.url, "--authority-ca", pebble.ca_file
            shoal(old[0], "certificate", "enable", "--accept-terms", *authority)
            shoal(old[0], "node", "update", "--label-add", "disk=ssd", old[1].name)
            for name in ("shop_db_password", "shop_redis_password"):
                shoal(old[0], "secret", "create", name, "-", typed=f"the {name}")
            shoal(old[0], *deploy)
            wait_until(lambda: ask(old[0], "/orders/1", "herring").status == 201, "an order", 180)
        assert ask(old[0], "/notes/1", "Enjoy").status == 201
        shoal(old[0], "access", "add", "ci", "--role", "view", "--out", "ci")
        shoal(old[0], "backup", "enable", *server.arguments, "--kit", "kit")
        for machine in old:
            machine.kill()
            shutil.rmtree(machine.state_dir)

        add = "node", "add", "--new-cluster", "--package=shoal.deb", "--restore=kit"
        add = *add, *(f"root@{machine.ip}" for machine in new)
        said = laptop.shoal(*add, "--restore-version=/cluster=1999", code=1)
        assert "the cluster has no version '1999'" in said
        assert "No cluster was created." in said
        assert new[0].api.get("/info")["Swarm"]["LocalNodeState"] == "inactive"
        cluster.load(*stand_ins.shop())  # a lab has no registry for the public images
        began = time.monotonic()
        said = laptop.shoal(*add)
        print(f"{said}\nThe restore took {time.monotonic() - began:.0f} s.")  # noqa: T201
        assert "The data of " in said
        assert f"Point the DNS records of {HOST} to {new[0].ip}" in said

        for machine in new:
            wait_until(lambda m=machine: ask(m, "/orders").status == 200, "it answers", 60)
            assert json.loads(ask(machine, "/orders").text) == {"1": "herring"}
        assert json.loads(ask(new[0], "/notes/1").text) == "Enjoy"
        assert json.loads(ask(new[0], "/to-ship").text) == ["1"]
        access = (
            "--tlsverify",
            "--tlscacert=ci/ca.pem",
            "--tlscert=ci/cert.pem",
            "--tlskey=ci/key.pem",
        )
        assert "shop_db" in laptop.shoal("-H", f"tcp://{new[1].ip}:2376", *access, "service", "ls")
        assert "o problems" in shoal(new[0], "why")
        assert ask(new[0], "/orders/2", "cod").status == 201
        assert "restoring" not in laptop.shoal(*add)
        shoal(new[0], *deploy)
        assert json.loads(ask(new[0], "/orders").text) == {"1": "herring", "2": "cod"}
    for machine in new:
        assert "Traceback" not in machine.log.read_text()
