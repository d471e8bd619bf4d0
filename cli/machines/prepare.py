"""Makes one machine ready to join: installs the package, and runs `shoal check`."""

import hashlib
import json
from collections.abc import Collection, Sequence

from cli.daemon.errors import CliError
from cli.host_check.facts import Port
from cli.host_check.rules import Finding, firewalld_allow, ufw_allow
from cli.machines.login import Login

_INSTALL_S = 3600
# apt writes to a file and ignores the end of the connection, so that Ctrl-C cannot leave dpkg half
# done. The next run waits for its lock. If `update` fails, `install` says what is missing.
# The package recommends haproxy for routes and restic for backups; apt may be set to skip those.
_INSTALL = """
directory=$(mktemp -d) || exit
trap 'rm -rf "$directory"' EXIT
trap '' HUP PIPE
chmod 755 "$directory" && cd "$directory" && cat >shoal.deb || exit
echo "$1  shoal.deb" | sha256sum --check --quiet >&2 || exit
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
{
    apt-get update -q
    apt-get install -q -y --no-remove --install-recommends -o DPkg::Lock::Timeout=900 \
-o Dpkg::Options::=--force-confold "$directory/shoal.deb" && timeout 600 systemctl start shoald
} >log 2>&1 </dev/null || { tail -n 12 log >&2; echo "the installation failed" >&2; exit 1; }
"""
_FIREWALLS = """
grep -qsx ENABLED=yes /etc/ufw/ufw.conf && echo ufw
firewall-cmd --state >/dev/null 2>&1 && echo firewalld
true
"""


def install(login: Login, package: bytes) -> None:
    """Install the package, and start the daemon. Safe to repeat. Raises CliError."""
    login.run(_INSTALL, hashlib.sha256(package).hexdigest(), data=package, deadline_s=_INSTALL_S)


def check(login: Login) -> list[Finding]:
    """Return the warnings and errors of `shoal check` on the machine. Raises CliError."""
    said = login.run("shoal check --format json 2>&1 || true")
    try:
        found = [Finding(**json.loads(line)) for line in said.splitlines() if line[:1] == "{"]
    except (ValueError, TypeError):
        found = []
    if not found:
        raise CliError(f"{login.name}: shoal check failed: {said.strip()[-500:]}")
    return [finding for finding in found if finding.level != "ok"]


def closes(finding: Finding) -> str:
    """Return "ufw" or "firewalld" if the finding says that it keeps other nodes out, or else ""."""
    program = finding.text.partition(" ")[0]
    return program if finding.level == "error" and program in ("ufw", "firewalld") else ""


def firewalls(login: Login) -> list[str]:
    """Return which of "ufw" and "firewalld" are active on the machine. Raises CliError."""
    return login.run(_FIREWALLS).split()


def firewall_rules(programs: Collection[str], peers: Sequence[str], data_port: int) -> list[str]:
    """Return the commands with which the firewalls `programs` admit `peers` to the nodes' ports."""
    # The port after that of the overlays is for encrypted networks.
    ports = Port(2377, "tcp", ""), Port(data_port, "udp", ""), Port(data_port + 1, "udp", "")
    commands = [
        allow(port).replace("NODE", peer)
        for program, allow in (("ufw", ufw_allow), ("firewalld", firewalld_allow))
        if program in programs
        for peer in peers
        for port in ports
    ]
    return [*commands, "firewall-cmd --reload"] if "firewalld" in programs and peers else commands


def shown(name: str, finding: Finding) -> str:
    """Return a finding on the machine `name` as text, with its remedy."""
    return "\n".join([f"{name}: {finding.text}", *(f"    # {line}" for line in finding.remedy)])
