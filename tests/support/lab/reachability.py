"""Builds a cluster with each kind of container, and tries the manual's isolation table on it."""

import contextlib
import itertools
import os
import subprocess
import sys
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import NamedTuple

from common.model.network import VNI_OPTION
from lab import images
from lab.api import wait_until
from tests.support.lab.packets import PORT, Address, Place, Probes, frame, vxlan
from tests.support.paths import ROOT

OUTSIDE, REMOVED, NODE = "machine outside the cluster", "removed node", "program on a node"
PLAIN, BUILD, BRIDGED = "plain container", "build step", "container on a bridge network"
TASK, ENCRYPTED = "task on an overlay", "task on an encrypted overlay"
INTERNAL = "task on internal overlays only"
MACHINES = (OUTSIDE, REMOVED, NODE)

PUBLISHED, VXLAN_PORT = 8080, 4789
_BROADCAST = "ff:ff:ff:ff:ff:ff"
_SHARED = "10.192.0.2"  # each node has this address, too
_SLEEP = ["sleep", "1000"]
# name -> VNI, subnets, more fields
_OVERLAYS = {
    "app": (1 << 21, ["10.1.0.0/24", "fd00:1::/64"], {"EnableIPv6": True}),
    "other": (5000, ["10.2.0.0/24"], {}),
    "inner": (5001, ["10.3.0.0/24"], {"Internal": True}),
    "secret": (5002, ["10.4.0.0/24"], {}),
}
# name -> row of the table, networks, published port
_SERVICES = {
    "web": (TASK, ["app"], PUBLISHED),
    "db": (TASK, ["other"], 0),
    "vault": (INTERNAL, ["inner"], 0),
    "proxy": (TASK, ["app", "other", "inner"], PUBLISHED + 1),
    "safe": (ENCRYPTED, ["secret"], 0),
}


def documented() -> dict[tuple[str, str], bool]:
    """Return the cells of the table: (row, column) -> whether packets get through."""
    text = (ROOT / "docs/operations/security.md").read_text()
    lines = text[text.index("| from |") :].partition("\n\n")[0].splitlines()
    (_, *columns), _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return {
        (row, column): {"yes": True, "no": False}[cell]
        for row, *cells in rows
        for column, cell in zip(columns, cells, strict=True)
        if cell != "\N{EN DASH}"
    }


@dataclass(eq=False)
class Party(Place):
    row: str
    node: str = ""  # the name of the node that it is on

    @property
    def overlays(self) -> set[str]:
        return {_overlay_of(address.ip) for address in self.addresses} - {""}

    def on(self, link: str) -> Address:
        return next(address for address in self.addresses if address.link == link)


class Probe(NamedTuple):
    row: str
    column: str
    source: str
    target: str
    how: str


def _overlay_of(ip: str) -> str:
    for name, (_, subnets, _) in _OVERLAYS.items():
        if any(ip_address(ip) in ip_network(subnet) for subnet in subnets):
            return name
    return ""


def _column(source: Party, target: Party, address: Address) -> str:
    here = source.node == target.node
    if overlay := _overlay_of(address.ip):
        return "same overlay" if overlay in source.overlays else "other overlay"
    if target.row == OUTSIDE:
        return "outside"
    if target.row == NODE:
        bridge = f"bridge address of {'this' if here else 'another'} node"
        return "node" if address.link == "eth0" else bridge
    if target.row in (PLAIN, BUILD):
        return f"plain container {'here' if here else 'elsewhere'}"
    return "task's bridge address"


def prepare(cluster) -> None:
    """Prepare three machines without daemons. They and the outside get IPv6 and default routes."""
    cluster.prepare(3, 1)
    cluster.switch.run(["ip", "address", "add", "fd77::100/64", "dev", "lab", "nodad"])
    for number, machine in enumerate(cluster.machines, 1):
        machine.boot()
        machine.exec("ip", "address", "add", f"fd77::{number}/64", "dev", "eth0", "nodad")
        machine.exec("ip", "route", "add", "default", "via", str(cluster.switch.address.ip))
    cluster.switch.run(["sysctl", "--quiet", "net.ipv4.ip_forward=0"])
    for gateway in (cluster.machines[0].ip, "fd77::1"):
        cluster.switch.run(["ip", "route", "add", "default", "via", gateway])


