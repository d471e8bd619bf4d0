"""Checks what glibc, musl, Go's resolver and nginx make of names in containers."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

# The machine's DNS servers. 127.53.0.N knows only names in corp.test (N = 1) or vpn.test (2), which
# all have the address 127.99.0.N.
SERVERS = r"""
import select, socket
zones = {}
for number, zone in ((1, b"\4corp\4test\0"), (2, b"\3vpn\4test\0")):
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.bind((f"127.53.0.{number}", 53))
    zones[sock] = number, zone
print("ready", flush=True)
while True:
    for sock in select.select(zones, [], [])[0]:
        (query, asker), (number, zone) = sock.recvfrom(512), zones[sock]
        question = query[12 : query.index(0, 12) + 5]
        known = question[:-4].endswith(zone)
        found = known and question[-3] == 1
        head = query[:2] + bytes([0x81, 0x80 if known else 0x83, 0, 1, 0, found, 0, 0, 0, 0])
        record = bytes.fromhex("c00c 0001 0001 00000000 0004 7f6300") + bytes([number])
        sock.sendto(head + question + record * found, asker)
"""
MUSL = """#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
int main(int count, char **words) {
    struct addrinfo *at, hints = {.ai_socktype = SOCK_STREAM};
    if (getaddrinfo(words[1], 0, &hints, &at)) return 1;
    for (; at; at = at->ai_next) puts(inet_ntoa(((struct sockaddr_in *)at->ai_addr)->sin_addr));
}
"""
NGINX = """user root; pid /tmp/pid; events {}
http {
    access_log off; resolver 127.0.0.11;
    client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp;
    uwsgi_temp_path /tmp; scgi_temp_path /tmp;
    server {
        location / { proxy_pass http://$arg_name:1; error_page 502 = @tried; }
        location @tried { return 200 $upstream_addr; }
    }
}
"""
# Go and nginx connect to a closed port, and tell the address that they have tried.
CLIENTS = {
    "glibc": "/usr/bin/getent ahosts $0",
    "musl": "/test/musl $0",
    "go": "GODEBUG=netdns=go /usr/bin/promtool query instant http://$0:1 up 2>&1 | grep -v lookup",
    "nginx": "wget -qO- http://127.0.0.1/?name=$0 2>/dev/null",
}
IN_CORP, IN_VPN = {"127.99.0.1"}, {"127.99.0.2"}


@dataclass
class Site:
    machine: Machine
    directory: Path

    @property
    def mounts(self) -> list[str]:
        """Return the mounts that give a container this computer's programs."""
        programs = [path for path in ("/usr", "/lib", "/lib64") if Path(path).exists()]
        return [f"{self.directory}:/test:ro", *(f"{path}:{path}:ro" for path in programs)]

    def shoal(self, *words: str) -> str:
        command = [sys.executable, "-m", "cli.main", "-H", self.machine.host, *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start(self, name: str, **host: object) -> None:
        config = {"Image": "busybox", "Cmd": ["sleep", "999"], "StopSignal": "KILL"}
        config |= {"HostConfig": {"Binds": self.mounts, **host}}  # type: ignore[dict-item]
        self.machine.api.post("/containers/create", config, name=name)
        self.machine.api.post(f"/containers/{name}/start")

    def file(self, container: str) -> Path:
        return Path(self.machine.api.get(f"/containers/{container}/json")["ResolvConfPath"])

    def vip(self, service: str) -> set[str]:
        (vip,) = self.machine.api.get(f"/services/{service}")["Endpoint"]["VirtualIPs"]
        return {vip["Addr"].partition("/")[0]}

    def resolve(self, container: str, name: str, *clients: str) -> list[set[str]]:
        """Return the addresses that each client finds."""
        script = "; echo ---; ".join(CLIENTS[client] for client in clients)
        said = self.shoal("exec", container, "sh", "-c", f"{script}; true", name)
        return [set(re.findall(r"\d+\.\d+\.\d+\.\d+", part)) for part in said.split("---")]


@pytest.fixture(scope="module")
def site(cluster: Cluster) -> Iterator[Site]:
    (directory := cluster.directory / "dns").mkdir(parents=True)
    (directory / "nginx.conf").write_text(NGINX)
    (directory / "resolv.conf").write_text(
        "nameserver 127.53.0.1\nsearch corp.test\noptions edns0\n"
    )
    compiler = ["musl-gcc", "-static", "-xc", "-", "-o", str(directory / "musl")]
    subprocess.run(compiler, input=MUSL, text=True, check=True)
    cluster.prepare(1)
    (machine,) = cluster.machines
    machine.boot()
    machine.exec("mount", "--bind", str(directory / "resolv.conf"), "/etc/resolv.conf")
    with machine.popen([sys.executable, "-ISc", SERVERS], stdout=subprocess.PIPE) as servers:
        try:
            assert servers.stdout is not None
            assert servers.stdout.readline() == b"ready\n"
            cluster.up(1)
            cluster.load(images.busybox(directory / "busybox.tar"))
            network = {"Name": "shared", "Driver": "overlay", "Attachable": True}
            machine.api.post("/networks/create", network)
            yield Site(machine, directory)
        finally:
            servers.kill()  # only nsenter; the script ends with the machine


def test_containers_find_their_own_stack_and_follow_the_machine(site: Site) -> None:
    api = site.machine.api
    db = {"image": "busybox", "command": "sleep 999", "networks": ["shared"], "stop_signal": "KILL"}
    nginx = "/usr/sbin/nginx -e stderr -c /test/nginx.conf -g 'daemon off;'"
    web = db | {"command": nginx, "volumes": site.mounts}
    named = db | {"container_name": "blog-pg"}
    for stack, services in (("blog", {"db": named}), ("shop", {"db": db, "web": web})):
        path = site.directory / "stack.json"
        networks = {"shared": {"external": True}}
        path.write_text(json.dumps({"services": services, "networks": networks}))
        site.shoal("stack", "deploy", "--detach", "--resolve-image=never", "-c", str(path), stack)
    wait_until(
        lambda: [task["Status"]["State"] for task in api.get("/tasks")] == ["running"] * 3,
        "the tasks run",
        60,
    )
    (task,) = (one["Id"] for one in api.get("/containers/json") if "shop_web" in one["Names"][0])
    wait_until(lambda: site.resolve(task, "wiki.corp.test", "nginx") == [IN_CORP], "nginx runs", 60)
    assert site.resolve(task, "db", *CLIENTS) == [site.vip("shop_db")] * 4
    assert site.resolve(task, "blog-pg", "nginx") == [site.vip("blog_db")]
    assert site.resolve(task, "wiki", *CLIENTS) == [IN_CORP, set(), IN_CORP, set()]

    libraries = ("glibc", "musl", "go")
    site.start("plain", DnsOptions=["timeout:9"])
    assert site.resolve("plain", "blog_db", *libraries) == [IN_CORP] * 3
    api.post("/networks/shared/connect", {"Container": "plain"})
    assert site.resolve("plain", "blog_db", *libraries) == [site.vip("blog_db")] * 3

    site.start("edited")
    site.file("edited").write_text("search own.test\n")
    site.start("host", NetworkMode="host")
    (site.directory / "resolv.conf").write_text("nameserver 127.53.0.2\nsearch vpn.test\n")
    for container in (task, "host"):
        file = site.file(container)
        wait_until(lambda file=file: "vpn" in file.read_text(), "the file follows", 60)  # type: ignore[misc]
    assert site.resolve("host", "wiki", *libraries) == [IN_VPN] * 3
    assert site.resolve(task, "wiki", "glibc") == [IN_VPN]
    assert site.file("edited").read_text() == "search own.test\n"

    site.machine.stop_daemon()
    (site.directory / "resolv.conf").write_text("nameserver 127.53.0.1\nsearch corp.test\n")
    site.machine.start_daemon()
    wait_until(lambda: "corp" in file.read_text(), "the file follows after a restart", 60)
