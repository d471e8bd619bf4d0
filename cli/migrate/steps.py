"""Decides on the next steps of a move, and of a move back. Does no I/O.

Names reach only services of the same cluster, so the services of a stack move together:

1. Services that may run twice start in the new cluster. The old one keeps the published ports.
2. *Exclusive* services, such as those with volumes, stop in the old cluster. Each starts in the new
   one when the old one reports that its tasks have ended.
3. When all services run in the new cluster, it gets the ports.
4. The rest stops in the old cluster: first the services with ports, which finish their requests.
"""

import enum
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from cli.migrate import specs
from cli.migrate.state import (
    SOURCE,
    ClusterInventory,
    DockerService,
    Json,
    MigrationState,
    OriginalPlacement,
    Task,
    TaskLocation,
    read_original_placement,
    spec_labels,
)
from common.model.extension_labels import DEPENDS_ON, NETWORK_OF, PUBLISH_OVER


class StepKind(enum.Enum):
    CHECK_VOLUME = enum.auto()  # that both clusters have the same directory for it on the node
    CHECK_IMAGE = enum.auto()  # that the node takes a task of the service, and has its image
    CHECK_OLD_IMAGE = enum.auto()  # the same in Docker
    CHECK_ANONYMOUS = enum.auto()  # that Docker would delete no files with its tasks on the node
    UNLINK = enum.auto()  # take Docker's files from Shoal's volume on the node
    LABEL_NODE = enum.auto()
    CREATE_PART = enum.auto()
    REMOVE_PART = enum.auto()
    PUT = enum.auto()  # create or update a service in Shoal
    REMOVE = enum.auto()
    STOP_OLD = enum.auto()
    START_OLD = enum.auto()
    RETRY_OLD = enum.auto()
    RETRY_NEW = enum.auto()
    SETTLE = enum.auto()  # give all nodes time to learn who answers the ports
    WARM_UP = enum.auto()  # like WAIT, but only for a while
    WATCH = enum.auto()  # give the containers of a service time to crash
    WAIT = enum.auto()


@dataclass(frozen=True)
class MigrationStep:
    do: StepKind
    name: str = ""
    where: str = ""  # a node, the kind of a part, or the ids of watched containers
    text: str = field(default="", compare=False)  # for the user
    spec: Json = field(default_factory=dict, compare=False)
    record: OriginalPlacement = field(default=OriginalPlacement(()), compare=False)
    services: tuple[str, ...] = field(default=(), compare=False)


# Steps of this call that leave no trace in the clusters. It is harmless to repeat them.
Done = Collection[MigrationStep]


def services_to_move(world: MigrationState, stacks: Iterable[str]) -> list[DockerService]:
    """Return the services that move. Those that have done their work would do it again."""
    return [
        old
        for old in world.services_in_stacks(stacks)
        if old.name in world.new or not has_run_to_completion(world, old)
    ]


def has_run_to_completion(world: MigrationState, old: DockerService) -> bool:
    """Whether a job, or a service that is not restarted, has run and is over."""
    tasks = world.docker.service_tasks(old.name)
    if old.record is not None or any(task.may_run or task.state == "pending" for task in tasks):
        return False
    if specs.is_job(old.spec):
        job = old.spec["Mode"].get("ReplicatedJob")
        return job is None or job.get("TotalCompletions", job.get("MaxConcurrent", 1)) != 0
    return _is_over(world, old) or bool(old.containers)


def _is_over(world: MigrationState, old: DockerService) -> bool:
    tasks = world.docker.service_tasks(old.name)
    condition = (old.spec["TaskTemplate"].get("RestartPolicy") or {}).get("Condition", "any")
    return bool(tasks) and tasks[-1].state == "complete" and condition != "any"


def needs_exclusive_run(world: MigrationState, old: DockerService) -> bool:
    new = world.new.get(old.name)
    return bool(
        specs.parallel_run_blocker(old.spec) or (new and specs.parallel_run_blocker(new.spec))
    )


