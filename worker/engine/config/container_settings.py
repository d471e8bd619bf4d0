"""Combines a create request with the image's defaults, and checks the result. Does no I/O.

If Docker has a setting that this engine does not support, the error says which setting this is.
"""

import ipaddress
import posixpath
import re
from typing import NamedTuple

import msgspec

from common.errors import Invalid, NotSupported
from common.model.container import (
    ContainerConfig,
    ContainerCreate,
    EndpointConfig,
    HostConfig,
    NetworkingConfig,
    PortBinding,
)
from common.model.image import ImageConfig
from common.model.task import HealthConfig, Ulimit
from common.whole_numbers import is_whole_number
from worker import signals
from worker.engine.config import devices, namespaces
from worker.engine.config.exposed_ports import expand_port_ranges
from worker.engine.logs import driver_options
from worker.network.model import HostPort
from worker.runtime import capabilities
from worker.runtime.oci_plan import PREFIX
from worker.runtime.plan import RLIMITS
from worker.runtime.seccomp import profile
from worker.runtime.sysctls import sysctl_namespace

_NAME = re.compile(r"^[a-zA-Z0-9][a-zA-Z0-9_.-]*\Z")
HOSTNAME_MAX = 63  # in characters; a part of a DNS name cannot be longer
_HOSTNAME = re.compile(r"^[a-zA-Z0-9]([a-zA-Z0-9._-]{0,62})\Z")
_PORT = re.compile(r"^(\d{1,5})(?:-(\d{1,5}))?(?:/(tcp|udp|sctp))?\Z")
_PROFILE = re.compile(r"^[^\s\0]{1,255}\Z")
# Lowest memory limit in bytes, as for services. With less memory, a container cannot even start.
_LEAST_MEMORY = 4 << 20
DEFAULT_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
BRIDGE = "bridge"  # name of the default network
HOST_GATEWAY = "host-gateway"  # stands for the node's address on the container's network
_RETRIES = ("", "on-failure")
_RESTART = ("", "no", "always", "unless-stopped", "on-failure")


def check_name(name: str) -> str:
    """Check a container's name, and return it without the leading slash. Raises Invalid."""
    bare = name.removeprefix("/")
    if not _NAME.match(bare):
        raise Invalid(
            f"Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
        )
    return bare


def merge_image_defaults(
    body: ContainerCreate, image: ImageConfig
) -> tuple[ContainerConfig, tuple[str, ...]]:
    """Complete the create request `body` with the image's defaults. Raises Invalid.

    Return the container's configuration, and its command line: the entrypoint, then the command.

    As in Docker, the image's command is not used if the request has an entrypoint. But an empty
    list as the entrypoint only removes the image's entrypoint.
    """
    entrypoint, command = command_args(body.entrypoint), command_args(body.cmd)
    if not entrypoint:
        command = command or image.cmd
        entrypoint = (image.entrypoint or ()) if entrypoint is None else ()
    if entrypoint == ("",):  # the usual way to clear an entrypoint, in images too
        entrypoint = ()
    line = (*entrypoint, *(command or ()))
    if not line:
        raise Invalid("no command specified: the image names none, so give one")
    # A user cannot mend the relative path of an image's volume, so it counts from the root.
    declared = {posixpath.join("/", path): v for path, v in (image.volumes or {}).items() if path}
    exposed = {**(image.exposed_ports or {}), **(body.exposed_ports or {})}
    clean_dir = posixpath.normpath(body.working_dir) if body.working_dir else image.working_dir
    config = ContainerConfig(
        **{
            **{field: getattr(body, field) for field in ContainerConfig.__struct_fields__},
            "user": body.user or image.user,
            "exposed_ports": {text.lower(): value for text, value in exposed.items()} or None,
            "env": merge_environment(image.env or (), body.env or ()),
            "cmd": command or None,
            "entrypoint": entrypoint or None,
            "healthcheck": merge_health_check(body.healthcheck, image.healthcheck),
            "volumes": {**declared, **(body.volumes or {})} or None,
            "working_dir": clean_dir,
            "labels": {**(image.labels or {}), **(body.labels or {})},
            "stop_signal": body.stop_signal or image.stop_signal or None,
            "shell": body.shell or image.shell,
        }
    )
    _check_config(config)
    return config, line


