"""Finds settings of a service that are allowed, but probably do not have the expected effect."""

import datetime as dt
import itertools
from collections.abc import Callable

from common.health import health_rules
from common.model import extension_labels
from common.model.backups import BackupPlan
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from common.model.task import ResourceRequirements, Resources, Task, TaskState
from manager.deployments.service_order import is_routed
from manager.orchestrator.dependencies import dependents
from manager.queries import container_names, ephemeral_data
from manager.scheduler.nodeset import is_ready
from manager.specs import (
    backup_labels,
    constraint,
    defaults,
    extensions,
    local_volumes,
    revisions,
    update_order,
)
from manager.specs.outdated_tasks import constraints, is_task_outdated
from manager.store.view import View
from manager.volume_rules import change_warnings, consumers, sharing, stale_dumps

_START_FIRST = "write order: start-first under deploy: update_config:"
_LONG_GRACE = dt.timedelta(seconds=30)  # a worker may be absent for so long without a warning


def for_deployment(asked: StackSpec | None) -> Callable[[View, Service], list[str]]:
    """Return what finds a service's warnings, without those that the list of losses has.

    Only the request, `asked`, shows whether the user has chosen an update order: a stored spec has
    one as soon as it has any other setting for updates.
    """
    specs = asked.services if asked is not None else ()
    unordered = {spec.name for spec in specs if not _names_order(spec)}
    return lambda view, service: collect_warnings(
        view, service, lists_losses=True, has_default_order=service.spec.name in unordered
    )


def collect_warnings(
    view: View, service: Service, *, lists_losses: bool = False, has_default_order: bool = False
) -> list[str]:
    """Return warnings for the user who has just created or changed `service`."""
    gaps = []
    if has_default_order or not _names_order(service.spec):
        gaps = _gap_warnings(view, service) or _long_stop_warnings(view, service)
    if has_default_order and not gaps:
        gaps = _front_warnings(view, service)
    return [
        *(() if lists_losses else _stopped_warnings(service)),  # a deployment ends with that
        *_backup_warnings(view, service),
        *_backup_interval_warnings(view, service),
        *_stopped_run_warnings(view, service),
        *backup_labels.warnings(service.spec),
        *_order_warnings(view, service),
        *gaps,
        *_stop_first_warnings(service),
        *_database_order_warnings(service),
        *_start_first_warnings(view, service),
        *change_warnings.volume_warnings(view, service, lists_losses=lists_losses),
        *stale_dumps.downgrade_warnings(service),
        *_architecture_warnings(view, service),
        *_spec_warnings(service.spec),
        *ephemeral_data.warnings(view, service),
        *container_names.warnings(view, service),
    ]


def _stopped_warnings(service: Service) -> list[str]:
    """Docker's client knows no stopped services, and would wait for tasks without a word."""
    if service.stopped_at is None:
        return []
    name, stack = service.spec.name, service.spec.labels.get(extension_labels.STACK, "")
    start = f"shoal stack start {stack} {name.removeprefix(f'{stack}_')}"
    return [f"{name} is stopped, so no task runs until you start it: {start}"]


def _names_order(spec: ServiceSpec) -> bool:
    return spec.update_config is not None and bool(spec.update_config.order)


def _architecture_warnings(view: View, service: Service) -> list[str]:
    """Warn when a build begins to leave out nodes that could run the service."""
    spec = service.spec
    built_for = _architectures(spec)
    if extension_labels.SOURCES not in spec.labels or len(built_for) != 1 or "" in built_for:
        return []
    if service.previous_spec is not None and _architectures(service.previous_spec) == built_for:
        return []
    placement = spec.task_template.placement
    rules = placement.constraints if placement is not None else ()
    nodes = (node for node in view.find(Node) if constraint.are_satisfied(rules, node))
    present = {constraint.node_attribute("node.platform.arch", node) for node in nodes}
    others = {name for name in present if name} - built_for
    if not others:
        return []
    platforms = ", ".join(f"linux/{name}" for name in sorted(built_for | others))
    return [
        f"{spec.name} was built only for {min(built_for)}, so no node with "
        f"{' or '.join(sorted(others))} can run it; write platforms: [{platforms}] under build:"
    ]


