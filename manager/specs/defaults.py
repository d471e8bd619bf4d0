"""Returns the values that apply if the spec of a service does not set them.

A stored spec has only the fields that the client sent, and those for which Docker always shows a
value. The values here are for code that uses a spec, and for `inspect`. They are Swarm's defaults,
with three exceptions: UpdateConfig without Parallelism means one task at a time, not all at once, a
service with a route starts first, and a scheduled job is not restarted without end.
"""

import dataclasses
import datetime as dt
from functools import lru_cache

from msgspec.structs import replace

from common.model import extension_labels, proxy_network
from common.model.service import EndpointSpec, Service, ServiceSpec, UpdateConfig
from common.model.task import (
    RESTART_DELAY_NS,
    SECOND,
    Placement,
    PortConfig,
    ResourceRequirements,
    RestartPolicy,
    TaskSpec,
)

STOP_GRACE_NS = 10 * SECOND
MONITOR_NS = 5 * SECOND
SCHEDULED_RESTARTS = 2  # how often a failed task of a scheduled job is tried again in one run


@dataclasses.dataclass(frozen=True, slots=True)
class RestartRules:
    """The restart policy that applies to a service.

    `max_attempts` 0 means no limit. `window` 0 means that all earlier restarts count.
    """

    condition: str
    delay: dt.timedelta
    max_attempts: int
    window: dt.timedelta


@dataclasses.dataclass(frozen=True, slots=True)
class UpdateRules:
    """The settings that apply to an update or rollback.

    `parallelism` 0 means all tasks at once.
    """

    parallelism: int
    delay: dt.timedelta
    failure_action: str
    monitor: dt.timedelta
    max_failure_ratio: float
    start_first: bool


def to_timedelta(nanoseconds: int) -> dt.timedelta:
    """Return `nanoseconds` as a timedelta, but at most a century."""
    century = 100 * 365 * 24 * 3600 * SECOND
    return dt.timedelta(microseconds=min(nanoseconds, century) / 1000)


def restart_rules(spec: TaskSpec) -> RestartRules:
    """Return the restart policy that applies to tasks of `spec`."""
    policy = spec.restart_policy or RestartPolicy()
    delay = RESTART_DELAY_NS if policy.delay is None else policy.delay
    return RestartRules(
        condition=policy.condition or "any",
        delay=to_timedelta(delay),
        max_attempts=policy.max_attempts or 0,
        window=to_timedelta(policy.window or 0),
    )


def service_restart_rules(spec: ServiceSpec) -> RestartRules:
    """Return the restart policy that applies to a service, with the defaults of its kind.

    Stored specs have the condition "any" and 0 attempts where the user gave none. So a scheduled
    job is retried without a limit only with the condition "on-failure".
    """
    rules = restart_rules(spec.task_template)
    is_unlimited = rules.condition == "any" and not rules.max_attempts
    if is_unlimited and spec.mode.is_job and extension_labels.SCHEDULE in spec.labels:
        return dataclasses.replace(rules, max_attempts=SCHEDULED_RESTARTS)
    return rules


@lru_cache(maxsize=16)  # an update asks several times for each slot
def update_rules(config: UpdateConfig | None) -> UpdateRules:
    """Return the settings of an update or rollback, with default values filled in.

    If there is a `delay`, `monitor` is made longer than `delay`. Otherwise, the next tasks could be
    updated before a failure is noticed.
    """
    config = config or UpdateConfig()
    delay = to_timedelta(config.delay)
    monitor = to_timedelta(MONITOR_NS if config.monitor is None else config.monitor)
    if delay and delay >= monitor:
        monitor = delay + dt.timedelta(seconds=1)
    return UpdateRules(
        parallelism=1 if config.parallelism is None else config.parallelism,
        delay=delay,
        failure_action=config.failure_action or "pause",
        monitor=monitor,
        max_failure_ratio=config.max_failure_ratio,
        start_first=config.order == "start-first",
    )


def starts_first_by_default(spec: ServiceSpec) -> bool:
    """Whether `spec` has a route, and two of its tasks would share no files, port or last place."""
    if extension_labels.ROUTE not in spec.labels:
        return False
    template = spec.task_template
    mounts = template.container_spec.mounts if template.container_spec else ()
    reserved = template.resources.reservations if template.resources else None
    return not (
        any(mount.type != "tmpfs" and not mount.read_only for mount in mounts)
        or host_ports(spec)
        or (reserved and reserved.generic_resources)
        or (template.placement and template.placement.max_replicas)
        or spec.labels.keys() & {extension_labels.APART, extension_labels.DEVICES}
    )


