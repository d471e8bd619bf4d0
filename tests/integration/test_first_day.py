"""Types the commands of docs/guides/first-day.md on a lab with sshd, HAProxy and pebble.

All machines limit logins. m1 and m2 have hand-written firewalls. m1 and m3 are in their first
boot.
"""

import contextlib
import re
import shlex
import ssl
import subprocess
import sys

import pytest

from lab import images, routes
from lab.api import wait_until
from lab.pebble import Pebble
from tests.support.lab import stock_images
from tests.support.lab.ssh_lab import Laptop, rent, small_package
from tests.support.paths import ROOT

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

GUIDE = (ROOT / "docs/guides/first-day.md").read_text()
HOST = "app.shop.test"
FIREWALLS = {
    "m1": ("/etc/iptables/rules.v4", stock_images.REJECTING),
    "m2": ("/etc/nftables.conf", stock_images.DROPPING),
}
DOCKERFILE = """FROM busybox:latest
COPY index.html /site/
HEALTHCHECK --interval=1m --start-period=2m --start-interval=200ms CMD nc 127.0.0.1 8000 -e true
STOPSIGNAL KILL
CMD ["httpd", "-f", "-p", "8000", "-h", "/site"]
"""


@pytest.mark.release_check
def test_six_steps_lead_from_a_compose_file_to_https(cluster, tmp_path):
    guide = GUIDE.replace("203.0.113.", "192.168.231.").replace("app.example.com", HOST)
    lines = [shlex.split(line) for line in re.findall(r"^    \$ (.+)", guide, re.MULTILINE)]
    install, add, export, deploy, list_routes, why = lines
    assert install[0] == "pipx"  # test_wheel.py installs the command
    cluster.prepare(3)
    laptop = Laptop(cluster)
    cluster.each(lambda machine: rent(machine, laptop))
    small_package(laptop.home / "shoal.deb")
    (laptop.home / "compose.yaml").write_text(guide.split("```")[1].removeprefix("yaml"))
    (laptop.home / "Dockerfile").write_text(DOCKERFILE)
    (laptop.home / ".dockerignore").write_text("*\n!index.html\n")

    def shoal(*words):
        return laptop.shoal("-H", export[1].removeprefix("SHOAL_HOST="), *words)

    pebble = Pebble(cluster=cluster, directory=tmp_path, lifetime_s=86400)
    add = [*add[1:], "--package", "shoal.deb"]
    apt = stock_images.RealApt(cluster.machine("m3"))
    for name, firewall in FIREWALLS.items():
        stock_images.add_firewall(cluster.machine(name), *firewall)
    with pebble.running(), contextlib.ExitStack() as limit:
        with stock_images.limited_ssh(*cluster.machines):
            _the_first_boot_is_waited_for(cluster.machines[0], laptop, add, apt)
            _only_a_run_with_haproxy_succeeds(cluster, laptop, add, apt)
        limit.enter_context(stock_images.limited_ssh(*cluster.machines))
        cluster.load(images.busybox(cluster.directory / "busybox.tar"))  # a lab has no registry
        pebble.point(HOST, *(machine.ip for machine in cluster.machines))
        authority = "--authority", pebble.url, "--authority-ca", pebble.ca_file
        shoal("certificate", "enable", "--accept-terms", *authority)
        trusting = ssl.create_default_context(cadata=pebble.root())

        def page(machine):
            with routes.Client(cluster, machine.ip).connect(HOST, tls=trusting) as connection:
                return routes.ask(connection, HOST).text

        def shows(text):
            try:
                return all(page(machine) == text for machine in cluster.machines)
            except OSError:
                return False

        for text in ("first", "second"):
            (laptop.home / "index.html").write_text(text)
            said = shoal(*deploy[1:], "--resolve-image", "never")
            assert f"{HOST} answers" in said
            wait_until(lambda text=text: shows(text), f"each node shows the {text} page", 180)
        assert re.search(rf"{HOST} +shop_web .*valid", shoal(*list_routes[1:]))
        limit.close()
        wait_until(lambda: "o problems" in shoal(*why[1:]), "all is well", 180, 1)
    _restore_brings_the_certificate_back(cluster, tmp_path)


def _the_first_boot_is_waited_for(first, laptop, add, apt):
    """The run then ends at the firewalls, because nobody agrees to open them."""
    cloud_init = first.directory / "bin/cloud-init"
    cloud_init.write_text("#!/bin/sh\necho status: running\n")
    cloud_init.chmod(0o755)
    with apt.lock("/var/lib/dpkg/lock-frontend"):
        with apt.lock("/var/lib/apt/lists/lock"):
            process, said = laptop.start(*add), ""
            process.stdin.close()
            while said.count("waiting") < 2 and (line := process.stdout.readline()):
                said += line
            assert "apt is busy: Could not get lock /var/lib/apt/lists/lock" in said
            assert "cloud-init still runs" in said
            assert not (first.directory / "apt.log").exists()
            cloud_init.unlink()
        wait_until(lambda: apt.installations() > 1, "apt is tried again", 120)
    with process:
        said += process.stdout.read()
    assert process.returncode == 1, said
    for chain in ("INPUT of iptables", "inet mine in of nftables"):
        assert f"the chain {chain} keeps 2377/tcp and 4789/udp closed" in said, said


def _only_a_run_with_haproxy_succeeds(cluster, laptop, add, apt):
    third = cluster.machine("m3")
    third.exec("sh", "-ec", "test -x /usr/sbin/haproxy; dpkg --purge haproxy; apt-get clean")
    apt.source.rename(hidden := apt.source.with_name("hidden"))
    said = laptop.shoal(*add, code=1)
    assert re.search(r"E: .*haproxy.*\n(.*\n)*.*the installation failed", said), said
    hidden.rename(apt.source)
    assert "installing haproxy" in laptop.shoal(*add, typed="y\ny\n")
    third.exec("test", "-x", "/usr/sbin/haproxy")
    for name, (file, _) in FIREWALLS.items():
        machine = cluster.machine(name)
        stock_images.load_firewall(machine, file)
        assert "firewall: the chain" not in machine.exec(
            "sh", "-c", f"{machine.directory}/bin/shoal check || true"
        )


def _restore_brings_the_certificate_back(cluster, directory):
    """All machines are lost, and the authority no longer answers."""

    def shoal(machine, *words):
        command = [sys.executable, "-m", "cli.main", "-H", machine.host, *words]
        return subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout

    old, key, backup = cluster.machines[0], directory / "key", directory / "backup"
    certificate = routes.Client(cluster, old.ip).shown_certificate(HOST)
    assert certificate
    key.write_bytes(shoal(old, "swarm", "backup-key", "--quiet"))
    backup.write_bytes(shoal(old, "swarm", "backup"))
    cluster.each(lambda machine: machine.kill())
    new = cluster.add_machine()
    shoal(new, "swarm", "restore", "--key-file", key, backup)
    client = routes.Client(cluster, new.ip)
    wait_until(lambda: client.shown_certificate(HOST) == certificate, "it is served again", 180)
