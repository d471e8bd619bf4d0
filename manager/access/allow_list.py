"""Lists what the role `deploy` may put into a spec, so that it reaches no host.

Whatever is not listed is refused, also fields and labels that later releases add.
"""

import functools
from collections.abc import Iterator

import msgspec

from common.model import extension_labels as labels
from common.model.base import Model
from common.model.mounts import Mount
from common.model.network import ENCRYPTED, OVERLAY, NetworkSpec
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec, TaskSpec

_SERVICE = "name labels task_template mode update_config rollback_config endpoint_spec"
_TASK = """container_spec resources restart_policy placement force_update runtime networks
    log_driver"""
_CONTAINER = """image labels command args hostname env dir user groups privileges init tty
    open_stdin read_only mounts stop_signal stop_grace_period healthcheck hosts dns_config secrets
    configs isolation sysctls capability_drop ulimits oom_score_adj api_socket"""
_MOUNT = "type source target read_only consistency volume_options tmpfs_options"
_PORT = "name protocol target_port published_port publish_mode host_ip"
_NETWORK = """name labels driver scope internal attachable enable_ipv4 enable_ipv6 ipam options
    check_duplicate"""
_NETWORK_OPTIONS = {ENCRYPTED, "com.docker.network.driver.mtu"}
_LABELS = {
    labels.DEPENDS_ON, labels.LOSS_GRACE, labels.AUTOSCALE, labels.AUTOSCALE_CPU,
    labels.AUTOSCALE_MEMORY, labels.AUTOSCALE_COOLDOWN, labels.SCHEDULE, labels.SCHEDULE_OVERLAP,
    labels.SCHEDULE_HISTORY, labels.NEAR, labels.NEAR_PREFERRED, labels.APART,
    labels.APART_PREFERRED, labels.STRATEGY, labels.PUBLISH_AT, labels.ROUTE, labels.ROUTE_CERT,
    labels.REBALANCE, labels.VOLUMES, labels.BACKUP, labels.BACKUP_BY, labels.BACKUP_BEFORE,
    labels.BACKUP_PAUSE, labels.BACKUP_CHECK,
    labels.BACKUP_RESTORE, labels.SOURCES, labels.API, labels.API_STACKS, labels.OPEN_TO,
    labels.TIME_LIMIT, labels.RUN_OF,
    labels.ROUTE_REDIRECT, labels.ROUTE_STRIP, labels.ROUTE_PASSWORD, labels.ROUTE_TIMEOUT,
}  # fmt: skip
# The other drivers make the daemon connect to an address or socket of its host.
_LOG_DRIVERS = ("", "json-file", "local", "none")
_LOG_OPTIONS = ("max-size", "max-file", "compress", "mode", "max-buffer-size", "tag")
# A published port gets the connections that were meant for SSH, for DNS or for the daemon.
_HOST_PORTS = {22, 53, 2375, 2376, 2377, 4789, 4790}
_PRIORITIES = ("rtprio", "rttime", "nice")  # ulimits that let a process starve its host


def beyond_service(spec: ServiceSpec) -> Iterator[str]:
    """Yield what in `spec` is not on the list, in words that follow "use"."""
    yield from _fields(spec, _SERVICE)
    for name in spec.labels:
        if name.startswith(labels.PREFIX) and name not in _LABELS:
            yield f"the label {name[:80]}"
    for port in spec.endpoint_spec.ports if spec.endpoint_spec else ():
        yield from _fields(port, _PORT)
        if port.published_port in _HOST_PORTS:
            yield f"the published port {port.published_port}"
    yield from _beyond_task(spec.task_template, spec.labels.get(labels.STACK, ""))


def _beyond_task(spec: TaskSpec, stack: str) -> Iterator[str]:
    yield from _fields(spec, _TASK)
    if spec.runtime not in ("", "container"):
        yield f"the runtime {spec.runtime[:80]}"
    if spec.log_driver is not None and spec.log_driver.name not in _LOG_DRIVERS:
        yield f"the log driver {spec.log_driver.name[:80]}"
    for name in spec.log_driver.options if spec.log_driver and not spec.log_driver.name else ():
        if name not in _LOG_OPTIONS:  # the node's default driver may be one of the others
            yield f"the log option {name[:80]} without a driver"
    for wish in spec.networks:
        yield from _fields(wish, "target aliases")
    if spec.container_spec is not None:
        yield from _beyond_container(spec.container_spec, stack)


def _beyond_container(spec: ContainerSpec, stack: str) -> Iterator[str]:
    yield from _fields(spec, _CONTAINER)
    for name, value in (spec.privileges or {}).items():
        if name != "NoNewPrivileges" and not _is_default_profile(value):
            yield f"Privileges.{name[:80]}"
    for name, value in spec.labels.items():
        is_ours = name.startswith((labels.PREFIX, "com.docker.swarm."))
        if is_ours or (name == labels.STACK and value != stack):
            yield f"the container label {name[:80]}"
    yield from (f"the sysctl {name[:80]}" for name in spec.sysctls if not name.startswith("net."))
    yield from (f"the ulimit {one.name}" for one in spec.ulimits if one.name in _PRIORITIES)
    if spec.oom_score_adj < 0:
        yield "a negative OomScoreAdj"
    for config in spec.configs:
        yield from _fields(config, "file config_id config_name")
    for mount in spec.mounts:
        yield from _beyond_mount(mount)


def _is_default_profile(value: object) -> bool:
    if isinstance(value, dict):
        return all(not part or (key, part) == ("Mode", "default") for key, part in value.items())
    return not value


def _beyond_mount(mount: Mount) -> Iterator[str]:
    if mount.type not in ("volume", "tmpfs", "cluster"):
        yield f"a {mount.type[:20]} mount of {mount.source[:80]}"
    yield from _fields(mount, _MOUNT)
    driver = mount.volume_options.driver_config if mount.volume_options else None
    if driver is not None and (driver.options or driver.name not in ("", "local")):
        yield f"a driver or options for volume {mount.source[:80]}"


def beyond_network(spec: NetworkSpec) -> Iterator[str]:
    """Yield what in `spec` is not on the list, in words that follow "use"."""
    if spec.driver not in ("", OVERLAY):
        yield f"the network driver {spec.driver[:80]}"
    yield from _fields(spec, f"{_NETWORK} config_from")
    if any((spec.config_from or {}).values()):  # clients send it with an empty name
        yield "ConfigFrom"
    for name in (spec.options or {}).keys() - _NETWORK_OPTIONS:
        yield f"the network option {name[:80]}"


def _fields(value: Model, allowed: str) -> Iterator[str]:
    """Yield Docker's names of the fields that `value` sets and that are not in `allowed`."""
    for name, shown in _others(type(value), allowed):
        if getattr(value, name):
            yield shown


@functools.cache
def _others(kind: type[Model], allowed: str) -> list[tuple[str, str]]:
    fields = msgspec.structs.fields(kind)
    return [(one.name, one.encode_name) for one in fields if one.name not in allowed.split()]
