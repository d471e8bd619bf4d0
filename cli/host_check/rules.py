"""Finds problems for Shoal in the facts about a machine, and their remedies. Does no I/O."""

import re
from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_network
from typing import Literal, NamedTuple

from cli.host_check import firewall_chains
from cli.host_check.facts import DiskFacts, FirewallFacts, HostFacts, UsedPort
from common.disk import usage_breakdown
from common.host import firewall_forwarding, haproxy
from common.model import proxy_network

Level = Literal["error", "warning", "ok"]

_LEVELS = ("error", "warning", "ok")
_KERNEL = (5, 11)
_NAMESPACES = {"cgroup", "ipc", "mnt", "net", "pid", "uts"}
_OPTIONAL = {
    "macvlan": "containers get a bridge instead, which is slower and holds 1,024 of them",
    "wireguard": "encrypted networks (--opt encrypted) cannot be used on this node",
}
_NO_OVERLAY = {"nfs", "nfs4", "cifs", "smb3", "vfat", "exfat", "ntfs3", "overlay", "ecryptfs"}
_GIB = 1 << 30
_FILES_MIN = 10_000
_CONFIG = "/etc/shoal/shoald.toml"
_RELOAD = "firewall-cmd --reload"
_EACH_NODE = "add the rules for each other node, with its address as NODE"
KEEPS_OUT = "other nodes cannot reach this one"
AT_BOOT = "also add them to the file that loads the firewall at boot"


class HostCheckResult(NamedTuple):
    """A result of `shoal check`. `remedy` has the commands that root has to run, in this order."""

    level: Level
    subject: str
    text: str
    remedy: tuple[str, ...] = ()


Problem = tuple[Level, str, tuple[str, ...]]


def run_host_checks(facts: HostFacts) -> list[HostCheckResult]:
    """Return the results of all checks, the worst first. Each subject has at least one result."""
    found: list[HostCheckResult] = []
    untried = "; only root can try to start a container" if facts.obstacle is None else ""
    for subject, fine, check in (
        ("kernel", f"Linux {facts.kernel.release} has what Shoal needs{untried}", _kernel),
        ("cgroups", f"version {facts.cgroups.version}", _cgroups),
        ("firewall", _nothing_closed(facts), _firewall),
        ("ports", "in use by Shoal" if facts.shoal_runs else f"{_wanted(facts)} are free", _ports),
        (
            "clock",
            "synchronized" if facts.synchronized else "the kernel does not report it",
            _clock,
        ),
        ("disk", f"{facts.disk.free // _GIB} GiB free at {facts.disk.place}", _disk),
        ("sysctl", "nothing in the way", _sysctls),
        ("routes", f"HAProxy {facts.haproxy} can serve them", _routes),
    ):
        problems = [HostCheckResult(level, subject, text, fix) for level, text, fix in check(facts)]
        found += problems or [HostCheckResult("ok", subject, fine)]
    if not facts.has_restic:  # no warning, because many nodes never make a backup
        found.append(HostCheckResult("ok", "backups", "to make them, install the package restic"))
    return sorted(found, key=lambda finding: _LEVELS.index(finding.level))


def _nothing_closed(facts: HostFacts) -> str:
    firewall = facts.firewall
    text = "nothing in the way" + ("" if firewall.complete else "; only root can see all rules")
    if firewall.ufw is None and firewall.firewalld is None:
        ports = ", ".join(map(_name, (*_wanted_ports(facts), *_tunnel_ports(facts))))
        text += f"; on a public address, open {ports} only for the other nodes"
    return text


def _kernel(facts: HostFacts) -> Iterator[Problem]:
    kernel = facts.kernel
    if kernel.problem:
        yield "error", kernel.problem, ()
    if facts.obstacle:
        yield "error", facts.obstacle, ()
    if _version(kernel.release) < _KERNEL:
        text = f"Linux {kernel.release} is too old: no container starts; 5.11 is needed"
        yield "error", text, _newest_kernel(facts)
    if missing := sorted(_NAMESPACES - kernel.namespaces):
        text = f"the kernel has no namespaces of the kind {', '.join(missing)}: no container starts"
        yield "error", text, _newest_kernel(facts)
    lost = sorted(name for name, state in kernel.modules.items() if state == "missing")
    if needed := [name for name in lost if name not in _OPTIONAL]:
        yield (
            "error",
            f"the kernel lacks {', '.join(needed)}: cannot create containers or their networks; "
            "if the kernel was upgraded since the last start, reboot first",
            _more_modules(facts),
        )
    for name in lost:
        if name in _OPTIONAL:
            yield "warning", f"the kernel lacks {name}: {_OPTIONAL[name]}", _more_modules(facts)
    if kernel.lacks_netdev:
        yield (
            "warning",
            "the kernel lacks CONFIG_NF_TABLES_NETDEV: containers of this node reach each other "
            "without a shared network; install a kernel with this option, such as Debian's",
            (),
        )