def _architectures(spec: ServiceSpec) -> set[str]:
    placement = spec.task_template.placement
    platforms = placement.platforms if placement is not None else ()
    return {platform.architecture for platform in platforms}


def _database_order_warnings(service: Service) -> list[str]:
    spec = local_volumes.with_written_volumes(service)
    asks = any(update_order.requests_start_first(spec, rollback=back) for back in (False, True))
    if not asks or not (volume := update_order.database_volume(service)):
        return []
    return [
        f"{spec.name} is stopped first despite the order start-first, because two database "
        f"servers would corrupt {volume}; choose stop-first, or, if they can share the files, add "
        f"the label {extension_labels.VOLUMES}={local_volumes.SHARED}"
    ]


def _start_first_warnings(view: View, service: Service) -> list[str]:
    shared = sharing.shared_during_update(view, service)
    order, change = ("update", "an update") if shared else ("rollback", "a rollback")
    return [
        f"{order} order start-first: during {change} of {service.spec.name}, the old and the new "
        f"task both write to volume {volume}; for a database, choose stop-first"
        for volume in (shared or sharing.shared_during_update(view, service, rollback=True))[:1]
        if not _is_start_first_intended(view, service)
    ]


def _is_start_first_intended(view: View, service: Service) -> bool:
    """Whether the service says that its tasks share files, or we advise that order for it."""
    return (
        sharing.policy_label(service) == local_volumes.SHARED
        or _has_long_grace(service.spec)
        or bool(_entrance(view, service))
    )


def _gap_warnings(view: View, service: Service) -> list[str]:
    """Warn if a volume keeps a stack from replacing the only task of a site without a gap."""
    spec = local_volumes.with_written_volumes(service)
    if (
        extension_labels.STACK not in spec.labels
        or defaults.replicas(spec) != 1
        or all(mount.read_only for mount in local_volumes.volume_mounts(spec.task_template))
        or not _tasks_stopped_first(view, service)
    ):
        return []
    entrance = _entrance(view, service)
    if not entrance or _has_had_gap(service):
        return []
    advice = _START_FIRST
    if not is_routed(spec) and not _has_health_check(spec):
        # Only at a route is a new task asked whether it listens.
        advice += ", and add a healthcheck"
    return [
        f"{spec.name} has a volume, so it stops before its new task starts, and {entrance} loses "
        f"requests; if two tasks can share the files, {advice} (or stop-first, if they cannot)"
    ]


def _front_warnings(view: View, service: Service) -> list[str]:
    """Warn once if only the default order keeps a front from checking the releases of an app."""
    spec = local_volumes.with_written_volumes(service)
    old_tasks = _tasks_stopped_first(view, service)
    if (
        not old_tasks
        or is_routed(spec)
        or extensions.parse_stored(spec).network_of
        or not all(mount.read_only for mount in local_volumes.volume_mounts(spec.task_template))
        or any(health_rules.is_stateful(task) for task in old_tasks)
        or _has_had_gap(service)
    ):
        return []
    fronts = [other.spec.name for other in dependents(view, service) if is_routed(other.spec)]
    if not fronts:
        return []
    return [
        f"{spec.name} stops before its new task starts, so a broken release gets the visitors of "
        f"{min(fronts)}; if two tasks may run at once, {_START_FIRST} (or stop-first, if they may "
        "not)"
    ]


