"""Asks machines what they reach. This needs no Shoal on them, and changes nothing."""

import re
import secrets
from collections.abc import Mapping

from cli.machines.machine_facts import MachineFacts
from cli.machines.ssh_session import SshSession

# Listens in the background, sends a word to the first who connects, and ends.
_ANSWER = """
import os, socket, sys
server = socket.create_server((sys.argv[1], 2377))
server.settimeout(30)
if os.fork():
    print("listens")
else:
    os.closerange(0, 3)
    client = server.accept()[0]
    server.close()
    client.sendall(sys.argv[2].encode())
"""
_READ = """timeout 5 bash -c 'head -c 64 <"/dev/tcp/$0/2377"' "$1" || true"""


class SshNetworkProbe:
    """The `Network` of `advertise_addr.py`, for real machines. Methods raise CliError."""

    def __init__(self, *, logins: Mapping[str, SshSession]) -> None:
        self._logins = logins
        self._keys: dict[tuple[str, str], list[str]] = {}  # by machine and address
        self._probes = [self._by_host_key, self._by_cluster_port]

    def source_address(self, machine: MachineFacts, address: str) -> str:
        route = self._logins[machine.name].run('ip -4 route get "$1" || true', address)
        found = re.search(r"\bsrc (\d+\.\d+\.\d+\.\d+)", route)
        return found[1] if found else ""

    def can_reach(self, machine: MachineFacts, other: MachineFacts, address: str) -> bool | None:
        # Private addresses repeat between providers, so the one who answers has to be recognized.
        near, far = self._logins[machine.name], self._logins[other.name]
        for probe in self._probes:
            if (found := probe(near, far, address)) is not None:
                self._probes.sort(key=lambda one: one != probe)  # a closed port costs seconds
                return found
        return None

    def _by_host_key(self, near: SshSession, far: SshSession, address: str) -> bool | None:
        # sshd and `ufw limit` lock out a source that connects often. ssh-keyscan connects once for
        # each type of key, so ask for one type, and let each machine scan itself only once.
        def scan(login: SshSession) -> list[str]:
            said = login.run('ssh-keyscan -t ed25519 -T 5 -p "$2" "$1" || true', address, port)
            return re.findall(r"ssh-ed25519 (\S+)", said)

        port = far.ssh_port
        if (far.name, address) not in self._keys:
            self._keys[far.name, address] = scan(far)
        if (own := self._keys[far.name, address]) and (seen := scan(near)):
            return seen == own
        return None

    def _by_cluster_port(self, near: SshSession, far: SshSession, address: str) -> bool | None:
        # A provider's firewall may admit SSH only from the user, but it has to admit this port.
        word = secrets.token_hex(8)
        if "listens" not in far.run('python3 -c "$1" "$2" "$3" || true', _ANSWER, address, word):
            return None
        if word in near.run(_READ, address):
            return True
        far.run(_READ, address)  # frees the port
        return None

    def connect_error(self, machine: MachineFacts, listener: str) -> str:
        """Return why `machine` cannot open a TCP connection to HOST:PORT, or "" if it can."""
        script = """timeout 10 bash -c ': <"/dev/tcp/$0/$1"' "$1" "$2" 2>&1 && echo open || true"""
        host, _, port = listener.rpartition(":")
        said = self._logins[machine.name].run(script, host, port)
        if "open" in said.split():
            return ""
        return found[1] if (found := re.search("connect: (.+)", said)) else "no answer"
