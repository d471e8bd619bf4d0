"""Lists the values that the role `deploy` may put into a spec, so that it reaches no host.

Whatever is not listed is refused. `field_permissions.py` and `label_permissions.py` list the fields
and the labels. Each function yields what is not allowed, in words that follow "use".
"""

from collections.abc import Iterator

from common.docker.driver_opts import ENDPOINT_SYSCTLS
from common.model import project_mounts
from common.model.extension_labels import PREFIX, STACK
from common.model.mounts import TIME_ZONE_FILES, Mount
from common.model.network import ENCRYPTED, IPAM, OVERLAY, NetworkSpec
from common.model.secret import ConfigSpec, SecretSpec
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec, LogDriver, TaskSpec
from manager.access import field_permissions, label_permissions

_NETWORK_OPTIONS = {ENCRYPTED, "com.docker.network.driver.mtu"}
# The other drivers make the daemon connect to an address or socket of the user's choice.
_LOG_DRIVERS = ("", "json-file", "local", "none", "journald")
_LOG_OPTIONS = (
    "max-size", "max-file", "compress", "mode", "max-buffer-size", "tag", "labels", "labels-regex",
    "env", "env-regex", "cache-disabled", "cache-max-size", "cache-max-file", "cache-compress",
)  # fmt: skip
# A node leaves each port to the program that listens at it. But while SSH, the resolver or the
# daemon restarts, a service would get the port, and keep it.
_HOST_PORTS = {22, 53, 2375, 2376, 2377, 4789, 4790}
# Each container has these by default, so a service can only add one that it has dropped.
CAPABILITIES = (
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE",
    "NET_RAW", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
)  # fmt: skip
# Each task has its own values of these, and of those with the prefixes.
SYSCTLS = (
    "kernel.domainname", "kernel.msgmax", "kernel.msgmnb", "kernel.msgmni", "kernel.sem",
    "kernel.shmall", "kernel.shmmax", "kernel.shmmni", "kernel.shm_rmid_forced",
)  # fmt: skip
_SYSCTL_PREFIXES = ("net.", "fs.mqueue.")
# The others, rtprio and nice, let a process starve its host unless they are 0.
_ULIMITS = (
    "as", "core", "cpu", "data", "fsize", "locks", "memlock", "msgqueue", "nofile", "nproc", "rss",
    "rttime", "sigpending", "stack",
)  # fmt: skip


def service_violations(spec: ServiceSpec) -> Iterator[str]:
    yield from (f"the label {name}" for name in label_permissions.forbidden_labels(spec.labels))
    for port in spec.endpoint_spec.ports if spec.endpoint_spec else ():
        if port.published_port in _HOST_PORTS:
            yield f"the published port {port.published_port}"
    yield from _task_violations(spec.task_template, spec.labels.get(STACK, ""))
    yield from field_permissions.forbidden_fields(spec)


def _task_violations(spec: TaskSpec, stack: str) -> Iterator[str]:
    if spec.runtime not in ("", "container"):
        yield f"the runtime {spec.runtime[:80]}"
    log = spec.log_driver or LogDriver()
    if log.name not in _LOG_DRIVERS:
        yield f"the log driver {log.name[:80]}"
    # Without a name, the driver is the node's default, which may be one of the others.
    yield from (f"the log option {name[:80]}" for name in log.options if name not in _LOG_OPTIONS)
    for attachment in spec.networks:
        for name in attachment.driver_opts.keys() - {ENDPOINT_SYSCTLS}:
            yield f"the network option {name[:80]}"
    if spec.container_spec is not None:
        yield from _container_violations(spec.container_spec, stack)


def _container_violations(spec: ContainerSpec, stack: str) -> Iterator[str]:
    for name, value in (spec.privileges or {}).items():
        if name != "NoNewPrivileges" and not _is_default_profile(value):
            yield f"Privileges.{name[:80]}"
    for name in spec.capability_add:
        if name.upper().removeprefix("CAP_") not in CAPABILITIES:
            yield f"the capability {name[:80]} (CapabilityAdd)"
    for name, value in spec.labels.items():
        is_reserved = name.startswith((PREFIX, "com.docker.swarm."))
        # Project mounts act only on the secrets and mounts of the spec, which are checked anyway.
        if (is_reserved and name != project_mounts.LABEL) or (name == STACK and value != stack):
            yield f"the container label {name[:80]}"
    for name in spec.sysctls:
        if name not in SYSCTLS and not name.startswith(_SYSCTL_PREFIXES):
            yield f"the sysctl {name[:80]}"
    for limit in spec.ulimits:
        if limit.name not in _ULIMITS and (limit.soft or limit.hard):
            yield f"the ulimit {limit.name[:80]}"
    if spec.oom_score_adj < 0:
        yield "a negative OomScoreAdj"
    for mount in spec.mounts:
        yield from _mount_violations(mount)


def _is_default_profile(value: object) -> bool:
    if isinstance(value, dict):
        return all(not part or (key, part) == ("Mode", "default") for key, part in value.items())
    return not value


def _mount_violations(mount: Mount) -> Iterator[str]:
    if mount.type == "bind" and mount.source in TIME_ZONE_FILES:
        if not mount.read_only:
            yield f"a bind mount of {mount.source} that is not read-only"
    elif mount.type not in ("volume", "tmpfs", "cluster"):
        yield f"a {mount.type[:20]} mount of {mount.source[:80]}"
    driver = mount.volume_options.driver_config if mount.volume_options else None
    if driver is not None and (driver.options or driver.name not in ("", "local")):
        yield f"a driver or options for volume {mount.source[:80]}"


def network_violations(spec: NetworkSpec) -> Iterator[str]:
    if spec.driver not in ("", OVERLAY):
        yield f"the network driver {spec.driver[:80]}"
    if any((spec.config_from or {}).values()):  # clients send it with an empty name
        yield "ConfigFrom"
    for name in (spec.options or {}).keys() - _NETWORK_OPTIONS:
        yield f"the network option {name[:80]}"
    plan = spec.ipam or IPAM()
    if plan.driver not in ("", "default") or plan.options:
        yield "an IPAM driver or its options"
    yield from field_permissions.forbidden_fields(spec)


def secret_or_config_violations(spec: SecretSpec | ConfigSpec) -> Iterator[str]:
    if isinstance(spec, SecretSpec) and spec.driver and (spec.driver_name or spec.driver.options):
        yield "a driver"
    if spec.templating and (spec.templating.name not in ("", "golang") or spec.templating.options):
        yield "a template driver other than golang, or its options"
    yield from field_permissions.forbidden_fields(spec)
