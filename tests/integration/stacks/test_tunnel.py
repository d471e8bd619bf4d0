"""Puts an app behind a real tunnel, and looks where each of its packets arrives from."""

import contextlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.images import File

pytestmark = [pytest.mark.root, pytest.mark.timeout(230), pytest.mark.release_check]
SETTINGS = {"service_rights": ["devices"]}

INSIDE = "192.0.2.2"  # the client's address in the tunnel
# Like OpenVPN with redirect-gateway, it replaces the default route, and restores it when it is
# stopped. The pauses give a sidecar that runs too early or too long the time to show that.
VPN = f"""#!/bin/sh
gateway=$(ip route | awk '/^default/ {{print $3}}')
echo control | socat -u - UDP-SENDTO:$SITE:9000
sleep 1
socat -u TUN:{INSIDE}/24,up,tun-name=tun0 UDP-SENDTO:$SERVER:1194 &
ip route add $SERVER via $gateway
until ip route replace default dev tun0; do sleep 0.1; done
trap 'ip route replace default via $gateway; sleep 1; exit' TERM
touch /connected
wait
"""
APP = """#!/bin/sh
trap 'sleep 1; exit' TERM
nc -ll -p 80 -e echo $VERSION &
while sleep 0.02; do echo $HOSTNAME; done | socat -u - UDP-SENDTO:$SITE:9000 &
wait
"""
SITE = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 9000))
while True:
    data, (source, _) = server.recvfrom(9000)
    print(source, data.split()[0].decode(), flush=True)
"""
STACK = """
services:
  vpn:
    image: tunnel
    command: [/vpn]
    environment: {{SITE: {site}, SERVER: {server}, VERSION: v{vpn}}}
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    ports: ["8080:80"]
    healthcheck: {{test: [CMD, test, -e, /connected], interval: 1s, start_period: 30s}}
  app:
    image: tunnel
    command: [/app]
    environment: {{SITE: {site}, VERSION: v{app}}}
    network_mode: service:vpn
    depends_on: {{vpn: {{condition: service_healthy}}}}
    deploy: {{placement: {{constraints: [node.role==worker]}}}}
"""


def tunnel_image(directory):
    socat = Path(shutil.which("socat"))
    files = {str(path)[1:]: File(path.read_bytes(), 0o755) for path in images.libraries(socat)}
    programs = {"bin/socat": socat.read_bytes(), "vpn": VPN.encode(), "app": APP.encode()}
    files |= {name: File(data, 0o755) for name, data in programs.items()}
    layers = [images.base_layer(), images.layer(files)]
    return images.archive(directory / "tunnel.tar", "tunnel:latest", layers, {"Env": [images.PATH]})


@contextlib.contextmanager
def running(switch, argv, **options):
    with switch.popen(argv, **options) as process:
        try:
            yield
        finally:
            process.kill()


def test_no_packet_passes_the_tunnel_in_a_crash_an_update_and_the_loss_of_a_node(cluster):
    cluster.up(3, managers=1)
    cluster.load(tunnel_image(cluster.directory))
    manager, switch, log = cluster.machines[0], cluster.switch, cluster.directory / "packets"
    server, site = switch.address.ip, switch.address.ip - 1
    switch.run(["ip", "address", "add", f"{site}/32", "dev", "lo"])

    def shoal(*words, text=""):
        command = [sys.executable, "-m", "cli.main", "-H", manager.host, *words]
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def deploy(**versions):
        text = STACK.format(site=site, server=server, **versions)
        shoal("stack", "deploy", "--resolve-image=never", "-f-", "s", text=text)

    def senders(*, tunneled):
        """A sidecar sends the host name of its owner, so each new pair has another one."""
        lines = (line.split() for line in log.read_text().split("\n")[:-1])
        return {name for source, name in lines if (source == INSIDE) == tunneled}

    def wait_for_pair(number):
        wait_until(lambda: len(senders(tunneled=True)) == number, f"pair {number} sends", 90)
        assert senders(tunneled=False) == {"control"}

    def visit():
        command = ["busybox", "timeout", "3", "busybox", "nc", manager.ip, "8080"]
        return switch.run(command, check=False, stdin=b"").stdout

    with (
        log.open("w") as output,
        running(switch, ["socat", "-u", "UDP-RECV:1194", "TUN:192.0.2.1/24,up"]),
        running(switch, [sys.executable, "-I", "-S", "-c", SITE], stdout=output),
    ):
        deploy(vpn=1, app=1)
        wait_for_pair(1)
        shoal("stack", "kill", "s", "vpn")
        wait_for_pair(2)
        deploy(vpn=2, app=1)
        wait_for_pair(3)
        deploy(vpn=2, app=2)
        wait_until(lambda: visit() == b"v2\n", "the VPN's port leads to the app", 30)
        assert "eth0" in shoal("stack", "run", "s", "app", "sh", "-c", "ip link show tun0 && ip a")
        [home] = [machine for machine in cluster.machines if machine.api.get("/containers/json")]
        home.kill()
        wait_for_pair(4)
        wait_until(lambda: visit() == b"v2\n", "the port works on the other node", 30)
        assert senders(tunneled=False) == {"control"}