def find_task_placement(
    world: MigrationState, old: DockerService, others: Sequence[DockerService]
) -> OriginalPlacement | None:
    """Return where the tasks of `old` belong, or None if that is not known."""
    if old.record is not None:
        return old.record
    wanted = [task for task in world.docker.service_tasks(old.name) if task.is_wanted]
    running = [task for task in wanted if task.state == "running"]
    now = OriginalPlacement(tuple(sorted(TaskLocation(task.slot, task.node) for task in running)))
    count = specs.replicas(old.spec)
    is_whole = len(running) == (len(wanted) if count is None else count)
    noted = read_original_placement(world.new[old.name].spec) if old.name in world.new else None
    # Without its database, a service may fail in Docker, and get to a node without its files.
    has_begun = any(other.record is not None for other in others)
    if noted is not None and (has_begun or not is_whole):
        return noted
    return now if is_whole else None


def next_steps_to_shoal(
    world: MigrationState, stacks: Sequence[str], done: Done
) -> list[MigrationStep]:
    """Return the next steps to Shoal; none at the end. Call `prechecks.move_blockers` first."""
    everything = services_to_move(world, stacks)
    olds = [old for old in everything if not specs.is_job(old.spec)]
    records = {
        old.name: find_task_placement(world, old, olds) or OriginalPlacement(()) for old in olds
    }
    if steps := _prepare(world, everything, records, done):
        return steps
    exclusive = [old for old in olds if needs_exclusive_run(world, old)]
    free = [old for old in olds if old not in exclusive]

    def start(old: DockerService) -> MigrationStep:
        spec = specs.running_shoal_spec(
            old.spec, records[old.name], world.shoal.nodes, is_open=old in exclusive
        )
        return MigrationStep(StepKind.PUT, old.name, text="starts in Shoal", spec=spec)

    def stop(some: Iterable[DockerService]) -> list[MigrationStep]:
        return [
            MigrationStep(
                StepKind.STOP_OLD, old.name, text="stops in Docker", record=records[old.name]
            )
            for old in some
            if not old.is_stopped
        ]

    counts = {old.name: _wanted(world.new[old.name].spec, records[old.name]) for old in olds}
    if steps := [start(old) for old in free if world.new[old.name].is_stopped]:
        return steps
    if steps := stop(exclusive):
        is_first = all(old.record is None for old in exclusive)
        return (is_first and _warm_up(world.shoal, "Shoal", free, counts, done)) or steps
    if held := [old for old in exclusive if world.new[old.name].is_stopped]:
        ready = [old for old in held if not _users(world.docker, old)]
        return list(map(start, ready)) or _ending(world.docker, "Docker", held)
    if steps := _running(world.shoal, "Shoal", counts, StepKind.RETRY_NEW, done):
        return steps
    watches = _watch(world.shoal, "Shoal", counts, done)
    if watches and not exclusive:  # otherwise requests fail until Shoal has the ports
        return watches
    if steps := [
        MigrationStep(
            StepKind.PUT,
            old.name,
            text="Shoal answers its ports",
            spec=specs.with_open_ports(spec, old.spec),
        )
        for old in olds
        if specs.has_closed_ports(spec := world.new[old.name].spec)
    ]:
        return steps
    front = [old for old in free if specs.ports(old.spec)]
    if steps := stop(front):
        return steps if MigrationStep(StepKind.SETTLE) in done else [MigrationStep(StepKind.SETTLE)]
    return (
        _gone(world.docker, "Docker", front)
        or watches
        or stop(free)
        or _gone(world.docker, "Docker", free)
    )


