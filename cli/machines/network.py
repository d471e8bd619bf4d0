"""Asks machines what they reach. This needs no Shoal on them, and changes nothing."""

import re
from collections.abc import Mapping

from cli.machines.login import Login
from cli.machines.survey import Survey


class SshNetwork:
    """The `Network` of `addresses.py`, for real machines. Methods raise CliError."""

    def __init__(self, *, logins: Mapping[str, Login]) -> None:
        self._logins = logins

    def source(self, machine: Survey, address: str) -> str:
        route = self._logins[machine.name].run('ip -4 route get "$1" || true', address)
        found = re.search(r"\bsrc (\d+\.\d+\.\d+\.\d+)", route)
        return found[1] if found else ""

    def finds(self, machine: Survey, other: Survey, address: str) -> bool:
        # Private addresses repeat between providers, so compare the public keys of sshd.
        scan = 'ssh-keyscan -T 5 -p "$2" "$1" | grep -v "^#" || true'
        near, far = self._logins[machine.name], self._logins[other.name]
        seen = set(near.run(scan, address, far.ssh_port).splitlines())
        return bool(seen) and not seen.isdisjoint(far.run(scan, address, far.ssh_port).splitlines())

    def connects(self, machine: Survey, listener: str) -> bool:
        """Whether `machine` can open a TCP connection to HOST:PORT."""
        script = """timeout 10 bash -c ': <"/dev/tcp/$0/$1"' "$1" "$2" && echo open || true"""
        host, _, port = listener.rpartition(":")
        return "open" in self._logins[machine.name].run(script, host, port).split()