def command_args(value: tuple[str, ...] | str | None) -> tuple[str, ...] | None:
    """Return a command as a tuple of words, or None if it is None. A text is a single word."""
    return (value,) if isinstance(value, str) else value


def merge_environment(image: tuple[str, ...], own: tuple[str, ...]) -> tuple[str, ...]:
    """Return the variables in `own`, then those variables in `image` that `own` does not set.

    If `own` sets a variable twice, the last value counts. A line without an equals sign removes the
    variable of `image`. As in Docker, this line stays in the list, and `build_process_env` leaves
    it out. PATH has a default value. Raises Invalid.
    """
    lines: dict[str, str] = {}
    for line in own:
        name = line.partition("=")[0]
        if not name:
            raise Invalid(f"Env: {line!r} has no name before the equals sign")
        lines[name] = line
    given = {line.partition("=")[0]: line for line in (DEFAULT_PATH, *image)}
    for name, line in given.items():
        lines.setdefault(name, line)
    return tuple(lines.values())


def build_process_env(env: tuple[str, ...] | None, hostname: str, tty: bool) -> list[str]:
    """Return the environment of a process in the container.

    It consists of the variables in `env`, of HOSTNAME, and of TERM if there is a terminal. HOSTNAME
    and TERM are added only here, so that images made from the container do not contain them.
    """
    given = (f"HOSTNAME={hostname}", *(("TERM=xterm",) if tty else ()))
    lines = {line.partition("=")[0]: line for line in (*given, *(env or ()))}
    return [line for line in lines.values() if "=" in line]


def merge_health_check(own: HealthConfig | None, image: HealthConfig | None) -> HealthConfig | None:
    """Return the container's health check; None if it has none. Raises Invalid.

    Fields that the request does not set come from the image. The test ["NONE"] turns the check off.
    This test is kept in the result, so that a copy of the container, created with the same
    configuration, has no check either.
    """
    if own is None:
        return image
    if own.test[:1] == ("NONE",):
        return own
    base = image or HealthConfig()
    changes = {f: getattr(own, f) for f in HealthConfig.__struct_fields__ if getattr(own, f)}
    joined = msgspec.structs.replace(base, **changes)
    for field in ("interval", "timeout", "start_period", "start_interval"):
        value = getattr(joined, field)
        if value < 0 or 0 < value < 1_000_000:
            raise Invalid(f"Healthcheck.{field} = {value} ns: must be 0 or at least 1 ms")
    if joined.retries < 0:
        raise Invalid(f"Healthcheck.Retries = {joined.retries} cannot be negative")
    if joined.test and joined.test[0] not in ("CMD", "CMD-SHELL", "NONE"):
        raise Invalid(f"Healthcheck.Test: {joined.test[0]!r} is not CMD, CMD-SHELL or NONE")
    return None if joined == HealthConfig() else joined


def _check_config(config: ContainerConfig) -> None:
    if len(config.hostname) > HOSTNAME_MAX:
        raise Invalid(
            f"Hostname = {config.hostname[:80]!r} has {len(config.hostname)} characters; at most "
            f"{HOSTNAME_MAX} are possible"
        )
    if config.hostname and not _HOSTNAME.match(config.hostname):
        raise Invalid(f"Hostname = {config.hostname!r} is not a host name")
    if config.working_dir and not config.working_dir.startswith("/"):
        raise Invalid(f"WorkingDir = {config.working_dir!r} must be an absolute path")
    if config.stop_signal:
        signals.parse_signal(config.stop_signal)
    # Check all ports, with those of the image: a wrong one would break each list of containers.
    for text in config.exposed_ports or {}:
        match = _PORT.match(text)
        if match is None or not 0 < int(match[1]) <= int(match[2] or match[1]) < 65536:
            raise Invalid(f"ExposedPorts: {text[:40]!r} is not like 80/tcp")


