"""Lets rootlesskit listen on the computer's loopback address for each published port."""

import contextlib
import os
import signal
import subprocess
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from common.disk import atomic_files
from lab.api import Api, ApiError, wait_until
from lab.cluster import Cluster
from lab.dev import network
from lab.dev.port_plan import Key, Listing, Target, choose_targets, local_ports
from lab.machine import Machine
from lab.namespaces import LabError

_LIST_S = 1  # times the lab's patience
_RELAY_PORTS = range(61_000, 65_536)  # above those that the kernel and the cluster choose
_RELAY = """\
global
  maxconn 400
  nbthread 1
listen relay
  bind {front}
  timeout connect 30s
  timeout client 24d
  timeout server 24d
  server published {back}
"""


class _Listener(NamedTuple):
    id: int
    port: int


class _Relay(NamedTuple):
    """An HAProxy on a machine, for a port that is published only on its loopback address."""

    target: Target
    port: int
    process: subprocess.Popen[bytes]


class Ports:
    """The ports of `cluster` on this computer. Several threads may call its methods."""

    def __init__(self, cluster: Cluster, rootlesskit_socket: Path) -> None:
        self._cluster = cluster
        self._rootlesskit = Api(rootlesskit_socket)
        self._lock = threading.Lock()
        # A daemon that does not answer keeps its last lists, because its containers still serve.
        self._services: Listing = []
        self._containers: dict[str, Listing] = {}
        self._redirects: dict[tuple[str, int], str] = {}  # by protocol and local port
        self._listeners: dict[Key, _Listener] = {}
        self._relays: dict[Key, _Relay] = {}
        # A remapped port keeps its number. Otherwise, two databases could swap ports in a restart.
        self._moved_file = cluster.directory / "moved-ports.json"
        self._moved: dict[Key, int] = {}
        with contextlib.suppress(FileNotFoundError):
            pairs = msgspec.json.decode(self._moved_file.read_bytes(), type=list[tuple[Key, int]])
            self._moved.update(pairs)

    def use(self, machines: Sequence[Machine]) -> None:
        """Send new connections only to `machines`, and prefer those that have run longest.

        A machine that has just returned may not serve yet.
        """
        with self._lock:
            names = [machine.name for machine in machines]
            kept = {name: listed for name, listed in self._containers.items() if name in names}
            self._containers = kept | {name: [] for name in names if name not in kept}
        self.refresh()

    def refresh(self) -> list[dict[str, Any]]:
        """Open and close ports as the cluster publishes them, and describe them."""
        with self._lock:
            self._read_lists()
            targets = choose_targets(self._services, self._containers)
            self._close_unused(targets)
            rows = [self._open(key, target) for key, target in sorted(targets.items())]
            redirects = {
                (key.protocol, listener.port): self._destination(key, targets[key])
                for key, listener in self._listeners.items()
            }
            if redirects != self._redirects:
                network.redirect(redirects)
                self._redirects = redirects
            return rows

    def _read_lists(self) -> None:
        machines = [self._cluster.machine(name) for name in self._containers]
        for machine in machines:
            with contextlib.suppress(LabError):
                self._containers[machine.name] = machine.api.get("/containers/json", _LIST_S)
        for machine in machines:
            with contextlib.suppress(LabError):
                self._services = machine.api.get("/services", _LIST_S)
                return

    def _close_unused(self, targets: dict[Key, Target]) -> None:
        for key in self._listeners.keys() - targets.keys():
            self._rootlesskit.delete(f"/v1/ports/{self._listeners.pop(key).id}")
        for key, relay in list(self._relays.items()):
            if relay.process.poll() is None and relay.target != targets.get(key):
                os.killpg(relay.process.pid, signal.SIGKILL)
                relay.process.wait()
            if relay.process.returncode is not None:
                del self._relays[key]

    def _destination(self, key: Key, target: Target) -> str:
        machine = self._cluster.machine(target.machine)
        if not target.loopback:
            return f"{machine.ip}:{key.port}"
        if key not in self._relays:
            used = {relay.port for relay in self._relays.values()}
            free = next(number for number in _RELAY_PORTS if number not in used)
            config = machine.run_dir / f"relay-{free}.cfg"
            text = _RELAY.format(front=f"{machine.ip}:{free}", back=f"{target.loopback}:{key.port}")
            config.write_text(text)
            process = machine.popen(["haproxy", "-db", "-f", str(config)], start_new_session=True)
            self._relays[key] = _Relay(target, free, process)
            wait_until(
                lambda: process.poll() is not None or _listens(machine, free), "HAProxy listens", 5
            )
        return f"{machine.ip}:{self._relays[key].port}"

    def _open(self, key: Key, target: Target) -> dict[str, Any]:
        protocol, port, owner = key
        row = {"Owner": owner, "Stack": target.stack, "Protocol": protocol, "Port": port}
        row["TargetPort"] = target.port
        if target.loopback and protocol != "tcp":
            return row | {"Error": f"publish it without {target.loopback}"}
        if key not in self._listeners:
            try:
                self._listeners[key] = self._listen(key)
            except ApiError as error:
                return row | {"Error": str(error)}
            self._note_move(key, self._listeners[key].port)
        return row | {"LocalPort": self._listeners[key].port}

    def _note_move(self, key: Key, local: int) -> None:
        if local != self._moved.get(key, key.port):
            self._moved[key] = local
            atomic_files.replace(self._moved_file, msgspec.json.encode(list(self._moved.items())))

    def _listen(self, key: Key) -> _Listener:
        def add(local: int) -> _Listener:
            spec = {"proto": f"{key.protocol}4", "parentIP": "127.0.0.1", "parentPort": local}
            spec |= {"childIP": network.ROUTER, "childPort": local}
            return _Listener(self._rootlesskit.post("/v1/ports", spec)["id"], local)

        *first, last = local_ports(key, self._moved)
        for local in first:
            with contextlib.suppress(ApiError):
                return add(local)
        return add(last)


def _listens(machine: Machine, port: int) -> bool:
    return f":{port:04X} 00000000:0000 " in machine.exec("cat", "/proc/net/tcp")