def _prepare(
    world: MigrationState,
    olds: list[DockerService],
    records: dict[str, OriginalPlacement],
    done: Done,
) -> list[MigrationStep]:
    """Return the steps that come before any task starts or stops."""
    news = {old.name: world.new.get(old.name) for old in olds}
    coming = [old for old in olds if (new := news[old.name]) is None or new.is_stopped]
    exclusive = [old for old in coming if old.name in records and needs_exclusive_run(world, old)]
    if steps := _check_volumes(exclusive, records, done):
        return steps
    # Docker removes the containers of a stopped service, and their anonymous volumes with them.
    ending = [old.name for old in coming if old.service and old.record is None]
    nodes = sorted({task.node for name in ending for task in running_docker_tasks(world, name)})
    checks = [
        MigrationStep(StepKind.CHECK_ANONYMOUS, where=node, services=tuple(ending))
        for node in nodes
    ]
    if steps := [step for step in checks if step not in done]:
        return steps
    if steps := [
        MigrationStep(
            StepKind.LABEL_NODE, name, text="gets its labels from Docker", spec=node.labels
        )
        for name, node in sorted(world.docker.nodes.items())
        if coming and name in world.shoal.nodes
        if node.labels.keys() - world.shoal.nodes[name].labels.keys()
    ]:
        return steps
    images = [
        MigrationStep(StepKind.CHECK_IMAGE, old.name, node, spec=old.spec)
        for old in exclusive
        for node in records[old.name].nodes
    ]
    if steps := [step for step in images if step not in done]:
        return steps
    if missing := objects_missing_in_shoal(world, coming):
        return [
            MigrationStep(StepKind.CREATE_PART, name, kind, f"{kind} is created")
            for kind, name in missing
        ]
    steps = []
    for old in sorted(coming, key=lambda old: old.name in records):  # labels may name jobs
        new, record = news[old.name], records.get(old.name, OriginalPlacement(()))
        if new is None or read_original_placement(new.spec) != record:
            spec = specs.running_shoal_spec(old.spec, record, world.shoal.nodes, is_open=False)
            spec = specs.stopped_shoal_spec(spec) if old.name in records else spec
            steps.append(
                MigrationStep(StepKind.PUT, old.name, text="is created in Shoal", spec=spec)
            )
    return steps


def running_docker_tasks(world: MigrationState, service: str) -> list[Task]:
    """Return the tasks that a service runs in Docker."""
    tasks = world.docker.service_tasks(service)
    return [task for task in tasks if task.container and task.may_run and task.is_reachable]


def objects_missing_in_shoal(
    world: MigrationState, olds: Iterable[DockerService]
) -> list[tuple[str, str]]:
    """Return kind and name of the networks, configs and secrets that Shoal lacks for `olds`."""
    used = {key for old in olds for key in specs.referenced_objects(old.spec)}
    missing = used & (world.old_parts.keys() - world.new_parts.keys())
    # Networks that keep their subnets come first, or Shoal may choose these for the others.
    return sorted(missing, key=lambda key: (not world.old_parts[key].spec.get("IPAM"), key))


def next_steps_to_docker(
    world: MigrationState, stacks: Sequence[str], done: Done
) -> list[MigrationStep]:
    """Return the next steps back to Docker; none at the end.

    Call `prechecks.move_back_blockers` first.
    """
    everything = services_to_move(world, stacks)
    olds = [
        old for old in everything if not specs.is_job(old.spec) and not _was_skipped(world, old)
    ]
    exclusive = [old for old in olds if needs_exclusive_run(world, old)]
    free = [old for old in olds if old not in exclusive]
    records = {old.name: old.record for old in olds if old.record is not None}
    held = [old for old in exclusive if old.name in records]
    live = {
        old.name: new.spec
        for old in olds
        if (new := world.new.get(old.name)) is not None and not new.is_stopped
    }

    def start(old: DockerService) -> MigrationStep:
        return MigrationStep(
            StepKind.START_OLD, old.name, text="starts in Docker", record=records[old.name]
        )

    def stop(some: Iterable[DockerService]) -> list[MigrationStep]:
        return [
            MigrationStep(
                StepKind.PUT,
                old.name,
                text="stops in Shoal",
                spec=specs.stopped_shoal_spec(live[old.name]),
            )
            for old in some
            if old.name in live
        ]

    if steps := _check_volumes(held, records, done):
        return steps
    images = [
        MigrationStep(StepKind.CHECK_OLD_IMAGE, old.name, node, spec=old.spec)
        for old in held
        if old.service and old.is_stopped and old.name in live
        for node in records[old.name].nodes
    ]
    if steps := [step for step in images if step not in done]:
        return steps
    if steps := [  # `stack deploy` removes the label
        MigrationStep(
            StepKind.PUT, name, spec=spec | {"Labels": spec_labels(spec) | {PUBLISH_OVER: "on"}}
        )
        for name, spec in live.items()
        if specs.ports(spec) and spec_labels(spec).get(PUBLISH_OVER) != "on"
    ]:
        return [*steps, MigrationStep(StepKind.SETTLE, "labels")]
    if steps := [start(old) for old in free if old.name in records]:
        return steps
    counts = {old.name: _wanted(old.spec, find_task_placement(world, old, olds)) for old in olds}
    if steps := stop(exclusive):
        is_first = len(steps) == len(exclusive)
        return (is_first and _warm_up(world.docker, "Docker", free, counts, done)) or steps
    if held:
        ready = [old for old in held if not _users(world.shoal, old)]
        return list(map(start, ready)) or _ending(world.shoal, "Shoal", held)
    if steps := _running(world.docker, "Docker", counts, StepKind.RETRY_OLD, done):
        return steps
    watches = _watch(world.docker, "Docker", counts.keys() & world.new.keys(), done)
    if watches and not exclusive:
        return watches
    front = [old for old in free if specs.ports(live.get(old.name, old.spec))]
    if steps := stop(front):
        # With exclusive services in Docker, those that are left in Shoal cannot do their work.
        return (
            steps
            if exclusive or MigrationStep(StepKind.SETTLE) in done
            else [MigrationStep(StepKind.SETTLE)]
        )
    if (
        steps := _gone(world.shoal, "Shoal", front)
        or watches
        or stop(free)
        or _gone(world.shoal, "Shoal", free)
    ):
        return steps
    return _clean_up(world, everything) or _unlink(world, olds, done)


