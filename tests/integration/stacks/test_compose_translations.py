"""Deploys a file with the habits of Compose on a real node, and reboots that."""

import subprocess
import sys

import pytest

from lab import images
from lab.api import wait_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

STACK = """
services:
  setup: {image: busybox, command: ["true"]}
  app.test:
    image: busybox
    hostname: inner
    entrypoint: []
    command: [sh, -c, "echo start >>/data/log; trap 'exit 0' TERM; sleep 9999 & wait"]
    shm_size: 100m
    volumes: [/data, "/var/run/docker.sock:/docker.sock"]
    deploy: {update_config: {monitor: 1s}}
  beside:
    image: busybox
    network_mode: service:app.test
    init: true
    command: [nc, -ll, -p, "81", -e, hostname]
    deploy: {update_config: {monitor: 1s}}
networks: {default: {driver: bridge}}
"""
FAULTY = STACK.replace('["true"]', "[a], privileged: true, volumes: ['/no/a.conf:/a:ro']")
DEPLOY = "stack", "deploy", "--resolve-image=never", "-f-", "s"


def test_a_compose_file_keeps_its_meaning_through_a_reboot(cluster):
    cluster.up(1)
    [machine] = cluster.machines
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))

    def shoal(*words, text="", code=0):
        command = [sys.executable, "-m", "cli.main", "-H", machine.host, *words]
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=120)
        assert code in (None, done.returncode), done.stderr
        return done.stdout + done.stderr

    def inside(script, code=0):
        return shoal("service", "exec", "s_app-test", "sh", "-c", script, code=code)

    said = shoal(*DEPLOY, text=FAULTY, code=1)
    for words in ("add: --docker-socket m1", "service_rights", "has /no/a.conf"):
        assert words in said
    assert machine.api.get("/services") == []

    shoal(*DEPLOY, "--docker-socket=m1", text=STACK)
    assert "102400" in inside("test -S /docker.sock && df -k /dev/shm")
    shoal("run", "--rm", "--network=s_default", "busybox", "true")
    said = shoal(*DEPLOY, text=STACK)
    assert "Nothing differs" in said
    assert "Note" not in said

    machine.reboot()
    wait_until(lambda: inside("cat /data/log", None) == "start\n" * 2, "it runs again", 120)
    wait_until(lambda: inside("nc 127.0.0.1 81", None) == "inner\n", "its sidecar answers", 60)
    shoal(*DEPLOY, text=STACK.replace("100m", "200m"))
    assert inside("cat /data/log") == "start\n" * 3
    assert len(shoal("service", "ps", "-q", "s_setup").split()) == 1