def _long_stop_warnings(view: View, service: Service) -> list[str]:
    """Warn if no task runs while the old ones finish their work.

    The order is left to the user, because the service may be one that must never run twice.
    """
    spec = service.spec
    old_tasks = _tasks_stopped_first(view, service)
    at_once = defaults.update_rules(spec.update_config).parallelism
    if not old_tasks or 0 < at_once < defaults.replicas(spec):
        return []
    longest = max(defaults.stop_grace(task.spec) for task in old_tasks)
    if longest <= _LONG_GRACE:
        return []
    advice = "use --update-order start-first"
    if extension_labels.STACK in spec.labels:
        advice = _START_FIRST
    return [
        f"{spec.name} stops before its new task starts, so it may do no new work for up to "
        f"{longest.total_seconds():.0f} s, its stop grace period; if two tasks may run at once, "
        f"{advice} (or stop-first, if they may not)"
    ]


def _tasks_stopped_first(view: View, service: Service) -> list[Task]:
    """Return the tasks that this update stops first, although they might start first."""
    spec = local_volumes.with_written_volumes(service)
    if (
        spec.mode.name != "replicated"
        or not defaults.replicas(spec)
        or update_order.requests_start_first(spec)
        or update_order.database_volume(service)
        or defaults.host_ports(spec)
    ):
        return []
    return [
        task
        for task in view.find(Task, service_id=service.id)
        if task.status.state is task.desired_state is TaskState.RUNNING
        and is_task_outdated(service, task, view.get(Node, task.node_id))
    ]


def _entrance(view: View, service: Service) -> str:
    """Name the route or port through which visitors reach `service`, or return ""."""
    if is_routed(service.spec):
        return "its route"
    for front in dependents(view, service):
        if is_routed(front.spec):
            return f"the route of {front.spec.name}"
    if extension_labels.STACK in service.spec.labels and defaults.has_ingress_ports(service.spec):
        return "its published port"
    return ""


def _has_long_grace(spec: ServiceSpec) -> bool:
    return defaults.stop_grace(spec.task_template) > _LONG_GRACE


def _has_health_check(spec: ServiceSpec) -> bool:
    container = spec.task_template.container_spec
    check = container.healthcheck if container is not None else None
    return check is not None and check.test[:1] != ("NONE",)


def _has_had_gap(service: Service) -> bool:
    """Whether an earlier update with these settings has replaced the task, and so has warned."""

    def settings(spec: ServiceSpec) -> object:
        mounts = list(local_volumes.volume_mounts(spec.task_template))
        return is_routed(spec), spec.update_config, spec.mode, mounts

    earlier = (spec for _, spec in revisions.history(service)[1:])
    return any(
        new.task_template != old.task_template and settings(new) == settings(service.spec)
        for new, old in itertools.pairwise(earlier)
    )


def _stop_first_warnings(service: Service) -> list[str]:
    """Warn once of an order that costs requests, and that the user may not have chosen."""

    def has_gap(spec: ServiceSpec) -> bool:
        return (
            extension_labels.STACK not in spec.labels  # its file names the order
            and defaults.starts_first_by_default(spec)
            and not update_order.requests_start_first(spec)
            and spec.mode.name == "replicated"
            and defaults.replicas(spec) == 1
        )

    if not has_gap(service.spec) or (service.previous_spec and has_gap(service.previous_spec)):
        return []
    return [
        f"the route of {service.spec.name} loses requests in each update, because its only task "
        "stops first (Docker's command sets that order with any --update flag); to avoid it, "
        "use --update-order start-first"
    ]


