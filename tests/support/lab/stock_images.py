"""Gives a machine of ssh_lab.py what the images of providers have: firewalls and a first boot."""

import contextlib
import fcntl
import shutil
import subprocess
from collections.abc import Iterator
from hashlib import sha256
from typing import IO

from lab.machine import Machine
from tests.support.lab.ssh_lab import small_package

# Like the rules of Oracle's Ubuntu images, which have no ufw.
REJECTING = """*filter
:INPUT ACCEPT [0:0]
:FORWARD ACCEPT [0:0]
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -p icmp -j ACCEPT
-A INPUT -i lo -j ACCEPT
-A INPUT -p udp --sport 123 -j ACCEPT
-A INPUT -p tcp -m conntrack --ctstate NEW --dport 22 -j ACCEPT
-A INPUT -j REJECT --reject-with icmp-host-prohibited
-A FORWARD -j REJECT --reject-with icmp-host-prohibited
COMMIT
"""
DROPPING = """table inet mine {
    chain in {
        type filter hook input priority 0; policy drop
        ct state vmap { established : accept, related : accept, invalid : drop }
        iif lo accept
        tcp dport 22 accept
    }
}
"""
_LIMIT = """table ip limited {
    set sources { type ipv4_addr; flags dynamic; }
    chain c {
        type filter hook input priority -1
        tcp dport 22 ct state new add @sources { ip saddr limit rate over 1/hour burst 5 packets } \
reject
    }
}"""
# The options that cloud-init gives root's key, without their pause of ten seconds.
_NOT_ROOT = (
    r"""command="echo 'Please login as the user \"free\" rather than the user \"root\".';"""
    'echo;exit 142"'
)


@contextlib.contextmanager
def limited_ssh(*machines: Machine) -> Iterator[None]:
    """Refuse the sixth connection of each source, as `ufw limit ssh` does within 30 seconds."""
    for machine in machines:
        machine.exec("nft", _LIMIT)
    yield
    for machine in machines:
        machine.exec("nft", "delete table ip limited")


@contextlib.contextmanager
def without_root(machine: Machine) -> Iterator[None]:
    machine.exec("sh", "-c", 'echo "$0 $(cat /run/key.pub)" >/run/root.pub', _NOT_ROOT)
    yield
    machine.exec("rm", "/run/root.pub")


def add_firewall(machine: Machine, file: str, rules: str) -> None:
    machine.exec("sh", "-c", 'mkdir -p "${0%/*}" && printf %s "$1" >"$0"', file, rules)
    load_firewall(machine, file)


def load_firewall(machine: Machine, file: str) -> None:
    """Replace the rules with those of `file`, as a boot does."""
    if "nftables" in file:
        machine.exec("nft", f'add table inet mine; delete table inet mine; include "{file}"')
    else:
        machine.exec("iptables-restore", file)


class RealApt:
    """The real apt and dpkg on a machine without HAProxy, with empty lists and a local source.

    Their state, their logs and /usr/sbin are the machine's own.
    """

    def __init__(self, machine: Machine) -> None:
        self._home = home = machine.directory
        self.source = home / "source"
        self.source.mkdir()
        small_package(self.source / "haproxy.deb", "haproxy", "/usr/sbin/haproxy")
        fields = subprocess.check_output(["dpkg-deb", "--field", self.source / "haproxy.deb"])
        data = (self.source / "haproxy.deb").read_bytes()
        more = f"Filename: ./haproxy.deb\nSize: {len(data)}\nSHA256: {sha256(data).hexdigest()}\n"
        (self.source / "Packages").write_text(fields.decode() + more)
        hook = (
            f"! grep -qx Package:.shoal /var/lib/dpkg/status || ln -sf installed {home}/bin/shoal"
        )
        script = f"""
            cd {home}
            mkdir -p own/etc/apt own/var/lib/apt/lists own/var/lib/dpkg own/var/cache/apt/archives
            mkdir -p own/var/log/apt sbin sbin.work
            for place in etc/apt var/lib/apt var/lib/dpkg var/cache/apt var/log; do
                mount --bind own/$place /$place
            done
            mount -t overlay -o lowerdir=/usr/sbin,upperdir=sbin,workdir=sbin.work sbin /usr/sbin
            rm /usr/sbin/haproxy
            touch /var/lib/dpkg/status
            mkdir /etc/apt/apt.conf.d /etc/apt/preferences.d /var/lib/dpkg/updates
            echo 'deb [trusted=yes] copy:{self.source} ./' >/etc/apt/sources.list
            echo 'APT::Sandbox::User "root"; DPkg::Post-Invoke {{"{hook}";}};' >/etc/apt/apt.conf
        """
        machine.exec("sh", "-ec", script)
        shutil.copy("/usr/bin/apt-get", home / "bin/real-apt-get")
        wrapper = f'#!/bin/sh\necho "$*" >>{home}/apt.log\nexec {home}/bin/real-apt-get "$@"\n'
        (home / "bin/apt-get").write_text(wrapper)

    def lock(self, path: str) -> IO[str]:
        """Hold one of apt's locks until the returned file is closed."""
        file = (self._home / "own" / path.lstrip("/")).open("w")
        fcntl.lockf(file, fcntl.LOCK_EX)
        return file

    def installations(self) -> int:
        """Return how often `apt-get install` was started."""
        return (self._home / "apt.log").read_text().count("install -q")