def with_default_update_order(spec: ServiceSpec) -> ServiceSpec:
    """Return `spec` with the order start-first, if that is its default and it names no other."""
    if not starts_first_by_default(spec):
        return spec
    update, back = spec.update_config or UpdateConfig(), spec.rollback_config or UpdateConfig()
    order = update.order or "start-first"
    return replace(
        spec,
        update_config=replace(update, order=order),
        rollback_config=replace(back, order=back.order or order),
    )


def has_kept_volume(service: Service) -> bool:
    """Whether `service` mounts an anonymous volume that its next task gets, too."""
    return any(volume.is_mounted for volume in service.anonymous_volumes)


def spec_with_order(service: Service) -> ServiceSpec:
    """Return the spec with its default order, for which a written volume counts as a named one."""
    has_data = any(one.is_mounted and not one.is_unwritten for one in service.anonymous_volumes)
    return service.spec if has_data else with_default_update_order(service.spec)


def stop_grace(spec: TaskSpec) -> dt.timedelta:
    """Return how long a task of `spec` may run after its stop signal."""
    grace = spec.container_spec.stop_grace_period if spec.container_spec is not None else None
    return to_timedelta(STOP_GRACE_NS if grace is None else grace)


def stop_timeout(spec: TaskSpec) -> dt.timedelta:
    """Return how long a node may take to stop a task of `spec`.

    With a route, requests in flight get one grace period before the stop signal, too.
    """
    periods = (
        2
        if any(attachment.target == proxy_network.NETWORK_ID for attachment in spec.networks)
        else 1
    )
    return periods * stop_grace(spec)


def replicas(spec: ServiceSpec) -> int:
    """Return the number of replicas of a replicated service."""
    mode = spec.mode.replicated
    return 1 if mode is None or mode.replicas is None else mode.replicas


def host_ports(spec: ServiceSpec) -> tuple[PortConfig, ...]:
    """Return the ports that each task publishes on its own node."""
    ports = spec.endpoint_spec.ports if spec.endpoint_spec is not None else ()
    return tuple(port for port in ports if port.publish_mode == "host")


def replicas_per_node(spec: ServiceSpec) -> int:
    """Return how many replicas one node can run at most; 0: no limit."""
    if any(port.published_port for port in host_ports(spec)):
        return 1
    placement = spec.task_template.placement
    return placement.max_replicas if placement else 0


def with_defaults(service: Service) -> Service:
    """Return `service` with its default values filled in, as `inspect` shows it."""
    spec = spec_with_order(service)
    endpoint = spec.endpoint_spec or EndpointSpec()
    task = task_with_defaults(spec.task_template)
    attempts = service_restart_rules(spec).max_attempts
    policy = replace(task.restart_policy or RestartPolicy(), max_attempts=attempts)
    full = replace(
        spec,
        task_template=replace(task, restart_policy=policy),
        update_config=_config_with_defaults(spec.update_config),
        rollback_config=_config_with_defaults(spec.rollback_config),
        endpoint_spec=replace(endpoint, mode=endpoint.mode or "vip"),
    )
    return replace(service, spec=full)


def task_with_defaults(spec: TaskSpec) -> TaskSpec:
    """Return `spec` with its default values filled in.

    `outdated_tasks.py` uses this function to compare specs.
    """
    container = spec.container_spec
    if container is not None:
        grace = container.stop_grace_period
        container = replace(
            container,
            stop_grace_period=STOP_GRACE_NS if grace is None else grace,
            isolation=container.isolation or "default",
        )
    policy = spec.restart_policy or RestartPolicy()
    return replace(
        spec,
        container_spec=container,
        runtime=spec.runtime or "container",
        resources=spec.resources or ResourceRequirements(),
        placement=spec.placement or Placement(),
        restart_policy=replace(
            policy,
            condition=policy.condition or "any",
            delay=RESTART_DELAY_NS if policy.delay is None else policy.delay,
            max_attempts=policy.max_attempts or 0,
        ),
    )


def _config_with_defaults(config: UpdateConfig | None) -> UpdateConfig:
    config = config or UpdateConfig()
    return replace(
        config,
        parallelism=1 if config.parallelism is None else config.parallelism,
        failure_action=config.failure_action or "pause",
        monitor=MONITOR_NS if config.monitor is None else config.monitor,
        order=config.order or "stop-first",
    )


def has_ingress_ports(spec: ServiceSpec) -> bool:
    """Whether a service publishes ports on every node."""
    ports = spec.endpoint_spec.ports if spec.endpoint_spec is not None else ()
    return any(port.publish_mode == "ingress" for port in ports)


def endpoint_ports(spec: ServiceSpec) -> tuple[PortConfig, ...]:
    """Return all ports that a service publishes, in mode ingress or host."""
    return spec.endpoint_spec.ports if spec.endpoint_spec is not None else ()