def _version(release: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", release)[:2])


def _newest_kernel(facts: HostFacts) -> tuple[str, ...]:
    if "ubuntu" in facts.system:
        return ("apt install linux-generic-hwe-$(lsb_release -rs)", "reboot")
    if "debian" in facts.system:
        return ("apt full-upgrade", "reboot")
    return ("dnf upgrade kernel", "reboot") if _is_redhat(facts) else ()


def _more_modules(facts: HostFacts) -> tuple[str, ...]:
    if "ubuntu" in facts.system:
        return ("apt install linux-modules-extra-$(uname -r)",)
    return ("dnf install kernel-modules-$(uname -r)",) if _is_redhat(facts) else ()


def _is_redhat(facts: HostFacts) -> bool:
    return bool(facts.system & {"rhel", "fedora", "centos"})


def _cgroups(facts: HostFacts) -> Iterator[Problem]:
    version, controllers = facts.cgroups
    if not version:
        text = "no cgroups are mounted at /sys/fs/cgroup: the daemon does not start"
        yield "error", text, ("mount -t cgroup2 none /sys/fs/cgroup",)
        return
    if "memory" not in controllers:
        yield (
            "warning",
            "the kernel's memory controller is off: memory limits of containers are ignored",
            (*_kernel_argument(facts, "cgroup_enable=memory"), "reboot"),
        )
    if lacking := sorted({"cpu", "pids"} - controllers):
        text = f"cgroups lack {', '.join(lacking)}: such limits of containers are ignored"
        yield "warning", text, ()


def _kernel_argument(facts: HostFacts, argument: str) -> tuple[str, ...]:
    if file := facts.kernel.arguments:
        return (f"sed -i '1s/$/ {argument}/' {file}",)
    add = f"sed -i 's/^GRUB_CMDLINE_LINUX=\"/&{argument} /' /etc/default/grub"
    return add, "grub2-mkconfig -o /boot/grub2/grub.cfg" if _is_redhat(facts) else "update-grub"


def _firewall(facts: HostFacts) -> Iterator[Problem]:
    firewall, ports = facts.firewall, _wanted_ports(facts)
    every = (*ports, *_tunnel_ports(facts))
    if firewall.firewalld is not None:
        closed = [port for port in every if _firewalld_closes(firewall.firewalld, port)]
        commands = (*map(firewalld_allow_command, closed), _RELOAD)
        yield from _closed("firewalld", closed, ports, commands, is_seen=bool(firewall.firewalld))
        exposed = [port for port in ports if _firewalld_exposes(firewall.firewalld, port)]
        yield from _exposed(
            "firewalld",
            exposed,
            (
                *map(firewalld_allow_command, exposed),
                *(f"firewall-cmd --permanent --remove-port={_name(port)}" for port in exposed),
                _RELOAD,
            ),
        )
    if firewall.ufw is not None:
        closed = [port for port in every if _ufw_closes(firewall.ufw, port)]
        commands = tuple(map(ufw_allow_command, closed))
        yield from _closed("ufw", closed, ports, commands, is_seen=bool(firewall.ufw))
        found = {port: rule for port in ports if (rule := _ufw_rule_for_all(firewall.ufw, port))}
        # A list or a range may also open the port of sshd.
        single = [rule for rule in found.values() if not re.search("[,:]", rule)]
        yield from _exposed(
            "ufw",
            list(found),
            (*map(ufw_allow_command, found), *(f"ufw delete allow {rule}" for rule in single)),
        )
        if exposed := [port for port in ports if _ufw_default_admits(firewall.ufw, port, "in.*")]:
            # Not among the commands: whoever pastes them could lock themselves out.
            text = (
                f"ufw opens {' and '.join(map(_name, exposed))} for all addresses by default; "
                f"{_EACH_NODE}; allow SSH and your other programs, too, and then run `ufw default "
                "deny incoming`"
            )
            yield "warning", text, tuple(map(ufw_allow_command, exposed))
    for chain in firewall_chains.parse(firewall.listing):
        closed = [port for port in every if chain.blocks_port(port)]
        commands = tuple(line for port in closed for line in chain.allow_commands(port, "NODE"))
        for level, text, _ in _closed(str(chain), closed, ports, commands, is_seen=True):
            yield level, text if chain.file else f"{text}; {AT_BOOT}", commands
    yield from _dropping(firewall)
    if not facts.has_iptables:
        text = "iptables is missing: this machine will forward packets between all of its networks"
        yield "warning", text, (_install(facts, "iptables"),)
    if firewall.flushed_by:
        yield (
            "warning",
            f"{firewall.flushed_by} deletes the rules of all programs when it is loaded: each time "
            "published ports and virtual IPs fail until Shoal has restored its own",
            (rf"sed -i 's/^flush ruleset/#&/' {firewall.flushed_by}",),
        )


def _name(port: UsedPort) -> str:
    return f"{port.number}/{port.protocol}"


def ufw_allow_command(port: UsedPort) -> str:
    return f"ufw allow from NODE to any port {port.number} proto {port.protocol}"


def firewalld_allow_command(port: UsedPort) -> str:
    rule = f"rule family=ipv4 source address=NODE port port={port.number} protocol={port.protocol}"
    return f"firewall-cmd --permanent --add-rich-rule='{rule} accept'"


def ufw_allows_port(rules: str, port: UsedPort, source: str, interface: str) -> bool:
    """Whether ufw opens `port` for the address `source` at `interface`; "" is any interface."""
    for _, _, rest in _ufw_rules(rules, port):
        _, _, sources, *_, direction = rest.split()
        is_there = not interface or direction in ("in", f"in_{interface}")
        if is_there and ip_address(source) in ip_network(sources, strict=False):
            return True
    return _ufw_default_admits(rules, port, f"in|in_{re.escape(interface)}", source)


def _firewalld_closes(zones: str, port: UsedPort) -> bool:
    return f'port="{port.number}" protocol="{port.protocol}"' not in zones


def _ufw_closes(rules: str, port: UsedPort) -> bool:
    return not _ufw_rules(rules, port) and not _ufw_default_admits(rules, port, "in")


def _ufw_default_admits(rules: str, port: UsedPort, directions: str, source: str = "") -> bool:
    """Whether ufw allows by default, and no rule refuses `port` to all addresses or to `source`.

    Only rules count whose direction, such as "in" or "in_eth0", matches the pattern `directions`.
    """
    if not re.search(r"(?m)^DEFAULT_INPUT_POLICY=\W?ACCEPT", rules):
        return False
    for _, _, rest in _ufw_rules(rules, port, "deny|reject"):
        _, _, sources, *_, direction = rest.split()
        refused = ip_network(sources, strict=False)
        is_meant = ip_address(source) in refused if source else not refused.prefixlen
        if is_meant and re.fullmatch(directions, direction):
            return False
    return True


def _ufw_rule_for_all(rules: str, port: UsedPort) -> str:
    """Return the rule that opens `port` for all sources on all interfaces, such as "2377/tcp"."""
    for protocol, numbers, rest in _ufw_rules(rules, port):
        if numbers != "any" and rest == "0.0.0.0/0 any 0.0.0.0/0 in":
            return numbers if protocol == "any" else f"{numbers}/{protocol}"
    return ""


def _ufw_rules(rules: str, port: UsedPort, action: str = "allow") -> list[tuple[str, str, str]]:
    """Return protocol, ports and the rest of the rules with `action` for packets to `port`."""

    def has_port(numbers: str) -> bool:
        ranges = (part.split(":") for part in numbers.split(","))
        return numbers == "any" or any(int(r[0]) <= port.number <= int(r[-1]) for r in ranges)

    pattern = rf"(?<!route:)(?:{action})\S* (any|{port.protocol}) (any|\d+(?:[,:]\d+)*) (.* in\S*)"
    return [rule for rule in re.findall(pattern, rules) if has_port(rule[1])]


def _firewalld_exposes(zones: str, port: UsedPort) -> bool:
    """Whether a zone without sources opens `port`, other than by a rich rule."""
    plain = re.sub(r"<rule\b.*?</rule>", "", zones, flags=re.DOTALL)
    opened = f'port="{port.number}" protocol="{port.protocol}"'
    return any(opened in zone and "<source" not in zone for zone in plain.split("</zone>"))


def _exposed(program: str, ports: list[UsedPort], commands: tuple[str, ...]) -> Iterator[Problem]:
    if ports:
        names = " and ".join(map(_name, ports))
        text = f"{program} opens {names} for all addresses, but only nodes need that; {_EACH_NODE}"
        yield "warning", text, commands


def _closed(
    who: str,
    closed: Sequence[UsedPort],
    needed: Sequence[UsedPort],
    commands: tuple[str, ...],
    *,
    is_seen: bool,
) -> Iterator[Problem]:
    """Yield a problem if the firewall `who` leaves ports closed, or if only root can see its rules.

    It is an error only for the ports that are `needed` by every cluster.
    """
    if not closed:
        return
    errors = " and ".join(_name(port) for port in closed if port in needed)
    others = " and ".join(_name(port) for port in closed if port not in needed)
    if not is_seen:
        names = ", ".join(map(_name, closed))
        text = f"{who} runs, and only root can see whether {names} are open to other nodes"
        yield "warning", f"{text}; {_EACH_NODE}", commands
    elif errors:
        more = f", and {others}, too" if others else ""
        yield "error", f"{who} keeps {errors} closed{more}: {KEEPS_OUT}; {_EACH_NODE}", commands
    else:
        effect = "routes and encrypted networks fail between nodes"
        yield "warning", f"{who} keeps {others} closed: {effect}; {_EACH_NODE}", commands


def _dropping(firewall: FirewallFacts) -> Iterator[Problem]:
    """Yield a problem for each chain that drops packets that Shoal forwards.

    The chains of iptables are left out, because the daemon adds the missing rules to them itself.
    """
    for family, table, name, rules in firewall.drops:
        if family != "inet" and (table, name) == ("filter", "FORWARD"):
            continue
        place = f"{family} {table} {name}"
        if commands := firewall_forwarding.nft_commands(place, rules):
            yield (
                "error",
                f"the chain {place} drops what is forwarded: containers reach nothing outside, and "
                "published ports do not answer; add these rules to its file, too",
                commands,
            )


def _wanted_ports(facts: HostFacts) -> tuple[UsedPort, UsedPort]:
    settings = facts.settings
    return UsedPort(settings.listen_port, "tcp", ""), UsedPort(settings.data_path_port, "udp", "")


def _tunnel_ports(facts: HostFacts) -> tuple[UsedPort, ...]:
    """Return the port of encrypted networks, unless this kernel cannot have them."""
    if facts.kernel.modules.get("wireguard") == "missing":
        return ()
    return (UsedPort(facts.settings.data_path_port + 1, "udp", ""),)


def _wanted(facts: HostFacts) -> str:
    return " and ".join(map(_name, _wanted_ports(facts)))


def _foreign_ports(facts: HostFacts) -> list[UsedPort]:
    """Return the ports in use, without those that may be Shoal's own."""
    return [
        port
        for port in facts.ports
        if not (facts.shoal_runs and (port.program or "shoal").startswith("shoal"))
    ]


def _ports(facts: HostFacts) -> Iterator[Problem]:
    control, data = _wanted_ports(facts)
    # A running daemon may have got other ports from `swarm init` or `swarm join`.
    level: Level = "warning" if facts.shoal_runs else "error"
    restart = ("systemctl restart shoald",) if facts.shoal_runs else ()
    for port in _foreign_ports(facts):
        where = f"{port.number}/{port.protocol}"
        who = {None: "a program that only root can see", "": "the kernel"}.get(port.program)
        if port[:2] == control[:2]:
            text = f"{where} is used by {who or port.program}: this node cannot be a manager"
            if facts.shoal_runs:
                text += ", unless it got another port with --listen-addr"
            if port.program == "dockerd":
                text += "; `docker swarm leave` frees it if Docker's own cluster is not needed"
            yield level, text, (*_set(facts, "listen_port", "2378"), *restart)
        elif port[:2] == data[:2]:
            yield (
                level if port.program else "warning",
                f"{where} is used by {who or port.program}, as by another cluster's networks "
                "(Docker Swarm, flannel): overlay networks may fail; all nodes need the same port",
                (*_set(facts, "data_path_port", "4799"), *restart),
            )


def _install(facts: HostFacts, package: str) -> str:
    return f"{'dnf' if _is_redhat(facts) else 'apt'} install {package}"


def _routes(facts: HostFacts) -> Iterator[Problem]:
    if not facts.haproxy:
        install = _install(facts, "haproxy")
        yield "warning", "haproxy is missing: this node cannot serve routes", (install,)
    elif _version(facts.haproxy) < haproxy.OLDEST:
        text = f"HAProxy {facts.haproxy} is too old for routes; install 2.6, or name an image"
        yield "warning", text, ()
    for number, protocol, program in _foreign_ports(facts):
        if protocol == "tcp" and number in proxy_network.PORTS:
            who = program or "another program"
            yield "warning", f"{number}/tcp is used by {who}: this node cannot serve routes", ()


def _set(facts: HostFacts, name: str, value: str) -> tuple[str, ...]:
    """Return the commands that write a setting into the daemon's configuration file.

    The new line is the first of the file, because settings must come before all tables. An old line
    with the same setting is deleted.
    """
    if file := facts.settings.file:
        return (f"sed -i -e '1i {name} = {value}' -e '/^{name} *=/d' {file}",)
    return "mkdir -p /etc/shoal", f"echo '{name} = {value}' >> {_CONFIG}"


def _clock(facts: HostFacts) -> Iterator[Problem]:
    if facts.synchronized is False:
        yield (
            "warning",
            "the clock is not synchronized: nodes whose clocks differ refuse each other's "
            "certificates, and scheduled jobs run at the wrong time",
            _time_service(facts),
        )


def _time_service(facts: HostFacts) -> tuple[str, ...]:
    if _is_redhat(facts):
        return ("dnf install chrony", "systemctl enable --now chronyd")
    if "debian" in facts.system:
        return ("apt install systemd-timesyncd", "timedatectl set-ntp true")
    return ("timedatectl set-ntp true",)


def _disk(facts: HostFacts) -> Iterator[Problem]:
    disk, directory = facts.disk, facts.settings.state_dir
    if disk.filesystem in _NO_OVERLAY or disk.filesystem.startswith("fuse"):
        text = f"{disk.place} is on {disk.filesystem}, which cannot hold containers"
        yield "error", f"{text}; put state_dir on ext4, xfs or btrfs", _state_dir(facts)
    elif not disk.types:
        yield (
            "error",
            f"the {disk.filesystem} of {disk.place} does not store the types of files (d_type), so "
            "deleted files would come back in containers; create the file system again",
            ("mkfs.xfs -n ftype=1 DEVICE",) if disk.filesystem == "xfs" else _state_dir(facts),
        )
    elif disk.filesystem in ("tmpfs", "ramfs"):
        text = f"{disk.place} is in memory: after a reboot the node has lost its cluster"
        yield "warning", text, _state_dir(facts)
    yield from _room(disk, directory)


def _state_dir(facts: HostFacts) -> tuple[str, ...]:
    return _set(facts, "state_dir", '"/mnt/DISK/shoal"')


def _room(disk: DiskFacts, directory: str) -> Iterator[Problem]:
    free = f"only {disk.free / _GIB:.1f} GiB are free for {directory}"
    taken = usage_breakdown.describe_largest(disk.sizes)
    more = f"; Shoal has there: {taken}" if taken else ""
    remedy = tuple(filter(None, [usage_breakdown.cleanup_command(disk.sizes)]))
    if disk.free < _GIB:
        yield "error", f"{free}: images cannot be pulled{more}", remedy
    elif disk.free < 5 * _GIB:
        yield "warning", f"{free}: larger images will not fit{more}", remedy
    elif disk.nearly_full:
        yield "warning", f"{free}: the disk is nearly full{more}", remedy
    if 0 <= disk.free_files < _FILES_MIN:
        text = f"only {disk.free_files} more files fit on the disk of {directory}: pulls will fail"
        yield "error", text, ()


def _sysctls(facts: HostFacts) -> Iterator[Problem]:
    values = facts.kernel.sysctls
    for name in ("user.max_net_namespaces", "user.max_mnt_namespaces", "user.max_pid_namespaces"):
        if values.get(name) == "0":
            text = f"{name} = 0 forbids namespaces: no container starts"
            yield "error", text, _sysctl(name, "65536")
    filtering = facts.firewall.drops or facts.firewall.ufw is not None
    if filtering and values.get("net.bridge.bridge-nf-call-iptables") == "1":
        yield (
            "warning",
            "with br_netfilter, this machine's firewall also checks packets between containers and "
            "may drop them; Shoal does not need this, but Docker and Kubernetes may",
            _sysctl("net.bridge.bridge-nf-call-iptables", "0"),
        )
    if values.get("net.ipv4.conf.all.rp_filter") == "1":
        yield (
            "warning",
            "rp_filter = 1 drops packets that arrive at another network interface than the one for "
            "the answers: with several interfaces, nodes may not reach each other",
            _sysctl("net.ipv4.conf.all.rp_filter", "2"),
        )


def _sysctl(name: str, value: str) -> tuple[str, ...]:
    return (f"echo '{name} = {value}' >> /etc/sysctl.d/90-shoal.conf", "sysctl --system")