def check_host_config(host: HostConfig, available: int) -> HostConfig:
    """Check a container's HostConfig, and return it.

    `available`: mask of the capabilities that this machine can give. Raises Invalid, NotSupported.
    """
    _check_limits(host)
    devices.check_device_settings(host)
    _check_seccomp(host)
    if host.restart_policy.name not in _RESTART:
        raise Invalid(f"invalid restart policy '{host.restart_policy.name}'")
    if host.restart_policy.maximum_retry_count < 0:
        raise Invalid("maximum retry count cannot be negative")
    if host.restart_policy.maximum_retry_count and host.restart_policy.name not in _RETRIES:
        raise Invalid(
            "invalid restart policy: maximum retry count can only be used with 'on-failure'"
        )
    if host.auto_remove and host.restart_policy.name not in ("", "no"):
        raise Invalid("can't create 'AutoRemove' container with restart policy")
    try:
        capabilities.container_capabilities(host.cap_add or (), host.cap_drop or ())
        named = [capabilities.full_name(n) for n in host.cap_add or () if n.upper() != "ALL"]
        for name in named:
            if not capabilities.to_bitmask([name]) & available:
                raise ValueError(f"{name} is not available on this machine")
    except ValueError as error:
        raise Invalid(f"HostConfig.CapAdd/CapDrop: {error}") from error
    _check_annotations(host.annotations or {})
    if host.storage_opt:
        raise NotSupported(
            f"HostConfig.StorageOpt {sorted(host.storage_opt)[0]!r} is not supported: a "
            "container's files have no size limit; use a volume, or --tmpfs with a size"
        )
    for entry in host.extra_hosts or ():
        _check_extra_host(entry)
    if host.isolation not in ("", "default"):
        raise Invalid(f"HostConfig.Isolation = {host.isolation!r} is for Windows: leave it out")
    driver_options.parse_rotation(host)
    return host


def _check_annotations(notes: dict[str, str]) -> None:
    """Raise Invalid if an annotation's name is not valid, or is reserved for Shoal's runtime."""
    for name in notes:
        if not name or not name.isprintable():
            raise Invalid(f"HostConfig.Annotations: {name[:40]!r} is not a valid name")
        if name.startswith(PREFIX):
            raise Invalid(
                f"HostConfig.Annotations: {name[:80]!r}: names in {PREFIX} are reserved for the "
                "engine"
            )


def _check_extra_host(entry: str) -> None:
    name, _, address = entry.partition(":")
    try:
        if address != HOST_GATEWAY:
            ipaddress.ip_address(address)
    except ValueError:
        name = ""
    if not name or any(letter.isspace() for letter in name):
        raise Invalid(f"HostConfig.ExtraHosts: {entry[:80]!r} is not like name:10.0.0.1")