def _was_skipped(world: MigrationState, old: DockerService) -> bool:
    """Whether a service that has done its work in Docker came to Shoal only by a deployment."""
    new = world.new.get(old.name)
    if (
        new is None
        or read_original_placement(new.spec) is not None
        or not has_run_to_completion(world, old)
    ):
        return False
    return specs.is_job(new.spec) or _is_over(world, old)


def _clean_up(world: MigrationState, olds: list[DockerService]) -> list[MigrationStep]:
    """Return the steps that remove from Shoal what a move has created for `olds`."""
    if there := [old.name for old in olds if old.name in world.new]:
        return [
            MigrationStep(StepKind.REMOVE, name, text="is removed from Shoal") for name in there
        ]
    ours = {key for old in olds for key in specs.referenced_objects(old.spec)}
    used = {key for new in world.new.values() for key in specs.referenced_objects(new.spec)}
    return [
        MigrationStep(StepKind.REMOVE_PART, name, kind, f"{kind} is removed from Shoal")
        for kind, name in sorted((ours - used) & world.new_parts.keys())
        if SOURCE in spec_labels(world.new_parts[kind, name].spec)
    ]


def _unlink(world: MigrationState, olds: list[DockerService], done: Done) -> list[MigrationStep]:
    """Return the steps after which a deployment to Shoal starts no database on Docker's files."""
    used = {
        mount["Source"] for new in world.new.values() for mount in specs.persistent_mounts(new.spec)
    }
    steps = {
        MigrationStep(StepKind.UNLINK, volume, task.node)
        for old in olds
        for task in world.docker.service_tasks(old.name)
        if task.is_wanted and task.node in world.shoal.nodes
        for source in set(specs.auto_created_volumes(old.spec)) - used
        for volume in [
            specs.expand_volume_template(source, old.spec, TaskLocation(task.slot, task.node))
        ]
    }
    return sorted((step for step in steps if step not in done), key=repr)


def _check_volumes(
    olds: Iterable[DockerService], records: dict[str, OriginalPlacement], done: Done
) -> list[MigrationStep]:
    found = {pair for old in olds for pair in specs.volumes_on_nodes(old.spec, records[old.name])}
    steps = (MigrationStep(StepKind.CHECK_VOLUME, volume, node) for node, volume in sorted(found))
    return [step for step in steps if step not in done]


def _wanted(spec: Json, record: OriginalPlacement | None) -> int:
    count = specs.replicas(spec)
    return len(record.places if record else ()) if count is None else count


