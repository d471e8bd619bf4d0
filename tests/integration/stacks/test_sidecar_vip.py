"""Turns a running service into a sidecar and back, while a client keeps its old address."""

import subprocess
import sys

import pytest

from lab import images
from lab.api import wait_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(230), pytest.mark.release_check]


def test_the_vip_of_a_service_that_becomes_a_sidecar_still_leads_to_it(cluster):
    cluster.up(1)
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))
    [machine] = cluster.machines
    apart = """
services:
  vpn: {image: busybox, init: true, hostname: owner, command: [sleep, "9999"]}
  front: {image: busybox, init: true, command: [sleep, "9999"]}
  app:
    image: busybox
    init: true
    command: [nc, -ll, -p, "80", -e, hostname]
"""

    def shoal(*words, text="", check=True):
        command = [sys.executable, "-m", "cli.main", "-H", machine.host, *words]
        options = {"capture_output": True, "text": True, "timeout": 120}
        return subprocess.run(command, input=text, check=check, **options).stdout

    def ask(host):
        return shoal("service", "exec", "s_front", "nc", "-w3", host, "80", check=False).strip()

    deploy = "stack", "deploy", "--resolve-image=never", "-f-", "s"
    shoal(*deploy, text=apart)
    vip = machine.api.get("/services/s_app")["Endpoint"]["VirtualIPs"][0]["Addr"].split("/")[0]
    shoal(*deploy, text=apart + "    network_mode: service:vpn\n")
    assert ask(vip) == ask("app") == "owner"
    shoal("service", "update", "--hostname=next", "s_vpn")
    wait_until(lambda: ask(vip) == "next", "the VIP leads to the owner's next task", 30)
    shoal(*deploy, text=apart)
    assert ask(vip) not in ("", "owner", "next")