def _spec_warnings(spec: ServiceSpec) -> list[str]:
    """Return warnings about settings that Swarm accepts, but ignores."""
    found = []
    container, placement = spec.task_template.container_spec, spec.task_template.placement
    check = container.healthcheck if container is not None else None
    if check is not None and check.test[:1] == ("NONE",) and len(check.test) > 1:
        found.append(
            f"{spec.name} runs without a health check: its test begins with {check.test[1]!r}; "
            "let it begin with CMD or CMD-SHELL"
        )
    for preference in placement.preferences if placement is not None else ():
        over = preference.spread.spread_descriptor if preference.spread is not None else ""
        if not over.lower().startswith((constraint.NODE_LABEL, constraint.ENGINE_LABEL)):
            found.append(
                f"{spec.name} is not spread over {over!r}, which is not a label; "
                "use node.labels.NAME or engine.labels.NAME"
            )
    if spec.rollback_config is not None and spec.rollback_config.failure_action == "rollback":
        found.append(
            f"a failed rollback of {spec.name} pauses, because it cannot be rolled back; "
            "give its rollback_config the failure action pause or continue"
        )
    needs = spec.task_template.resources or ResourceRequirements()
    limit, reserved = needs.limits or Resources(), needs.reservations or Resources()
    for what, is_above in (
        ("memory", 0 < limit.memory_bytes < reserved.memory_bytes),
        ("CPU time", 0 < limit.nano_cpus < reserved.nano_cpus),
    ):
        if is_above:
            found.append(
                f"{spec.name} reserves more {what} than its limit lets it use; reserve less, or "
                "raise the limit"
            )
    return found


def _stopped_run_warnings(view: View, service: Service) -> list[str]:
    status, schedule = service.job_status, extensions.parse_stored(service.spec).schedule
    if status is None or schedule is None or schedule.overlap != "forbid":
        return []
    return [
        f"{service.spec.name} was still running (task {task.id}); that run is stopped, and a new "
        "one starts"
        for task in view.find(Task, service_id=service.id)
        if task.status.state.on_node
        and task.job_iteration is not None
        and task.job_iteration.index < status.replacing
    ][:1]


def _backup_warnings(view: View, service: Service) -> list[str]:
    backup = extensions.parse_stored(service.spec).backup
    if backup is None:
        return []
    reasons = local_volumes.excluded_from_backups(service).values()
    partial = [f"backups of {service.spec.name} leave a volume out: {why}" for why in reasons]
    names = extensions.candidate_service_names(service.spec, backup.by)
    if any(found.spec.mode.is_job for name in names for found in view.find(Service, name=name)):
        return partial
    return [f"there are no backups of {service.spec.name} until the job {backup.by} exists"]


def _backup_interval_warnings(view: View, service: Service) -> list[str]:
    if extensions.parse_stored(service.spec).backup_every is None:
        return []
    label = f"label {extension_labels.BACKUP_EVERY} of {service.spec.name} has no effect"
    if not view.find(BackupPlan):
        return [f"{label} until backups are enabled; see: shoal backup enable --help"]
    for name in local_volumes.volume_record_names(service):
        mounts = consumers.writable_mounts(service, name)
        if any(mount.type != "bind" and not backup_labels.is_excluded(mount) for mount in mounts):
            return []
    return [f"{label}, as it writes to no volume with backups; see: shoal backup ls"]


def _order_warnings(view: View, service: Service) -> list[str]:
    spec = service.spec
    if not update_order.is_start_first(service):
        return []
    most, why = _most_per_node(spec)
    if not most:
        return []
    wanted = constraints(spec.task_template)
    nodes = sum(
        is_ready(node) and constraint.are_satisfied(wanted, node) for node in view.find(Node)
    )
    replicas = nodes if spec.mode.name == "global" else defaults.replicas(spec)
    if not 0 < nodes * most <= replicas and not (
        most == 1 and sharing.is_pinned_to_home(view, service)
    ):
        return []
    return [
        f"update order start-first: an update of {spec.name} will find no node for a new task "
        f"beside the old ones ({why}); choose stop-first"
    ]


def _most_per_node(spec: ServiceSpec) -> tuple[int, str]:
    """Return how many tasks of the service fit on one node, and the reason. 0 means no limit."""
    for port in defaults.host_ports(spec):
        if port.published_port:
            return 1, f"port {port.published_port}/{port.protocol} is published in host mode"
    placement = spec.task_template.placement
    most = placement.max_replicas if placement is not None else 0
    return most, f"max replicas per node is {most}"
