"""Runs the machines of the trial cluster, and answers `shoal dev` at a socket.

The command cannot start machines itself, because they would be in the cgroup of its terminal. Each
connection carries one line of JSON in each direction.
"""

import contextlib
import json
import signal
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from common import trial_cluster
from lab.api import wait_until
from lab.cluster import Cluster
from lab.dev import network
from lab.dev.ports import Ports
from lab.dev.sandbox import ROOTLESSKIT, is_listening
from lab.dev.settings import SETTINGS
from lab.machine import DaemonEnded, Machine
from lab.namespaces import LabError

_LOG_BYTES_MAX = 10 << 20
_MANAGERS = 3
_REFRESH_S = 1.0
_SHUTDOWN_S = 1800  # as long as systemd waits for the containers of a real node


class Supervisor:
    """Starts and stops machines, and leads the API socket and the ports to those that run."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self._cluster = cluster
        self._link = directory / trial_cluster.API_SOCKET
        self._changing = threading.Lock()
        self._is_stopping_all = threading.Event()
        # The machines that are switched on, also while their daemons restart
        self._on: frozenset[Machine] = frozenset()
        self._switching = threading.Lock()  # no daemon restarts after its machine is switched off
        self._linked = ""  # the name of the machine to which the socket leads
        self.ports = Ports(cluster, directory / ROOTLESSKIT / "api.sock")

    def answer(self, request: dict[str, Any]) -> dict[str, Any]:
        """Carry out a request, and return the state of machines and ports."""
        if request["Action"] == "stop" and not request.get("Names"):
            self._stop_all()
        elif request["Action"] != "status":
            with self._changing:
                self._change(request)
        # A daemon that ends at each start has a process for much of the time, but no socket.
        machines = [
            {"Name": m.name, "IsRunning": m in self._on, "HasDaemon": is_listening(m.api.path)}
            for m in self._cluster.machines
        ]
        return {"Machines": machines, "Socket": self._linked, "Ports": self.ports.refresh()}

    def restart_daemons(self) -> None:
        """Start each daemon again that has ended, as systemd does on a real machine."""
        with self._switching:
            ended = [machine for machine in self._on if machine.daemon is None]
            self._cluster.each(_restart, ended)

    def _stop_all(self) -> None:
        self._is_stopping_all.set()  # a start that the user has given up may still wait
        with self._changing:
            self._is_stopping_all.clear()
            self._stop(self._cluster.machines)

    def _change(self, request: dict[str, Any]) -> None:
        named = list(dict.fromkeys(map(self._cluster.machine, request.get("Names", ()))))
        if request["Action"] == "stop":
            self._stop(named)
        elif named:
            self._start(named)
        else:
            self._up(request.get("Count"), request.get("Settings"))

    def _up(self, count: int | None, settings: dict[str, Any] | None) -> None:
        cluster = self._cluster
        is_count_given = count is not None
        count = count or len(cluster.machines) or _MANAGERS
        if count < len(cluster.machines):
            raise LabError(
                f"--machines {count}: the trial cluster has {len(cluster.machines)}. Stop a "
                "machine, or delete all with: shoal dev rm"
            )
        settings = SETTINGS | (cluster.settings if settings is None else settings)
        if settings != cluster.settings:
            if self._on:
                raise LabError("--config has other settings than before; first run: shoal dev stop")
            cluster.settings = settings
            for machine in cluster.machines:
                machine.settings = settings
        cluster.prepare(count, min(count, _MANAGERS))
        self._start(cluster.machines, rejoin=is_count_given)

    def _start(self, machines: Sequence[Machine], *, rejoin: bool = False) -> None:
        try:
            self._cluster.each(self._switch_on, machines)
            if self._on.issuperset(self._cluster.machines):  # others may lack a quorum
                self._form_cluster(rejoin)
        finally:
            self._lead_to_machines()

    def _switch_on(self, machine: Machine) -> None:
        with self._switching:
            if machine.daemon is None:  # start it here, so that the user sees why it ends
                self._on -= {machine}
        try:
            _boot(machine)
            machine.start_daemon()
        finally:
            with self._switching:
                if machine.daemon:
                    self._on |= {machine}

    def _form_cluster(self, rejoin: bool) -> None:
        """Let the machines that are in no cluster join, and wait until all are ready.

        With `rejoin`, those whose nodes were removed join, too, as new nodes.
        """
        cluster = self._cluster
        states = {machine: _swarm(machine)["LocalNodeState"] for machine in cluster.machines}
        if "locked" in states.values():  # only the user has the key
            return
        new = [machine for machine, state in states.items() if state == "inactive"]
        if new == cluster.machines:
            cluster.init(new.pop(0))
        self._wait(lambda: bool(cluster.leader()), "a manager leads")
        leader = cluster.leader()
        for machine in cluster.machines if rejoin else ():
            if _was_removed(_swarm(machine), cluster.nodes(leader)):
                machine.api.post("/swarm/leave", force="true")
                new.append(machine)

        def join(machine: Machine) -> None:
            role = "manager" if machine in cluster.machines[:_MANAGERS] else "worker"
            cluster.join(machine, role, leader)

        cluster.each(join, new)
        self._wait(lambda: all(map(self._has_settled, cluster.machines)), "all nodes are ready")

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        wait_until(lambda: self._is_stopping_all.is_set() or condition(), what, 30)
        if self._is_stopping_all.is_set():
            raise LabError("the trial cluster was stopped meanwhile; run: shoal dev start")

    def _has_settled(self, machine: Machine) -> bool:
        swarm = _swarm(machine)
        if swarm["LocalNodeState"] != "active":  # the user may have removed its node
            return bool(swarm["LocalNodeState"] != "pending")
        nodes = self._cluster.nodes(self._cluster.leader())
        if _was_removed(swarm, nodes):  # it reports `active` until a manager refuses it
            return False
        return all(n["Status"]["State"] == "ready" for n in nodes if n["ID"] == swarm["NodeID"])

    def _stop(self, machines: Sequence[Machine]) -> None:
        with self._switching:
            self._on -= set(machines)
        self._lead_to_machines()
        self._cluster.each(_shut_down, machines)

    def _lead_to_machines(self) -> None:
        """Lead the ports to the machines that are on, and the socket to their first manager."""
        machines = [machine for machine in self._cluster.machines if machine in self._on]
        if machines:
            chosen = next(filter(_may_be_manager, machines), machines[0])
            new = self._link.with_suffix(".new")
            new.unlink(missing_ok=True)
            new.symlink_to(chosen.api.path.relative_to(self._link.parent))
            new.replace(self._link)
            self._linked = chosen.name
        self.ports.use(machines)


def serve(cluster: Cluster, directory: Path) -> None:
    """Answer requests, and look after daemons and published ports, until the process is killed."""
    for record in cluster.directory.glob("*/init.json"):  # their ids are of an earlier namespace
        record.unlink()
    cluster.each(Machine.halt)
    cluster.switch.up()
    network.connect_switch(cluster.switch)
    supervisor = Supervisor(cluster, directory)

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            if not (line := self.rfile.readline()):
                return
            try:
                answer = supervisor.answer(json.loads(line))
            except (LabError, DaemonEnded, OSError) as error:
                answer = {"Error": str(error)}
            with contextlib.suppress(ConnectionError):  # after Ctrl-C
                self.wfile.write(json.dumps(answer).encode() + b"\n")

    path = directory / trial_cluster.CONTROL_SOCKET
    path.unlink(missing_ok=True)
    server = socketserver.ThreadingUnixStreamServer(str(path), Handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    while True:
        time.sleep(_REFRESH_S)
        for step in (supervisor.restart_daemons, supervisor.ports.refresh):
            try:
                step()
            except (LabError, OSError, subprocess.CalledProcessError) as error:
                print(f"{step.__qualname__} has failed: {error}", file=sys.stderr)


def _boot(machine: Machine) -> None:
    machine.boot()
    # Bind mounts with `rslave` propagation need a shared root mount, as systemd sets up.
    machine.exec("mount", "-n", "--make-rshared", "/")
    network.add_default_route(machine)


def _restart(machine: Machine) -> None:
    if machine.init is None:  # more than the daemon has ended
        machine.halt()
        _boot(machine)
    # As with systemd, the restarts have no limit. But no journal limits what they log.
    with contextlib.suppress(FileNotFoundError):
        if machine.log.stat().st_size > _LOG_BYTES_MAX:
            machine.log.replace(f"{machine.log}.1")
    machine.launch_daemon()


def _shut_down(machine: Machine) -> None:
    if daemon := machine.daemon:
        daemon.signal(signal.SIGPWR)  # it stops its containers, as at a shutdown
        if not daemon.wait(_SHUTDOWN_S):
            raise LabError(f"{machine.name} is still stopping its containers; try again later")
    machine.halt()


def _swarm(machine: Machine) -> dict[str, Any]:
    swarm: dict[str, Any] = machine.api.get("/info", 5)["Swarm"]
    return swarm


def _manager_ids(swarm: dict[str, Any]) -> set[str]:
    return {manager["NodeID"] for manager in swarm.get("RemoteManagers") or ()}


def _was_removed(swarm: dict[str, Any], nodes: Sequence[dict[str, Any]]) -> bool:
    """Whether the machine's node was removed from the cluster of `nodes`."""
    ids = {node["ID"] for node in nodes}
    return swarm["NodeID"] not in ids and not ids.isdisjoint(_manager_ids(swarm))


def _may_be_manager(machine: Machine) -> bool:
    """A daemon that is starting or locked counts, or the socket would stay away afterwards."""
    try:
        swarm = _swarm(machine)
    except LabError:
        return True
    if swarm["LocalNodeState"] == "error":
        return False
    is_listed = swarm["NodeID"] in _manager_ids(swarm)
    return bool(swarm.get("ControlAvailable")) or is_listed or swarm["LocalNodeState"] == "locked"
