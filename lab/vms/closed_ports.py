"""Closes the ports of the installation guide, and checks that Shoal names them."""

import json
from collections.abc import Iterable
from typing import Any

import click

from lab import images
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.vms import user
from lab.vms.firewall import Firewall, Rule, dropping

_STACK = "ports"
_NOTICE_S = 60  # the timers of the probes are the same on emulated machines


def _compose_file(version: str) -> str:
    """Return a stack with an encrypted network, because only its nodes try the tunnel."""
    web = {
        "image": images.web_name(1),
        "environment": {"VERSION": version},
        "healthcheck": {"disable": True},
        "networks": ["secure"],
        "deploy": {"mode": "global", "update_config": {"parallelism": 0, "monitor": "0s"}},
    }
    networks = {"secure": {"driver_opts": {"encrypted": ""}}}
    return json.dumps({"services": {"web": web}, "networks": networks})


def names_port(problems: Iterable[dict[str, Any]], port: str, nodes: Iterable[str]) -> bool:
    """Whether one error of `shoal why` names `port` and all `nodes`."""
    wanted = port, *nodes
    errors = (problem for problem in problems if problem["Severity"] == "error")
    texts = (" ".join([one["Text"], *one["Reasons"], one["Remedy"]]) for one in errors)
    return any(all(word in text for word in wanted) for text in texts)


class ClosedPorts:
    """The machines need the image of `web`. Methods raise LabError."""

    def __init__(self, cluster: Cluster, firewall: Firewall) -> None:
        self._cluster = cluster
        self._firewall = firewall
        # Slow machines can have warnings of their own, such as those of a join that was repeated.
        earlier = user.problems(cluster.leader())
        self._earlier = {_identity(one) for one in earlier if one["Severity"] == "warning"}

    def deploy(self) -> None:
        """Give all nodes an encrypted network, and check that no port is blamed."""
        self._cluster.each(_check_nothing_closed)
        if "/udp" in (said := self._deploy("open")):
            raise LabError(f"a deployment blames an open port: {said}")
        self._wait_silent()

    def close(self, rule: Rule) -> None:
        """Close the port of `rule` on a machine that does not lead, and open it again."""
        leader = self._cluster.leader()
        machine = next(one for one in reversed(self._cluster.machines) if one is not leader)
        with self._firewall.without(machine, rule):
            if not any(rule.port in text for text in _firewall_findings(machine)):
                raise LabError(f"`shoal check` on {machine.name} does not name {rule.port}")
        with dropping(machine, rule):
            self._wait_named(leader, rule.port, machine)
            # Tasks need only the overlay and the tunnel.
            if rule.protocol == "udp" and rule.port not in self._deploy(rule.number):
                raise LabError(f"a deployment does not name {rule.port}")
        self._wait_silent()

    def remove(self) -> None:
        user.shoal(self._cluster.leader(), "stack", "rm", _STACK)

    def _deploy(self, version: str) -> str:
        file = self._cluster.directory / "ports.yaml"
        file.write_text(_compose_file(version))
        options = "--resolve-image", "never", "--timeout", f"{60 * patience():g}s"
        return user.shoal(self._cluster.leader(), "stack", "deploy", *options, f"-c{file}", _STACK)

    def _wait_named(self, leader: Machine, port: str, machine: Machine) -> None:
        def is_named() -> bool:
            return names_port(user.problems(leader), port, (leader.name, machine.name))

        try:
            wait_until(is_named, f"`why` names {port} and its nodes", _notice_s(), 2)
        finally:
            user.shoal(leader, "why")

    def _wait_silent(self) -> None:
        def is_silent() -> bool:
            return self._earlier.issuperset(map(_identity, user.problems(self._cluster.leader())))

        try:
            wait_until(is_silent, "`why` is silent", _notice_s(), 2)
        finally:
            user.shoal(self._cluster.leader(), "why")


def _identity(problem: dict[str, Any]) -> tuple[str, str]:
    return problem["Name"], problem["Text"]


def _notice_s() -> float:
    """Return a deadline that `wait_until` extends at most fourfold, so that a failure ends soon."""
    return _NOTICE_S * min(4 / patience(), 1)


def _check_nothing_closed(machine: Machine) -> None:
    if found := _firewall_findings(machine):
        raise LabError(f"`shoal check` on {machine.name} rejects the guide's rules: {found}")


def _firewall_findings(machine: Machine) -> list[str]:
    done = machine.run(["shoal", "check", "--format", "json"], check=False)
    findings = [json.loads(line) for line in done.stdout.splitlines()]
    about = [one for one in findings if one["subject"] == "firewall"]
    if not about:
        raise LabError(f"`shoal check` on {machine.name} has failed: {done.stderr.decode()}")
    for finding in about:
        click.echo(f"{machine.name}# shoal check\n    {finding['level']}: {finding['text']}")
    return [one["text"] for one in about if one["level"] != "ok"]