class World:
    """Removes the last of three nodes, and starts containers on the others."""

    def __init__(self, cluster, directory: Path) -> None:
        self._cluster, self._directory = cluster, directory
        *self.nodes, self._removed = cluster.machines
        self._api = api = self.nodes[0].api
        self._remove_node()
        archive = images.busybox(directory / "box.tar", name="box:1")
        for node in self.nodes:
            node.api.load(archive)
        self._image = api.get("/images/box:1/json")["Id"]
        self.encrypts = all(_has_wireguard(node) for node in self.nodes)
        for name, (vni, subnets, more) in _OVERLAYS.items():
            options = {VNI_OPTION: str(vni)} | ({"encrypted": ""} if name == "secret" else {})
            ranges = {"Config": [{"Subnet": subnet} for subnet in subnets]}
            spec = {"Name": name, "Driver": "overlay", "Options": options, "IPAM": ranges}
            api.post("/networks/create", spec | more)
        services = [name for name in _SERVICES if name != "safe" or self.encrypts]
        for name in services:
            self._create_service(name)
        api.post("/networks/create", {"Name": "own", "Driver": "bridge"})
        self._run(self.nodes[0], BRIDGED, "own")
        for node in self.nodes:
            self._run(node, PLAIN, "default")
        self._run(self.nodes[1], PLAIN, "default")
        for node, name in itertools.product(self.nodes, services):
            wait_until(lambda n=node, s=name: self._knows_all(n, s), f"{name} runs", 120)

    def _remove_node(self) -> None:
        for node in self.nodes:
            listed = ("nft", "list", "map", "ip", "shoal0", "vteps")
            wait_until(lambda n=node, c=listed: self._removed.ip in n.exec(*c), "all know all", 60)
        node_id = self._removed.api.get("/info")["Swarm"]["NodeID"]
        self._api.delete(f"/nodes/{node_id}", force=1)

    def _create_service(self, name: str) -> None:
        _, networks, port = _SERVICES[name]
        container = {"Image": self._image, "Command": _SLEEP, "StopSignal": "SIGKILL"}
        task = {"ContainerSpec": container, "Networks": [{"Target": one} for one in networks]}
        ports = [
            {"Protocol": protocol, "PublishedPort": port, "TargetPort": PORT}
            for protocol in ("tcp", "udp")
            if port
        ]
        spec = {"Name": name, "TaskTemplate": task, "EndpointSpec": {"Ports": ports}}
        self._api.post("/services/create", spec | {"Mode": {"Global": {}}})

    def _run(self, node, row: str, network: str) -> None:
        body = {"Image": self._image, "Cmd": _SLEEP, "HostConfig": {"NetworkMode": network}}
        made = node.api.post("/containers/create", body | {"Labels": {"row": row}})
        node.api.post(f"/containers/{made['Id']}/start")

    def _knows_all(self, node, service: str) -> bool:
        """Whether the task on `node` finds the service's tasks in DNS, and the kernel has them."""
        filters = {"label": [f"com.docker.swarm.service.name={service}"]}
        for row in node.api.get("/containers/json", filters=filters):
            pid = node.api.get(f"/containers/{row['Id']}/json")["State"]["Pid"]
            ask = ("busybox", "nslookup", "-type=a", f"tasks.{service}.", "127.0.0.11")
            said = node.run(["nsenter", f"--net=/proc/{pid}/ns/net", *ask], check=False).stdout
            if said.count(b"Name:") >= len(self.nodes):
                return node.api.post("/shoal/network/audit") == []  # waits for earlier changes
        return False

    @contextlib.contextmanager
    def building(self):
        """Keep a build step running on the first node."""
        context = self._directory / "context"
        context.mkdir(exist_ok=True)
        (context / "Dockerfile").write_text("FROM box:1\nRUN echo began && sleep 1000\n")
        command = [sys.executable, "-m", "cli.main", "build", str(context)]
        environment = os.environ | {"SHOAL_HOST": self.nodes[0].host}
        with subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as build:
            try:
                assert any(line.strip() == "began" for line in build.stdout)
                yield
            finally:
                build.kill()

    def parties(self) -> list[Party]:
        def netns(machine) -> str:
            return f"/proc/{machine.init.pid}/ns/net"

        found = [
            Party("outside", netns(self._cluster.switch), OUTSIDE),
            Party(self._removed.name, netns(self._removed), REMOVED),
        ]
        for node in self.nodes:
            found.append(Party(node.name, netns(node), NODE, node.name))
            for row in node.api.get("/containers/json"):
                pid = node.api.get(f"/containers/{row['Id']}/json")["State"]["Pid"]
                service = row["Labels"].get("com.docker.swarm.service.name")
                kind = _SERVICES[service][0] if service else row["Labels"].get("row", BUILD)
                path = f"/proc/{node.init.pid}/root/proc/{pid}/ns/net"
                found.append(Party(f"{service or pid} on {node.name}", path, kind, node.name))
        return found

    def virtual_ips(self) -> list[str]:
        services = self._api.get("/services")
        found = (vip["Addr"] for one in services for vip in one["Endpoint"]["VirtualIPs"])
        return [ip for cidr in found if _overlay_of(ip := cidr.partition("/")[0])]