def _users(cluster: ClusterInventory, old: DockerService) -> list[str]:
    """Return the nodes on which `cluster` may still run the service, or write to its volumes."""
    files = specs.writable_mount_sources(specs.persistent_mounts(old.spec))

    def uses(task: Task) -> bool:
        if task.service == old.name:
            return task.may_run or task.is_wanted
        # A directory counts only for tasks that are ending, such as those of a removed service.
        shared = [name for name in task.files & files if name[0] != "/" or not task.is_wanted]
        return task.may_run and bool(shared)

    return [task.node for task in cluster.tasks if uses(task)]


def _ending(
    cluster: ClusterInventory, side: str, olds: Iterable[DockerService]
) -> list[MigrationStep]:
    return [
        MigrationStep(
            StepKind.WAIT, old.name, text=f"has not ended in {side} on {_users(cluster, old)[0]}"
        )
        for old in olds
    ]


def _gone(
    cluster: ClusterInventory, side: str, olds: Iterable[DockerService]
) -> list[MigrationStep]:
    return [
        MigrationStep(StepKind.WAIT, old.name, text=f"has not ended in {side}")
        for old in olds
        if any(task.may_run and task.is_reachable for task in cluster.service_tasks(old.name))
    ]


def _lack(cluster: ClusterInventory, side: str, name: str, count: int) -> str:
    """Return why a service does not run `count` tasks, or "" if it does."""
    tasks = cluster.service_tasks(name)
    running = sum(t.is_wanted and t.is_reachable and t.state == "running" for t in tasks)
    return f"runs {running} of {count} tasks in {side}{_error(tasks)}" if running < count else ""


def _error(tasks: list[Task]) -> str:
    return next((f": {task.error}" for task in reversed(tasks) if task.error), "")


def _watch(
    cluster: ClusterInventory, side: str, names: Iterable[str], done: Done
) -> list[MigrationStep]:
    """Wait until the same containers have run for a while. One that crashes runs at first, too."""
    steps = []
    for name in sorted(names):
        tasks = cluster.service_tasks(name)
        if ids := sorted(t.container for t in tasks if t.is_wanted and t.state == "running"):
            text = f"was not seen to stay up in {side}{_error(tasks)}"
            steps.append(MigrationStep(StepKind.WATCH, name, " ".join(ids), text))
    return [step for step in steps if step not in done]


def _warm_up(
    cluster: ClusterInventory,
    side: str,
    olds: list[DockerService],
    counts: dict[str, int],
    done: Done,
) -> list[MigrationStep]:
    """Wait for services before their database stops. Some cannot become healthy without it.

    A service whose containers do not even start would make the whole stack fail, so it has to.
    """
    steps = []
    for old in olds:
        lack = _lack(cluster, side, old.name, counts[old.name])
        states = {task.state for task in cluster.service_tasks(old.name)}
        needs_others = spec_labels(old.spec).keys() & {DEPENDS_ON, NETWORK_OF}
        if not lack or states & {"failed", "complete"} or needs_others:
            continue
        if not states & {"starting", "running"}:
            steps.append(MigrationStep(StepKind.WAIT, old.name, text=lack))
        elif MigrationStep(StepKind.WARM_UP, old.name) not in done:
            steps.append(MigrationStep(StepKind.WARM_UP, old.name, text=lack))
    return steps


def _running(
    cluster: ClusterInventory, side: str, counts: dict[str, int], retry: StepKind, done: Done
) -> list[MigrationStep]:
    """Wait until all services run. Those that have given up without their database start again."""
    waits, retries = [], []
    for name, count in counts.items():
        if lack := _lack(cluster, side, name, count):
            waits.append(MigrationStep(StepKind.WAIT, name, text=lack))
            tasks = cluster.service_tasks(name)
            ended = [task for task in tasks if task.state in ("failed", "complete")]
            coming = [task for task in tasks if task.is_wanted and task not in ended]
            if ended and len(coming) < count and MigrationStep(retry, name) not in done:
                retries.append(MigrationStep(retry, name, text=f"starts again in {side}"))
    # The others first: what has given up may need them.
    return retries if len(retries) == len(waits) else waits
