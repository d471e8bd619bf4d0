"""Creates the spec of a run: a job that runs one command with the settings of a service.

Does no I/O. The job has no homes of its own. A constraint keeps it where the service's files are.
"""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from common.errors import Conflict, NotSupported
from common.model import extension_labels as labels
from common.model import project_mounts, proxy_network
from common.model.mounts import Mount
from common.model.node import Node
from common.model.service import EndpointSpec, ReplicatedJob, Service, ServiceMode, ServiceSpec
from common.model.stack_run import RunConfig
from common.model.task import (
    ContainerSpec,
    HealthConfig,
    LogDriver,
    Placement,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from common.model.task_template import build_template_context, expand_mount_source
from common.volumes import service_kind
from manager.queries import sidecars, visibility
from manager.queries.lookup import not_found
from manager.queries.nodes import (
    constraints_allow,
    hostname_or_id,
    placement_blocker,
    was_ever_placed,
)
from manager.queries.stacks import stack_objects
from manager.specs import defaults, local_volumes
from manager.store.view import View
from manager.volume_rules import homes, records

_NAME_MAX = 63
_QUOTED = r'"(?:[^"\\]|\\.)*+"?|`[^`]*+`?'
_ACTION = re.compile(r"\{\{.*?(?:\}\}|\Z)", re.DOTALL)
_IDENTITY = re.compile(_QUOTED + r"|(?<![\w)])\$?\.Service\.(Name|ID)\b")
# Other labels could give the job requests, schedules, backups or dependencies.
_LABELS = (
    labels.STACK,
    labels.DEVICES,
    labels.PRIVILEGED,
    labels.API,
    labels.API_STACKS,
    labels.NETWORK_OF,
)


def find_stack_service(view: View, stack: str, name: str) -> Service:
    """Return the service of `stack` with this short or full name. Raises NotFound."""
    own = {service.spec.name.lower(): service for service in stack_objects(view, stack, Service)}
    for known in (f"{stack}_{name}".lower(), name.lower()):
        if known in own:
            return own[known]
    raise not_found("service", f"{stack}_{name}", own)


def build_job_spec(view: View, service: Service, config: RunConfig, id: str) -> ServiceSpec:
    """Return the spec of the job `id`, still without the label shoal.run.of.

    Raises Conflict if the command cannot run now, or could damage the service's files.
    """
    task = service.spec.task_template
    if task.container_spec is None:
        raise NotSupported(f"service {service.spec.name} has no containers")
    own = task.container_spec
    if own.network_of:
        _check_owner_runs(view, service, own.network_of)
    nodes = _nodes(view, service)
    if local_volumes.has_local_data(task):
        beside = sidecars.network_task(view, sidecars.owner_of(view, service.spec))
        nodes = [node for node in nodes if beside and node.id == beside.node_id] or nodes[:1]
        own = replace(own, mounts=_filled(service, nodes[0], id))
    container = _container(_named_as(service, own), config)
    _check_not_twice(view, service, container, nodes)
    placement = task.placement or Placement()
    where = placement.constraints
    if local_volumes.has_local_data(task):
        where += (f"node.id in ({', '.join(node.id for node in nodes)})",)
    suffix = f"-run-{id[:6]}"
    name = service.spec.name[: _NAME_MAX - len(suffix)] + suffix
    # By this alias, DNS knows the run's stack, and prefers its services to those of other stacks.
    alias = name.removeprefix(f"{service.spec.labels.get(labels.STACK, '')}_")
    return ServiceSpec(
        name=name,
        labels=_labels(service.spec, container),
        mode=ServiceMode(replicated_job=ReplicatedJob(max_concurrent=1, total_completions=1)),
        endpoint_spec=EndpointSpec(mode="dnsrr"),
        task_template=TaskSpec(
            container_spec=container,
            resources=_resources(task.resources),
            restart_policy=RestartPolicy(condition="none"),
            placement=replace(placement, constraints=where, max_replicas=0),
            runtime=task.runtime,
            networks=tuple(
                replace(attachment, aliases=(alias,) if attachment.aliases else ())
                for attachment in task.networks
                if attachment.target != proxy_network.NETWORK_ID
            ),
            # The output is for the client alone. It may be a dump of the whole database.
            log_driver=LogDriver(name="none"),
        ),
    )


def _check_owner_runs(view: View, service: Service, key: str) -> None:
    owner = sidecars.owner_of(view, service.spec)
    if owner is None or owner.stopped_at is not None or not defaults.replicas(owner.spec):
        raise Conflict(
            f"service {service.spec.name} uses the network of {key}, which does not run; "
            "start that service first"
        )


def _named_as(service: Service, own: ContainerSpec) -> ContainerSpec:
    """Put the name and id of `service` into templates. A node would fill in those of the job."""
    values = {"Name": f'"{service.spec.name}"', "ID": f'"{service.id}"'}

    def in_action(action: re.Match[str]) -> str:
        return _IDENTITY.sub(lambda word: values.get(word[1], word[0]), action[0])

    def named(text: str) -> str:
        return _ACTION.sub(in_action, text)

    def in_mount(mount: Mount) -> Mount:
        options = mount.volume_options
        if options is not None and (driver := options.driver_config) is not None:
            filled = {key: named(value) for key, value in driver.options.items()}
            options = replace(options, driver_config=replace(driver, options=filled))
        source, target = named(mount.source), named(mount.target)
        return replace(mount, source=source, target=target, volume_options=options)

    return replace(own, env=tuple(map(named, own.env)), mounts=tuple(map(in_mount, own.mounts)))


def _container(own: ContainerSpec, config: RunConfig) -> ContainerSpec:
    given = {line.partition("=")[0]: line.replace("{{", '{{"{{"}}') for line in config.env}
    kept = (line for line in own.env if line.partition("=")[0] not in given)
    marks = {name: value for name, value in own.labels.items() if name == labels.STACK}
    # As a new service, the job would create a directory of the node that has gone missing.
    if mounts := [one for one in project_mounts.from_spec(own) if one.kind != "host"]:
        marks[project_mounts.LABEL] = project_mounts.to_label(mounts)
    return replace(
        own,
        command=config.entrypoint or own.command,
        args=config.cmd or (() if config.entrypoint else own.args),  # as in Compose
        env=(*kept, *given.values()),
        user=config.user or own.user,
        dir=config.working_dir or own.dir,
        tty=config.tty,
        open_stdin=True,
        hostname="",  # with the host name db, `psql -h db` would connect to its own container
        labels=marks,
        healthcheck=HealthConfig(test=("NONE",)),
    )


def _labels(spec: ServiceSpec, container: ContainerSpec) -> dict[str, str]:
    """Return the labels that give rights, and those that the templates of variables read."""
    templates = " ".join(line for line in container.env if ".Service.Labels" in line)
    return {
        name: value
        for name, value in spec.labels.items()
        if name in _LABELS or (name in templates and not name.startswith(labels.PREFIX))
    }


def _resources(own: ResourceRequirements | None) -> ResourceRequirements | None:
    """Return `own` without reserved CPUs and memory: a database's node seldom has them twice."""
    if own is None or own.reservations is None:
        return own
    devices = own.reservations.generic_resources
    return replace(own, reservations=Resources(generic_resources=devices))


def _filled(service: Service, node: Node, id: str) -> tuple[Mount, ...]:
    """Return the mounts with the sources that the service's first task would have on `node`."""
    spec, slot = service.spec.task_template, local_volumes.initial_slots(service)[0]
    task = Task(
        id=id,
        name=f"{service.spec.name}.{slot or node.id}.{id}",
        spec=spec,
        service_id=service.id,
        service_annotations=service.spec,
        slot=slot,
        node_id=node.id,
        status=TaskStatus(state=TaskState.NEW),
        desired_state=TaskState.RUNNING,
    )
    names = build_template_context(task, node.description)
    mounts = (spec.container_spec or ContainerSpec()).mounts
    return tuple(
        replace(mount, source=expand_mount_source(mount.source, names)) for mount in mounts
    )


def _nodes(view: View, service: Service) -> list[Node]:
    """Return the nodes on which the command may run, the best first. Raises Conflict."""
    spec, name = service.spec.task_template, service.spec.name
    wanted = next(filter(None, _with_files(view, service)), None)
    found = [node for id in wanted or () if (node := view.get(Node, id)) is not None]
    found = found if wanted else view.find(Node)
    ready = [node for node in found if not placement_blocker(view, node.id, spec)]
    if not ready:
        reasons = (f"{hostname_or_id(n)} {placement_blocker(view, n.id, spec)}" for n in found[:3])
        which = f"with the files of service {name}" if wanted else f"for service {name}"
        why = "; ".join(reasons) or "it was removed from the cluster"
        raise Conflict(f"no node {which} takes a task now: {why}")
    return ready


def _with_files(view: View, service: Service) -> Iterator[list[str]]:
    """Yield lists of the ids of nodes that may have the service's files, the surest first.

    Raises Conflict if a task of the service would have to wait for its files.
    """
    spec, slot = service.spec.task_template, local_volumes.initial_slots(service)[0]
    if not local_volumes.has_local_data(spec):
        return
    names = [one.name for one in local_volumes.task_volumes(service, slot) if one.is_plain]
    found = homes.locate_all(view, service, slot)
    if reason := _waiting_reason(view, names, found, spec):
        name = service.spec.name
        raise Conflict(f"service {name} {reason}; see: shoal why {name}")
    yield [location.node_id for location in found if location.node_id][:1]
    # Other volumes and paths exist on each node on which a task has used them.
    tasks = [t for t in view.find(Task, service_id=service.id) if was_ever_placed(t)]
    tasks.sort(key=lambda task: task.slot)
    yield [task.node_id for task in tasks if task.desired_state.to_run]
    holders = (copy for name in names for copy in records.existing_copies(records.get(view, name)))
    yield [copy.node_id for copy in holders if constraints_allow(view, copy.node_id, spec)]
    yield [task.node_id for task in reversed(tasks)]


def _waiting_reason(
    view: View, volumes: list[str], found: list[homes.VolumeLocation], spec: TaskSpec
) -> str:
    for volume in volumes:
        for other in view.find(Service, moved_volume=volume):
            if other.volume_move is not None and other.volume_move.blocks_tasks:
                return other.volume_move.waiting_reason
    for location in found:
        # The service would take files that a run creates for old ones, and leave them behind.
        is_given_up = location.copies or records.get(view, location.volume).key
        if not location.node_id and not location.doubt and is_given_up:
            return f"has to start first, because its volume {location.volume} needs a new home"
    return homes.waiting_reason(view, found, spec)


def _check_not_twice(
    view: View, service: Service, container: ContainerSpec, nodes: list[Node]
) -> None:
    """Raise Conflict if `container` would start a server on files that a server is using.

    Managers do not know what a program does. So a server is the service's own command, or a known
    database. Other commands, such as a client or a shell, may share the files.
    """
    written = _written(container)
    is_database = _names_server(container)
    if not written or not (is_database or _is_own_command(service, container)):
        return
    name, ids = service.spec.name, {node.id for node in nodes}
    user = name if _keeps_running(service) else ""  # also between two crashes
    for task in (task for id in ids for task in view.find(Task, node_id=id)):
        other, of = task.spec.container_spec, task.service_annotations
        if other is None or task.status.state.has_ended or user:
            continue
        if of.labels.get(labels.RUN_OF) == name:
            is_rival = _names_server(other) or _is_own_command(service, other)
        else:
            is_rival = task.service_id == service.id or (
                is_database and not set(written).isdisjoint(_written(other))
            )
        if is_rival:
            rival = view.get(Service, task.service_id)
            user = of.name if rival is None or visibility.is_visible(rival) else "SERVICE"
    if user:
        stop = f"; or stop the server first: shoal service scale {name}=0"
        raise Conflict(
            f"this would start the server of {name} a second time on {written[0]}, which can "
            f"destroy its data. Give another command, such as a client; or run yours beside the "
            f"server: shoal service exec -it {user} COMMAND"
            + (stop if user == name and _can_scale(service) else "")
        )


def check_no_conflicting_run(view: View, before: Service, wanted: Service) -> None:
    """Raise Conflict if `wanted` would start beside a run that has taken its server's place."""
    if wanted.stopped_at is not None:
        return
    if _keeps_running(before) or wanted.spec.mode.is_job or not defaults.replicas(wanted.spec):
        return
    name = before.spec.name
    for run in view.find(Service, run_of=name):
        own = run.spec.task_template.container_spec
        if run.pending_delete or own is None:
            continue
        is_server = _names_server(own) or _is_own_command(before, own)
        has_ended = any(task.status.state.has_ended for task in view.find(Task, service_id=run.id))
        if is_server and not has_ended and (written := _written(own)):
            raise Conflict(
                f"a command of `stack run` has started the server of {name} on {written[0]}, and "
                f"a second one can destroy its data; wait for it, or end it: "
                f"shoal service rm {run.spec.name}"
            )


def _written(container: ContainerSpec) -> list[str]:
    """Return the volumes and paths of the node to which `container` can write, volumes first."""
    mounts = sorted(container.mounts, key=lambda mount: mount.type == "bind")
    return [mount.source for mount in mounts if mount.source and not mount.read_only]


def _names_server(container: ContainerSpec) -> bool:
    return service_kind.classify({}, container).is_named_by_command


def _is_own_command(service: Service, container: ContainerSpec) -> bool:
    """Whether `container` runs the service's command, perhaps with more or other options."""
    own, args = service.spec.task_template.container_spec or ContainerSpec(), container.args
    if container.command != own.command:
        return False
    return service_kind.uses_default_command(container) or (
        bool(own.args) and args[: len(own.args)] == own.args
    )


def _can_scale(service: Service) -> bool:
    return service.spec.mode.name == "replicated"


def _keeps_running(service: Service) -> bool:
    """Whether the cluster starts a task of `service` whenever none runs."""
    if service.stopped_at is not None:
        return False
    spec = service.spec
    if spec.mode.is_job or defaults.restart_rules(spec.task_template).condition == "none":
        return False
    return not _can_scale(service) or defaults.replicas(spec) > 0