def _check_limits(host: HostConfig) -> None:
    if 0 < host.memory < _LEAST_MEMORY or host.memory < 0:
        raise Invalid("Minimum memory limit allowed is 4MB")
    if host.memory_swap > 0 and (not host.memory or host.memory_swap < host.memory):
        raise Invalid("HostConfig.MemorySwap must be given with Memory and not be smaller than it")
    if host.memory_reservation and host.memory and host.memory_reservation > host.memory:
        raise Invalid("HostConfig.MemoryReservation must not exceed Memory")
    if host.nano_cpus < 0 or (host.nano_cpus and (host.cpu_quota or host.cpu_period)):
        raise Invalid("HostConfig.NanoCpus must be positive, and not come with CpuQuota/CpuPeriod")
    if 0 < host.nano_cpus < 1_000_000:
        raise Invalid("HostConfig.NanoCpus: at least 0.001 CPUs are needed")
    if host.cpu_shares < 0 or host.cpu_quota < -1 or host.cpu_period < 0:
        raise Invalid("HostConfig: CpuShares, CpuQuota and CpuPeriod cannot be negative")
    if 0 < host.cpu_quota < 1000:  # the kernel accepts no lower quota
        raise Invalid(
            f"HostConfig.CpuQuota = {host.cpu_quota} µs: at least 1000 are needed; it is a part of "
            "the period, which is 100000 unless CpuPeriod says otherwise"
        )
    if host.cpu_period and not 1000 <= host.cpu_period <= 1_000_000:
        raise Invalid(f"HostConfig.CpuPeriod = {host.cpu_period} µs is not in 1000 … 1000000")
    if not -1000 <= host.oom_score_adj <= 1000:
        raise Invalid(f"HostConfig.OomScoreAdj = {host.oom_score_adj} is not in -1000 … 1000")
    if host.memory_swappiness is not None and not -1 <= host.memory_swappiness <= 100:
        raise Invalid(f"HostConfig.MemorySwappiness = {host.memory_swappiness} is not in 0 … 100")
    if host.shm_size < 0:
        raise Invalid(f"HostConfig.ShmSize = {host.shm_size} cannot be negative")
    for limit in host.ulimits or ():
        _check_ulimit(limit)
    _check_sysctls(host)


def _check_ulimit(limit: Ulimit) -> None:
    """Check a ulimit; -1 means no limit. Raises Invalid."""
    what = f"HostConfig.Ulimits: {limit.name[:40]}"
    if f"RLIMIT_{limit.name.upper().removeprefix('RLIMIT_')}" not in RLIMITS:
        raise Invalid(f"{what} is not known; write nofile, nproc, core or another of setrlimit(2)")
    if min(limit.soft, limit.hard) < -1:
        raise Invalid(f"{what}: {limit.soft}:{limit.hard} is below -1, which means no limit")
    if limit.hard != -1 and not 0 <= limit.soft <= limit.hard:
        raise Invalid(f"{what}: the soft limit {limit.soft} is above the hard one, {limit.hard}")


def _check_sysctls(host: HostConfig) -> None:
    """Raise Invalid for a sysctl that would change the whole machine."""
    modes = {"network": host.network_mode, "uts": host.uts_mode, "ipc": host.ipc_mode}
    for name in host.sysctls or {}:
        kind = sysctl_namespace(name)
        if not kind:
            raise Invalid(
                f"sysctl {name!r} does not belong to a namespace, so it would change the whole "
                "machine"
            )
        if modes[kind] == "host":
            raise Invalid(f"sysctl {name!r} is not allowed with --{kind}=host")


class SecurityOptions(NamedTuple):
    """The security options of a container.

    `seccomp` is "builtin", "unconfined", or a profile as JSON text. `apparmor` is the name of a
    profile, "unconfined", or "" for the default profile.
    """

    seccomp: str
    no_new_privileges: bool
    apparmor: str = ""


def parse_security_options(options: tuple[str, ...]) -> SecurityOptions:
    """Parse HostConfig.SecurityOpt. Raises NotSupported."""
    seccomp, no_new_privileges, apparmor = "builtin", False, ""
    for option in options:
        name, value = _pair(option)
        if name == "no-new-privileges" and value in ("", "true", "false"):
            no_new_privileges = value != "false"
        elif name == "seccomp" and (value in ("unconfined", "builtin") or value[:1] == "{"):
            seccomp = value
        elif name == "apparmor" and _PROFILE.match(value):
            apparmor = value
        elif (name, value) != ("label", "disable"):
            raise NotSupported(f"HostConfig.SecurityOpt {option[:80]!r} is not supported")
    return SecurityOptions(seccomp, no_new_privileges, apparmor)


def _pair(option: str) -> tuple[str, str]:
    """Split `name=value`, or the older form `name:value`."""
    match = re.match(r"([^:=]*)[:=]?(.*)", option, re.DOTALL)
    assert match is not None
    return match[1], match[2].strip()


