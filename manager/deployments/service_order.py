"""Decides in which order the services of a deployment get their specs. Does no I/O.

A running service keeps its old spec until the one-time services and the changed services that it
depends on are done. So new code never serves before its migration, and after a failed migration
the old code still runs, restarts and scales.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from graphlib import TopologicalSorter

from msgspec.structs import replace

from common.model import proxy_network
from common.model.extension_labels import NETWORK_OF, STACK
from common.model.service import GlobalJob, ReplicatedJob, Service, ServiceMode, ServiceSpec
from common.model.task import RestartPolicy
from manager.deployments.contents import spec_image
from manager.specs import defaults, extensions

Edges = dict[str, dict[str, str]]  # service -> service that it depends on -> condition
_COMPLETED = "completed"


def is_one_time_job(spec: ServiceSpec) -> bool:
    """Whether `spec` is that of a job that has work to do, and no schedule."""
    job = spec.mode.replicated_job
    is_idle = job is not None and 0 in (job.total_completions, job.max_concurrent)
    return spec.mode.is_job and not is_idle and extensions.parse_stored(spec).schedule is None


def convert_awaited_to_jobs(specs: Sequence[ServiceSpec]) -> tuple[ServiceSpec, ...]:
    """Return `specs`, in which each service is a job if another one waits for its completion.

    As with Compose, one-time services are not restarted unless their file says so.
    """
    awaited = _awaited(_edges(specs))
    jobs = (_as_job(spec) if spec.name in awaited else spec for spec in specs)
    return tuple(_without_restarts(spec) if is_one_time_job(spec) else spec for spec in jobs)


def _as_job(spec: ServiceSpec) -> ServiceSpec:
    settings, count = extensions.parse_stored(spec), defaults.replicas(spec)
    if spec.mode.is_job or not count or settings.autoscale is not None or settings.routes:
        return spec
    mode = ServiceMode(replicated_job=ReplicatedJob(max_concurrent=count, total_completions=count))
    if spec.mode.global_ is not None:
        mode = ServiceMode(global_job=GlobalJob())
    return replace(spec, mode=mode, update_config=None, rollback_config=None)


def _without_restarts(spec: ServiceSpec) -> ServiceSpec:
    if spec.task_template.restart_policy not in (None, RestartPolicy()):
        return spec
    template = replace(spec.task_template, restart_policy=RestartPolicy(condition="none"))
    return replace(spec, task_template=template)


def prerequisites(
    specs: Sequence[ServiceSpec],
    old: Mapping[str, Service],
    *,
    changed: Collection[str],
    runs: Collection[str],
    started: Collection[str],
) -> dict[str, tuple[str, ...]]:
    """Return for each of `specs` the services that have to be ready before it gets that spec.

    `old` has the present services by name. `changed` are the services that get another spec, and
    `runs` the one-time services that run. `started` are those on which a dependent task could start
    now: jobs that are done, and other services that have had a task.
    """
    edges = _edges(specs)
    _add_shared_images(edges, specs, old, runs, started)
    # A service that has left the stack serves until the last one is written.
    is_complete = old.keys() <= edges.keys()
    nearest: dict[str, set[str]] = {}
    # What the tasks of a service that has not started wait for anyway (`shoal.depends_on`)
    gates: dict[str, set[str]] = {}
    declared = _edges(specs)
    owners = _unawaited_owners(specs, old, started)
    for name in TopologicalSorter(edges).static_order():
        nearest[name], gates[name] = set(), set()
        for other, condition in edges[name].items():
            is_awaited = other in changed and other in started and other != owners.get(name)
            if other in runs:
                is_awaited = condition == _COMPLETED
            nearest[name] |= {other} if is_awaited else nearest[other]
            if other not in started and other in declared[name]:
                gates[name] |= {other} if is_awaited else gates[other]
    found = {
        name: set() if is_complete and name not in started and others <= gates[name] else others
        for name, others in nearest.items()
        if name in changed or name in runs
    }
    _follow_claims(found, specs, old, runs)
    return {spec.name: tuple(sorted(found.get(spec.name, ()))) for spec in specs}


def _unawaited_owners(
    specs: Sequence[ServiceSpec], old: Mapping[str, Service], started: Collection[str]
) -> dict[str, str]:
    """Return sidecar -> owner, for the sidecars that get their spec together with their owner.

    The owner's new task may wait for the port of a sidecar. A job still waits for the owner, unless
    that gets a new sidecar, which may not start before the job is done.
    """
    owners = {
        spec.name: f"{spec.labels.get(STACK)}_{spec.labels[NETWORK_OF]}"
        for spec in specs
        if NETWORK_OF in spec.labels
    }
    jobs = {spec.name for spec in specs if spec.mode.is_job}
    joined = {name for name in old if name in started and NETWORK_OF in old[name].spec.labels}
    growing = {owners[name] for name in owners.keys() - jobs - joined}
    return {name: owner for name, owner in owners.items() if name not in jobs or owner in growing}


def _edges(specs: Sequence[ServiceSpec]) -> Edges:
    names = {spec.name.lower(): spec.name for spec in specs}
    edges: Edges = {spec.name: {} for spec in specs}
    for spec in specs:
        for dependency in extensions.parse_stored(spec).depends_on:
            found = (
                names.get(each)
                for each in extensions.candidate_service_names(spec, dependency.name)
            )
            other = next(filter(None, found), None)
            if other is not None and edges[spec.name].get(other) != _COMPLETED:
                edges[spec.name][other] = dependency.condition
    return edges


def _awaited(edges: Edges) -> set[str]:
    return {
        name for own in edges.values() for name, condition in own.items() if condition == _COMPLETED
    }


def _add_shared_images(
    edges: Edges,
    specs: Sequence[ServiceSpec],
    old: Mapping[str, Service],
    runs: Collection[str],
    started: Collection[str],
) -> None:
    """Let a service that gets the new image of a migration wait for it, also without depends_on."""
    migrations: dict[str, list[str]] = {}
    awaited = _awaited(edges)
    for spec in specs:
        if spec.name in runs and spec.name in awaited:
            migrations.setdefault(_code(spec), []).append(spec.name)
    needed = _reached(edges, runs)
    for spec in specs:
        for migration in migrations.get(_code(spec), ()) if spec.name not in runs else ():
            if spec.name in needed and spec.name in _reached(edges, [migration]):
                continue  # they would wait for each other
            before = old.get(spec.name) or old.get(migration)
            # A failed migration has the new image already.
            is_retry = spec.name not in old and migration not in started
            if before is not None and (is_retry or _code(before.spec) != _code(spec)):
                edges[spec.name][migration] = _COMPLETED


def _code(spec: ServiceSpec) -> str:
    """Return the digest of the service's image, or its name if it has none."""
    return spec_image(spec).rpartition("@")[2]