def _has_wireguard(node) -> bool:
    return node.run(["test", "-e", str(node.run_dir / "netns/tunnel")], check=False).returncode == 0


class Walk:
    """Tries all cells at once.

    Silence needs no timeout: the probes that must fail are sent first, and the walk ends when all
    others, which take the same links, have made their round trips twice.
    """

    def __init__(self, world: World) -> None:
        self._table = documented()
        self._parties = world.parties()
        self._nodes = {one.name: one for one in self._parties if one.row == NODE}
        self._vips = world.virtual_ips()
        targets = [one for one in self._parties if one.row not in (REMOVED, BRIDGED)]
        self._targets = [(one, address) for one in targets for address in one.addresses]
        self._targets = [pair for pair in self._targets if self._is_own(*pair)]
        self.tried: set[tuple[str, str]] = set()
        self._forbidden: set[Probe] = set()
        with Probes(targets) as self._probes:
            for source in self._parties:
                self._ask(source, allowed=False, how="")
                if source.row != NODE:
                    self._write_frames(source)
                    self._write_vxlan(source)
                if source.row not in MACHINES:
                    self._forge(source)
            for how in ("", " again"):
                asked = [self._ask(source, allowed=True, how=how) for source in self._parties]
                self._probes.wait(set().union(*asked), self._controls(how))
        # the probes that got through against the table; `Probes.wait` has checked the others
        self.leaks = sorted(self._forbidden & self._probes.arrived)

    def _is_own(self, party: Party, address: Address) -> bool:
        """Leave out the addresses that nodes have on users' bridges, or all have in common."""
        return party.row != NODE or address.link in ("eth0", "shoal0")

    def _destinations(self, source: Party):
        if source.row != NODE:
            yield f"bridge address of {'this' if source.node else 'another'} node", _SHARED, PORT
        for target, address in self._targets:
            if target is not source or source.row == NODE:
                yield _column(source, target, address), address.ip, PORT
                if target.row == NODE and address.link == "eth0":
                    yield "published port", address.ip, PUBLISHED
        for vip in self._vips:
            yield f"{'same' if _overlay_of(vip) in source.overlays else 'other'} overlay", vip, PORT

    def _ask(self, source: Party, *, allowed: bool, how: str) -> set[Probe]:
        """Use ordinary sockets. Return the probes."""
        found = set()
        has_ipv6 = any(":" in address.ip for address in source.addresses)
        for column, ip, port in self._destinations(source):
            if self._table[source.row, column] is not allowed or (":" in ip and not has_ipv6):
                continue
            self.tried.add((source.row, column))
            tcp, udp = (
                Probe(source.row, column, source.name, f"{ip} {port}", protocol + how)
                for protocol in ("TCP", "UDP")
            )
            self._probes.connect(source, ip, port, tcp)
            self._probes.send(source, ip, port, self._probes.token(udp))
            found |= {tcp, udp}
        if not allowed:
            self._forbidden |= found
        return found

    def _closed(self, source: Party):
        """Yield the IPv4 addresses that must not get any packet of `source`.

        A container gets packets for all of its addresses through each of its links.
        """
        for target, address in self._targets:
            if target is not source and ":" not in address.ip:
                ways = [address] if target.row == NODE else target.addresses
                if not any(self._table[source.row, _column(source, target, one)] for one in ways):
                    yield target, address

    def _forbid(self, source: Party, target: Party, address: Address, how: str) -> bytes:
        probe = Probe(source.row, _column(source, target, address), source.name, address.ip, how)
        self._forbidden.add(probe)
        return self._probes.token(probe)

    def _write_frames(self, source: Party) -> None:
        """Send frames to the target itself, to everybody, and to all who could forward them."""
        routers = [one for one in self._parties if one.row == NODE or len(one.overlays) > 1]
        hops = {address.mac for router in routers for address in router.addresses}
        posed = [self._nodes[source.node].on("shoal0").mac] if source.node else []
        for own in (one for one in source.addresses if ":" not in one.ip):
            for target, address in self._closed(source):
                data = self._forbid(source, target, address, "frame")
                pairs = [(own.mac, mac) for mac in (*hops, address.mac, _BROADCAST)]
                for macs in (*pairs, *((mac, address.mac) for mac in posed)):
                    self._probes.send_frame(
                        source, own.link, frame(macs, (own.ip, address.ip), data)
                    )

    def _wrapped(self, target: Party, address: Address, data: bytes) -> bytes:
        """Return the VXLAN packet with which another node would send `data` to `address`."""
        overlay = _overlay_of(address.ip)
        mac = address.mac if overlay else self._nodes[target.node].on("shoal0-ing").mac
        sender = address.ip.rpartition(".")[0] + ".99" if overlay else self._outside[1].ip
        other = next(node for name, node in self._nodes.items() if name != target.node)
        source_mac = "02:00:00:00:00:01" if overlay else other.on("shoal0-ing").mac
        inner = frame((source_mac, mac), (sender, address.ip), data)
        return vxlan(_OVERLAYS[overlay][0] if overlay else 1, inner)

    @property
    def _outside(self) -> tuple[Party, Address]:
        return self._targets[0]

    def _write_vxlan(self, source: Party) -> None:
        """Send packets to the overlays' port, and let a published port echo them to it."""
        for target, address in self._closed(source):
            if not target.node:
                continue
            packet = self._wrapped(target, address, self._forbid(source, target, address, "VXLAN"))
            for link in ("eth0", "shoal0"):
                self._probes.send(source, self._nodes[target.node].on(link).ip, VXLAN_PORT, packet)
            if source.node == target.node:
                self._echo_from_other_node(source, target, address)

    def _other_node(self, name: str) -> str:
        return next(one for one in self._nodes.values() if one.name != name).on("eth0").ip

    def _echo_from_other_node(self, source: Party, target: Party, address: Address) -> None:
        # The published port gets the request by right. Only its echo must not be unwrapped.
        data = self._forbid(source, target, address, "echoed VXLAN")
        packet = self._wrapped(target, address, data)
        self._probes.send(source, self._other_node(source.node), PUBLISHED, packet, VXLAN_PORT)

    def _forge(self, source: Party) -> None:
        """Send packets with another node's address as their source, out and to the own node."""
        node, forged = self._nodes[source.node], self._other_node(source.node)
        packets = [(self._outside[1].ip, PORT, self._forbid(source, *self._outside, "forged"))]
        for target, address in self._closed(source):
            if target.node == source.node:
                data = self._forbid(source, target, address, "forged VXLAN")
                packet = self._wrapped(target, address, data)
                packets += [(one.ip, VXLAN_PORT, packet) for one in node.addresses if "." in one.ip]
        for own, hop in itertools.product(source.addresses, {one.mac for one in node.addresses}):
            for ip, port, data in packets:
                written = frame((own.mac, hop), (forged, ip), data, port)
                self._probes.send_frame(source, own.link, written)

    def _controls(self, how: str) -> set[Probe]:
        """Send frames and VXLAN packets that must arrive, to show that they are well-formed."""
        found = set()
        for target, address in self._targets:
            if ":" in address.ip or target.row in MACHINES or _overlay_of(address.ip) == "secret":
                continue
            node = next(one for one in self._nodes.values() if one.name != target.node)
            probe = Probe(NODE, "", node.name, address.ip, "VXLAN" + how)
            packet = self._wrapped(target, address, self._probes.token(probe))
            self._probes.send(node, self._nodes[target.node].on("eth0").ip, VXLAN_PORT, packet)
            found.add(probe)
        for source in (one for one in self._parties if one.row == PLAIN):
            own, hop = source.on("eth0"), self._nodes[source.node].on("shoal0")
            probe = Probe(PLAIN, "", source.name, "outside", "frame" + how)
            ips = own.ip, self._outside[1].ip
            written = frame((own.mac, hop.mac), ips, self._probes.token(probe))
            self._probes.send_frame(source, own.link, written)
            found.add(probe)
        return found
