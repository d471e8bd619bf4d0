"""Runs docker's commands for networks against one machine.

Each test checks one or more commands of Docker's reference.
"""

import json
from typing import Any

import pytest

from lab import images
from lab.cluster import Cluster
from tests.support.lab.docker_cli import Docker

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def docker(cluster: Cluster, debian: str, tmp_path_factory: pytest.TempPathFactory) -> Docker:
    cluster.boot(1)
    docker = Docker(debian, cluster.machines[0], tmp_path_factory.mktemp("home"))
    archive = images.busybox(tmp_path_factory.mktemp("images") / "box.tar", name="box:1")
    docker("load", data=archive.read_bytes())
    return docker


def box(docker: Docker, name: str, *arguments: str) -> str:
    # no DNS server listens at 127.0.0.1, so queries for outside names fail at once
    quick = ["--dns", "127.0.0.1"]
    docker("run", "-d", "--name", name, *quick, *arguments, "box:1", "sleep", "1000")
    return name


def endpoints(docker: Docker, name: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(docker("inspect", name))[0]["NetworkSettings"]["Networks"]
    return found


def lookup(docker: Docker, name: str, asked: str) -> list[str]:
    done = docker.run("exec", name, "nslookup", asked)
    answers = done.stdout.partition("Name:")[2] if not done.returncode else ""
    return [line.split()[-1] for line in answers.splitlines() if line.startswith("Address")]


def test_containers_on_a_users_network_reach_each_other_by_name(docker: Docker) -> None:
    """The containers have aliases and published ports. Other networks cannot reach them."""
    docker("network", "create", "--label", "project=p", "--subnet", "172.30.7.0/24",
           "--ip-range", "172.30.7.128/25", "--gateway", "172.30.7.1", "front")  # fmt: skip
    docker("network", "create", "--internal", "--label", "project=p", "back")
    web = box(docker, "web", "--network", "front", "--network-alias", "www", "-p", "8090:80",
              "--hostname", "webhost")  # fmt: skip
    box(docker, "db", "--network", "back", "--network-alias", "database", "-p", "8098:80")
    # as with Docker, an internal network publishes no ports
    assert docker("port", "db") == ""
    docker("network", "connect", "--alias", "site", "back", web)
    found = endpoints(docker, web)
    assert found["front"]["IPAddress"] == "172.30.7.128"
    assert found["front"]["Gateway"] == "172.30.7.1"
    # API versions before 1.45 add more names to the aliases
    assert found["back"]["Aliases"][0] == "site"
    box(docker, "client", "--network", "front", "--ip", "172.30.7.77")
    assert endpoints(docker, "client")["front"]["IPAddress"] == "172.30.7.77"
    short = docker("inspect", "-f", "{{.Id}}", web)[:12]
    for name in ("web", "www", "webhost", short, "web.front"):
        assert lookup(docker, "client", name) == ["172.30.7.128"], name
    assert lookup(docker, "client", "database") == []
    assert lookup(docker, web, "database") == [endpoints(docker, "db")["back"]["IPAddress"]]
    assert lookup(docker, "db", "site") == [found["back"]["IPAddress"]]
    docker("exec", "client", "ping", "-c1", "-W2", "www")
    back = endpoints(docker, "db")["back"]["IPAddress"]
    assert docker.run("exec", "client", "ping", "-c1", "-W1", back).returncode
    docker("exec", web, "httpd", "-p", "80", "-h", "/etc")  # it returns when it listens
    gateway = "172.30.7.1"
    for place in ("client", web):
        assert "root" in docker("exec", place, "wget", "-qO-", f"http://{gateway}:8090/passwd")
    listed = docker("network", "ls", "--filter", "label=project=p", "--format", "{{.Name}}")
    assert listed.split() == ["back", "front"]
    shown = json.loads(docker("network", "inspect", "front"))[0]
    assert {one["Name"] for one in shown["Containers"].values()} == {"web", "client"}
    assert "has active endpoints" in docker.refused("network", "rm", "front")
    docker("network", "disconnect", "back", web)
    assert lookup(docker, web, "database") == []
    docker("rename", web, "web2")
    assert lookup(docker, "client", "web2") == ["172.30.7.128"]
    docker("rm", "-f", "web2", "db", "client")
    assert sorted(docker("network", "prune", "-f").split()[2:]) == ["back", "front"]


def test_networks_and_published_ports_support_ipv6(docker: Docker) -> None:
    """`docker run --ip6` works, and ports can be published for IPv4, IPv6 or both."""
    docker("network", "create", "--ipv6", "--subnet", "fd00:30::/64", "six")
    ports = ["-p", "8091:80", "-p", "[::1]:8092:80", "-p", "0.0.0.0:8093:80"]
    box(docker, "server", "--network", "six", "--ip6", "fd00:30::77", *ports)
    box(docker, "asker", "--network", "six")
    found = endpoints(docker, "server")["six"]
    assert (found["GlobalIPv6Address"], found["IPv6Gateway"]) == ("fd00:30::77", "fd00:30::1")
    shown = json.loads(docker("inspect", "server"))[0]["NetworkSettings"]["Ports"]["80/tcp"]
    assert sorted((one["HostIp"], one["HostPort"]) for one in shown) == [
        ("0.0.0.0", "8091"), ("0.0.0.0", "8093"), ("::", "8091"), ("::1", "8092"),
    ]  # fmt: skip
    docker("exec", "server", "httpd", "-p", "80", "-h", "/etc")
    assert lookup(docker, "asker", "server") == [found["IPAddress"], "fd00:30::77"]
    for place in ("[fd00:30::77]", "[fd00:30::1]:8091"):
        assert "root" in docker("exec", "asker", "wget", "-qO-", f"http://{place}/passwd")
    box(docker, "plain")
    refused = docker.refused("run", "-p", "[::]:8094:80", "box:1", "true")
    assert "the container has no IPv6 address" in refused
    docker("rm", "-f", "server", "asker", "plain")
    docker("network", "rm", "six")


def test_ports_are_shown_only_while_a_network_leads_to_them(docker: Docker) -> None:
    box(docker, "left", "-p", "127.0.0.1:8089:80")
    docker("network", "disconnect", "bridge", "left")
    assert docker("port", "left") == ""
    docker("network", "connect", "bridge", "left")
    assert docker("port", "left") == "80/tcp -> 127.0.0.1:8089"
    docker("rm", "-f", "left")


def test_running_containers_can_be_connected_and_disconnected(docker: Docker) -> None:
    """The flags --ip, --alias and --link work.

    The daemon sends events, and refuses invalid requests with Docker's error texts.
    """
    since = docker("info", "-f", "{{.SystemTime}}")
    for name, subnet in (("one", "172.30.1.0/24"), ("two", "172.30.2.0/24")):
        docker("network", "create", "--subnet", subnet, name)
    box(docker, "store", "--mac-address", "02:00:00:00:01:02")
    first = endpoints(docker, "store")["bridge"]
    assert first["MacAddress"] == "02:00:00:00:01:02"
    box(docker, "reader", "--link", "store:data")
    assert lookup(docker, "reader", "data") == [first["IPAddress"]]
    assert lookup(docker, "reader", "store") == [first["IPAddress"]]
    assert docker("inspect", "-f", "{{.HostConfig.Links}}", "reader") == "[/store:/reader/data]"
    docker("network", "connect", "--ip", "172.30.2.9", "--alias", "shelf", "two", "store")
    docker("network", "connect", "--link", "store:kept", "two", "reader")
    assert lookup(docker, "reader", "shelf") == lookup(docker, "reader", "kept") == ["172.30.2.9"]
    found = endpoints(docker, "store")["two"]
    assert found["IPAMConfig"] == {"IPv4Address": "172.30.2.9"}
    newest = docker.machine.api.get("/containers/store/json")["NetworkSettings"]["Networks"]
    assert newest["two"]["DNSNames"][:2] == ["store", "shelf"]
    assert "172.30.2.9" in docker("exec", "store", "cat", "/etc/hosts")
    refused = {
        ("connect", "two", "store"): "endpoint with name store already exists in network two",
        ("connect", "--ip", "172.30.2.9", "two", "third"): "Address already in use",
        ("connect", "--ip", "10.1.1.1", "two", "third"): "does not belong to any",
        ("connect", "--ip", "10.1.1.1", "bridge", "third"): "on user defined networks only",
        ("connect", "host", "third"): "host",
        ("connect", "nosuch", "third"): "network nosuch not found",
        ("disconnect", "two", "third"): "is not connected",
        ("create", "two"): "network with name two already exists",
        ("create", "--subnet", "172.30.2.128/25", "more"): "Pool overlaps with other one",
        ("create", "--subnet", "fd00:5::/64", "six"): "add --ipv6",
        ("rm", "bridge"): "pre-defined network and cannot be removed",
    }
    box(docker, "third", "--network", "one")
    for words, text in refused.items():
        assert text in docker.refused("network", *words), words
    for network in ("bridge", "two"):
        docker("network", "disconnect", network, "reader")
    assert endpoints(docker, "reader") == {}
    assert docker("exec", "reader", "ip", "-o", "link").count("\n") == 0
    docker("restart", "-t", "0", "reader")
    assert endpoints(docker, "reader") == {}
    docker("stop", "-t", "0", "store")
    assert endpoints(docker, "store")["two"]["IPAMConfig"] == {"IPv4Address": "172.30.2.9"}
    docker("network", "disconnect", "bridge", "store")
    docker("start", "store")
    assert {name: one["Gateway"] for name, one in endpoints(docker, "store").items()} == {
        "two": "172.30.2.1"
    }
    names = docker("network", "ls", "-f", "dangling=false", "-f", "type=custom", "--format",
                   "{{.Name}} {{.Driver}} {{.Scope}}")  # fmt: skip
    assert names.splitlines() == ["one bridge local", "two bridge local"]
    docker("rm", "-f", "store", "reader", "third")
    unused = docker("network", "ls", "-f", "dangling=true", "--format", "{{.Name}}")
    assert unused.split() == ["one", "two"]
    docker("network", "rm", "one", "two")
    until = docker("info", "-f", "{{.SystemTime}}")
    told = docker("events", "--since", since, "--until", until, "-f", "type=network",
                  "--format", "{{.Action}} {{.Actor.Attributes.name}}")  # fmt: skip
    happened = told.splitlines()
    assert happened[:3] == ["create one", "create two", "connect bridge"]
    assert happened[-2:] == ["destroy one", "destroy two"]
    assert happened.count("connect two") == happened.count("disconnect two") == 3