def _reached(edges: Mapping[str, Iterable[str]], starts: Iterable[str]) -> set[str]:
    found = set(starts)
    left = list(found)
    while left:
        new = set(edges.get(left.pop(), ())) - found
        found |= new
        left += new
    return found


def _follow_claims(
    found: dict[str, set[str]],
    specs: Sequence[ServiceSpec],
    old: Mapping[str, Service],
    runs: Collection[str],
) -> None:
    """Let a service that takes over a port or a route wait as long as the one that has it."""
    owners = {claim: name for name, one in old.items() for claim in _addresses(one.spec)}
    for spec in specs:
        for claim in _addresses(spec) if spec.name in found else ():
            others = found.get(owners.get(claim, ""), set())
            if spec.name in _reached(found, others):
                _write_together(found, {spec.name, owners[claim]}, runs)
            else:
                found[spec.name] = found[spec.name] | others
    # The first route takes ports 80 and 443 for the proxy.
    holders = {name for name, one in old.items() if publishes_proxy_port(one.spec)}
    if holders and (routed := {spec.name for spec in specs if is_routed(spec)}):
        _write_together(found, (holders | routed) & found.keys(), runs)


def _write_together(found: dict[str, set[str]], names: set[str], runs: Collection[str]) -> None:
    """Let `names`, and the services between them, get their specs at once.

    Nothing changes if that would skip the wait for a one-time service.
    """
    group = {name for name in _reached(found, names) if names & _reached(found, [name])}
    if group.isdisjoint(runs):
        others = {other for name in group for other in found[name]} - group
        found.update(dict.fromkeys(group, others))


def is_routed(spec: ServiceSpec) -> bool:
    return bool(extensions.parse_stored(spec).routes)


def publishes_proxy_port(spec: ServiceSpec) -> bool:
    """Whether `spec` publishes a port that routes need."""
    ports = defaults.endpoint_ports(spec)
    return any(
        port.protocol == "tcp" and port.published_port in proxy_network.PORTS for port in ports
    )


def _addresses(spec: ServiceSpec) -> set[str]:
    ports = (port for port in defaults.endpoint_ports(spec) if port.published_port)
    found = extensions.parse_stored(spec)
    return {f"port {port.published_port}/{port.protocol}" for port in ports} | {
        f"route {name}" for name in (*(route.name for route in found.routes), *found.redirect)
    }


def replaces_service(new: ServiceSpec, leaving: ServiceSpec, *, is_created: bool) -> bool:
    """Whether `leaving` has to be removed before `new` is stored, as after a change of its name."""
    if not _addresses(new).isdisjoint(_addresses(leaving)):
        return True
    return is_created and not new.mode.is_job and not _written(new).isdisjoint(_written(leaving))


def _written(spec: ServiceSpec) -> set[str]:
    container = spec.task_template.container_spec
    mounts = container.mounts if container is not None else ()
    return {mount.source for mount in mounts if mount.source and not mount.read_only}
