"""Examines a machine, and changes nothing on it."""

import contextlib
import re
from typing import Any, NamedTuple

from cli.client.errors import CliError, RetryableError
from cli.machines.cluster_join import retry_until_deadline
from cli.machines.ssh_session import SshSession
from common.release_versions import release_in_engine_version

_JOIN_S = 30.0
# Prints lines of the form NAME=VALUE. A value is empty if the machine lacks the thing.
_SCRIPT = """
exec 2>/dev/null
echo "system=$(. /etc/os-release && echo "$NAME $VERSION_ID")"
echo "boot_id=$(cat /proc/sys/kernel/random/boot_id)"
echo "hostname=$(uname -n)"
echo "kernel=$(uname -r)"
echo "arch=$(command -v apt-get >/dev/null && dpkg --print-architecture)"
echo "systemd=$(systemctl show --property=Version)"
python=$(/usr/bin/python3 -V | cut -d' ' -f2)
[ -n "$python" ] || python=$(apt-cache show --no-all-versions python3 | sed -n 's/^Version: //p')
echo "python=$python"
echo "libc=$(getconf GNU_LIBC_VERSION | cut -d' ' -f2)"
echo "command=$(command -v shoal)"
echo "package=$(dpkg-query --show shoal | cut -f2)"
echo "selection=$(dpkg --get-selections shoal)"
free=$(df -Pk /usr/lib /var/opt "${TMPDIR:-/var/tmp}" | awk 'NR > 1 {print int($4 / 1024)}')
echo "free_mb=$(echo "$free" | sort -n | head -n 1)"
echo "cluster_data=$(ls /var/lib/shoal/swarm/state.json)"
echo "port_user=$(ss -Hltnp sport = :2377 | head -n 1)"
PATH=/usr/local/sbin:/usr/local/bin:$PATH
for name in haproxy iptables restic; do command -v $name >/dev/null || echo "lacks=$name"; done
ip -o -4 address show up scope global | sed 's/^/address=/'
"""


class MachineFacts(NamedTuple):
    """What a machine has. Texts are "" for what it lacks."""

    name: str  # as the user wrote it
    system: str = ""
    boot_id: str = ""
    hostname: str = ""  # the name that its node has, or will get
    kernel: str = ""
    arch: str = ""  # in Debian's words; "" without apt
    systemd: str = ""
    python: str = ""  # the version that it has, or that apt would install
    libc: str = ""
    command: str = ""  # path of `shoal`
    package: str = ""  # version of the Debian package
    is_held: bool = False  # whether apt holds that package back
    free_mb: int | None = None  # on the disks that an installation needs
    cluster_data: str = ""
    port_user: str = ""  # the program that listens at 2377/tcp
    lacks: tuple[str, ...] = ()  # programs that a node runs; Debian's packages have these names
    interfaces: tuple[tuple[str, str], ...] = ()  # name and IPv4 address
    ssh_address: str = ""  # at which the user's computer reaches it
    release: str = ""  # of the daemon, if that answers
    running: str = ""  # the version of the package from which that daemon was started
    has_connected: bool = True  # whether a leader has accepted that daemon since its start
    state: str = "inactive"  # Docker's LocalNodeState
    node_id: str = ""
    is_manager: bool = False

    @property
    def addresses(self) -> list[str]:
        return [address for _, address in self.interfaces]


def parse(name: str, output: str) -> MachineFacts:
    """Return the survey in the script's `output`. A login shell may have added other lines."""
    said = dict(re.findall(r"^(\w+)=(.*)$", output, re.MULTILINE))
    links = re.findall(r"^address=\d+: (\S+)\s+inet (\d+\.\d+\.\d+\.\d+)", output, re.MULTILINE)
    program = re.search(r'\(\("([^"]+)"', said.get("port_user", ""))
    free = said.get("free_mb", "")
    return MachineFacts(
        name=name,
        system=said.get("system", "").strip(),
        boot_id=said.get("boot_id", ""),
        hostname=said.get("hostname", ""),
        kernel=said.get("kernel", ""),
        arch=said.get("arch", ""),
        systemd=said.get("systemd", ""),
        python=said.get("python", ""),
        libc=said.get("libc", ""),
        command=said.get("command", ""),
        package=said.get("package", ""),
        is_held=said.get("selection", "").split()[-1:] == ["hold"],
        free_mb=int(free) if free.isdecimal() else None,
        cluster_data=said.get("cluster_data", ""),
        port_user=program[1] if program else said.get("port_user", "") and "a program",
        lacks=tuple(re.findall(r"^lacks=(\w+)$", output, re.MULTILINE)),
        interfaces=tuple(link for link in links if not link[0].startswith("shoal")),
    )


def running_version(info: dict[str, Any]) -> str:
    """Return the package version in a daemon's `/info`. Before 0.8.0, that is its release."""
    release = release_in_engine_version(info["ServerVersion"])
    return str(info.get("Shoal", {}).get("PackageVersion", release))


def has_connected(info: dict[str, Any]) -> bool:
    """Whether a leader has accepted the daemon. One from before 0.8.0 does not tell, and passes."""
    return bool(info.get("Shoal", {}).get("HasConnected", True))


def _settled(login: SshSession) -> Any:
    """Return the daemon's details, after a join of an interrupted run has ended."""

    def attempt() -> Any:
        info = login.daemon_client.get("/info")
        if info["Swarm"]["LocalNodeState"] == "pending":
            raise RetryableError("it is pending", awaited=f"{login.name} to reach its cluster")
        return info

    try:
        return retry_until_deadline(login.daemon_client, attempt, _JOIN_S)
    except RetryableError:
        return login.daemon_client.get("/info")


def missing_programs(login: SshSession) -> tuple[str, ...]:
    """Return `MachineFacts.lacks` as it is now. Raises CliError."""
    return parse(login.name, login.run(_SCRIPT)).lacks


def gather_facts(login: SshSession) -> MachineFacts:
    """Return the survey of a machine. Raises CliError."""
    found = parse(login.name, login.run(_SCRIPT))._replace(ssh_address=login.remote_ip())
    if found.command:
        with contextlib.suppress(CliError):  # the daemon does not run
            info = _settled(login)
            swarm = info["Swarm"]
            found = found._replace(
                release=release_in_engine_version(info["ServerVersion"]),
                running=running_version(info),
                has_connected=has_connected(info),
                hostname=info["Name"],
                state=swarm["LocalNodeState"],
                node_id=swarm["NodeID"],
                is_manager=swarm["ControlAvailable"],
            )
    return found