def _check_seccomp(host: HostConfig) -> None:
    text = parse_security_options(host.security_opt or ()).seccomp
    if text in ("unconfined", "builtin"):
        return
    try:
        profile.to_oci_profile(text, frozenset(), (6, 0))
    except (ValueError, TypeError, AttributeError) as error:
        raise Invalid(f"HostConfig.SecurityOpt seccomp: {error}") from error


def host_ports(config: ContainerConfig, host: HostConfig) -> tuple[HostPort, ...]:
    """Return the published ports that the container needs. Raises Invalid, NotSupported.

    With the network modes `host` and `none`, no ports are published.
    """
    ports = []
    for text, bindings in (host.port_bindings or {}).items():
        target, protocol = parse_port(text)
        for binding in bindings or (PortBinding(),):
            published, last = _range(text, binding.host_port)
            if binding.host_ip:
                _check_address(text, binding.host_ip)
            ports.append(
                HostPort(
                    protocol=protocol,
                    published=published,
                    target=target,
                    last=last,
                    host_ip=binding.host_ip,
                )
            )
    if host.publish_all_ports:
        bound = {(p.protocol, p.target) for p in ports}
        for text in expand_port_ranges(config.exposed_ports):
            target, protocol = parse_port(text)
            if (protocol, target) not in bound:
                ports.append(HostPort(protocol=protocol, published=0, target=target))
    return () if host.network_mode in ("host", "none") else tuple(ports)


def _range(what: str, text: str) -> tuple[int, int]:
    """Return the first and the last port of the node that can be chosen for a published port.

    (0, 0) stands for any free port, and (PORT, 0) for this port alone. Raises Invalid.
    """
    first, dash, last = text.partition("-")
    numbers = [int(part) if is_whole_number(part) else -1 for part in (first or "0", last or "0")]
    if not all(0 <= number <= 65535 for number in numbers) or (
        dash and not 0 < numbers[0] <= numbers[1]
    ):
        raise Invalid(
            f"PortBindings {what}: HostPort {text!r} is neither a port number nor a range of them"
        )
    return numbers[0], numbers[1]


def _check_address(what: str, text: str) -> None:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        raise Invalid(f"PortBindings {what}: HostIp {text!r} is not an address") from None


def parse_port(text: str) -> tuple[int, str]:
    """Parse a port such as `80/tcp` into (80, "tcp"). Raises Invalid, NotSupported."""
    match = _PORT.match(text)
    if match is None or match[2] or not 0 < int(match[1]) < 65536:
        raise Invalid(f"port {text!r} is not like 80/tcp")
    if match[3] == "sctp":
        raise NotSupported(f"port {text!r}: sctp is not supported")
    return int(match[1]), match[3] or "tcp"


def requested_networks(
    config: ContainerConfig, host: HostConfig, networking: NetworkingConfig | None
) -> tuple[str, dict[str, EndpointConfig]]:
    """Return the container's network mode, and its endpoint settings by network name.

    Raises Invalid.
    """
    mode = host.network_mode
    given = (networking and networking.endpoints_config) or {}
    if mode in ("none", "host") or namespaces.parse_container_mode(mode):
        others = sorted(set(given) - {mode})
        if others:
            raise Invalid(f"conflicting options: network {others[0]} and the network mode {mode}")
        return mode, {}
    first = network_name(mode)
    names = {network_name(name): point or EndpointConfig() for name, point in given.items()}
    if not names or first != BRIDGE:
        names = {first: names.pop(first, EndpointConfig()), **names}
    if host.links or config.mac_address:
        main = names.get(first, EndpointConfig())
        names[first] = msgspec.structs.replace(
            main,
            links=(*(main.links or ()), *(host.links or ())),
            mac_address=main.mac_address or config.mac_address or "",
        )
    return "private", names


def network_name(mode: str) -> str:
    """Return the network's name for a network mode; "" and "default" mean the default network."""
    return BRIDGE if mode in ("", "default") else mode
