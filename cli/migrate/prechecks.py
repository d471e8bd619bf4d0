"""Finds what keeps stacks from moving, and what will be different afterwards. Does no I/O.

Each result is a line for the user.
"""

from collections.abc import Iterator, Sequence

from cli.migrate import specs, steps
from cli.migrate.state import (
    SOURCE,
    ClusterInventory,
    DockerService,
    MigrationState,
    OriginalPlacement,
    TaskLocation,
    read_original_placement,
    spec_labels,
)
from common.model.extension_labels import BACKUP_OF, STACK

NO_MANAGER = (
    "Docker is not a manager of its swarm here: for the swarm's stacks, run this on a node that "
    "`docker node ls` shows as one"
)


def move_blockers(world: MigrationState, stacks: Sequence[str]) -> Iterator[str]:
    """Yield the reasons why a move cannot begin or go on."""
    olds = steps.services_to_move(world, stacks)
    yield from _in_either_direction(world, stacks, olds)
    for stack in stacks:
        if world.services_in_stacks([stack]) and not any(old.stack == stack for old in olds):
            yield f"{stack}: runs nothing in Docker: start it there, or use `shoal stack deploy`"
    if all(_has_moved(world, old) for old in olds):
        return
    for name, node in sorted(world.docker.nodes.items()):
        here = world.shoal.nodes.get(name)
        if here is None and node.is_ready:
            yield f"node {name} is not in this cluster: run `shoal swarm join` there first"
        elif here is not None and node.is_ready and not here.is_ready:
            yield f"node {name} is down in this cluster: start shoald there"
        elif here is not None and node.is_ready and here.availability != node.availability:
            yield (
                f"node {name} has another availability in Docker: run `shoal node update "
                f"--availability {node.availability} {name}`"
            )
        for label, value in node.labels.items():
            if here is not None and here.labels.get(label, value) != value:
                yield f"node {name} has another label {label} in Docker: make the two the same"
    for old in olds:
        yield from (f"{old.name}: {text}" for text in _of_service(world, old, olds))
    coming = [old for old in olds if old.name not in world.new]
    for key in sorted(
        {key for old in coming for key in specs.referenced_objects(old.spec)} & {*world.old_parts}
    ):
        part, there = world.old_parts[key], world.new_parts.get(key)
        if there is None and part.kind == "secret" and part.source and part.spec.get("Templating"):
            yield (
                f"secret {part.name} is a template, whose text Docker never reveals: run `shoal "
                f"secret create --template-driver golang {part.name} FILE` first"
            )
        is_other = there and spec_labels(there.spec).get(SOURCE, part.source) != part.source
        if is_other and part.kind != "network":
            yield (
                f"{part.kind} {part.name} was replaced in Docker after an earlier move: run "
                f"`shoal {part.kind} rm {part.name}` first"
            )


def _has_moved(world: MigrationState, old: DockerService) -> bool:
    new = world.new.get(old.name)
    return new is not None and (specs.is_job(old.spec) or (old.is_stopped and not new.is_stopped))


def _of_service(
    world: MigrationState, old: DockerService, olds: list[DockerService]
) -> Iterator[str]:
    new, tasks = world.new.get(old.name), world.docker.service_tasks(old.name)
    if not specs.container_spec(old.spec):
        yield "is a plugin, not a container: remove it from the stack"
    if (
        new
        and old.record is None
        and not new.is_stopped
        and read_original_placement(new.spec) is None
    ):
        yield "Shoal has another service of this name: remove that one"
    if specs.is_job(old.spec):
        if any(task.may_run or task.state == "pending" for task in tasks):
            yield "is a job that has not ended: wait for it, or remove it"
        return
    if new is None or new.is_stopped:
        yield from old.mismatches
    record = steps.find_task_placement(world, old, olds)
    if record is None:
        yield f"not all its tasks run in Docker: see `docker {_list_tasks(old)}`"
    elif steps.needs_exclusive_run(world, old) and (new is None or new.is_stopped):
        yield from _of_volumes(old, record)
        yield from _of_others(world.docker, "Docker", old, olds)
        if specs.replicas(old.spec) is None:  # it would start there, on files that nobody checked
            for name, node in sorted(world.docker.nodes.items()):
                here = world.shoal.nodes.get(name)
                if here is not None and here.is_ready and not node.is_ready:
                    yield f"node {name} is not ready in Docker: start dockerd there"


def _list_tasks(old: DockerService) -> str:
    return "ps --all" if old.containers else f"service ps {old.name}"


def _of_volumes(old: DockerService, record: OriginalPlacement) -> Iterator[str]:
    by_hand = "scale it to 0 in Docker, move it, and scale it up in Shoal"
    names = {name for _, name in specs.volumes_on_nodes(old.spec, record)}
    for name in sorted(name for name in names if "{{" in name):
        yield f"volume {name} would get another name in Shoal: give it a name without ids"
    has_slots = any(".Task.Slot" in mount["Source"] for mount in specs.persistent_mounts(old.spec))
    if has_slots and len(record.nodes) > 1 and specs.pinning_constraints(old.spec, record, ("",)):
        yield f"Docker cannot bring each replica back to the node with its files: {by_hand}"
    if any(mount.get("Type") == "cluster" for mount in specs.persistent_mounts(old.spec)):
        yield f"has a cluster volume: create it with the label shoal.volume_id; then {by_hand}"


def _of_others(
    cluster: ClusterInventory, side: str, old: DockerService, olds: list[DockerService]
) -> Iterator[str]:
    """Yield why `cluster` would never report that the files of `old` are free."""
    moving = {each.name for each in olds}
    # Directories of the machine, such as /var/log, are often shared on purpose.
    volumes = {
        name
        for name in specs.writable_mount_sources(specs.persistent_mounts(old.spec))
        if name[0] != "/"
    }
    for task in (task for task in cluster.tasks if task.may_run):
        if task.service == old.name and not task.is_reachable:
            yield f"may still run on {task.node}, which is down in {side}: start or remove it"
        elif task.service and task.service not in moving and task.is_wanted:
            for volume in sorted(task.files & volumes):
                yield (
                    f"{task.service} writes to volume {volume} in {side}, too: stop it, or name "
                    "both stacks"
                )


def move_back_blockers(world: MigrationState, stacks: Sequence[str]) -> Iterator[str]:
    """Yield the reasons why a move back cannot begin or go on."""
    olds = steps.services_to_move(world, stacks)
    yield from _in_either_direction(world, stacks, olds)
    for name, added in sorted(world.new.items()):
        own = spec_labels(added.spec)
        if own.get(STACK) in stacks and name not in world.old and BACKUP_OF not in own:
            yield f"{name}: Docker has no such service: remove it from Shoal first"
    has_moved = any(old.record is not None for old in olds)
    for old in olds:
        new = world.new.get(old.name)
        if (
            new
            and not has_moved
            and not new.is_stopped
            and read_original_placement(new.spec) is None
        ):
            yield f"{old.name}: runs in Docker, and Shoal's service is not from a move: remove one"
        if old.record is not None and steps.needs_exclusive_run(world, old):
            found = (
                *_of_files(world, old, old.record),
                *_of_others(world.shoal, "Shoal", old, olds),
            )
            yield from (f"{old.name}: {text}" for text in found)


def _of_files(
    world: MigrationState, old: DockerService, record: OriginalPlacement
) -> Iterator[str]:
    """Yield why Docker would not find the files that the service has now."""
    for node in record.nodes:
        if node not in world.docker.nodes or not world.docker.nodes[node].is_ready:
            yield f"node {node} is not ready in Docker: start dockerd there"
    for node, volume in sorted(specs.volumes_on_nodes(old.spec, record)):
        home = world.homes.get((old.name, volume), node)
        if home not in record.nodes:
            yield f"volume {volume} is on {home} now, and Docker has only the older files on {node}"
    if new := world.new.get(old.name):
        here, there = (
            {m["Source"] for m in specs.persistent_mounts(s)} for s in (new.spec, old.spec)
        )
        for source in sorted(here - there):
            yield f"has files in {source}, which Docker's service does not mount: remove the mount"
    tasks = world.shoal.service_tasks(old.name)
    places = [
        TaskLocation(task.slot, task.node) for task in tasks if task.is_wanted and task.may_run
    ]
    for files in sorted(
        specs.data_locations(old.spec, places) - specs.data_locations(old.spec, record.places)
    ):
        yield (
            f"has files in {files}, which no task of Docker's had: to go back without them, run "
            f"`shoal service rm {old.name}`"
        )


def _in_either_direction(
    world: MigrationState, stacks: Sequence[str], olds: list[DockerService]
) -> Iterator[str]:
    for stack in stacks:
        if stack not in world.stacks and world.is_on_worker:
            yield NO_MANAGER
        elif stack not in world.stacks:
            known = ", ".join(world.stacks) or "none"
            yield f"Docker has no stack or compose project {stack}; it has {known}"
        yield from world.problems.get(stack, ())
    for old in olds:
        new = world.new.get(old.name)
        if specs.is_job(old.spec) or not specs.persistent_mounts(old.spec) or old.is_stopped:
            continue
        if new is not None and not new.is_stopped:
            yield (
                f"{old.name}: is started in both clusters, which can damage its files: run "
                f"`shoal service rm {old.name}` now, and then this command"
            )
        yield from _astray(world, old)


def _astray(world: MigrationState, old: DockerService) -> Iterator[str]:
    """Yield where Docker runs a service on another node than the one on which Shoal ran it."""
    tasks = [
        task for task in world.docker.service_tasks(old.name) if task.is_wanted and task.may_run
    ]
    record = OriginalPlacement(tuple(TaskLocation(task.slot, task.node) for task in tasks))
    for node, volume in sorted(specs.volumes_on_nodes(old.spec, record)):
        if (home := world.homes.get((old.name, volume), node)) not in record.nodes:
            yield (
                f"{old.name}: Docker runs it on {node}, but Shoal had volume {volume} on {home}: "
                f"run `docker service update --constraint-add node.hostname=={home} {old.name}`, "
                f"or `shoal volume set-home {volume} {node}` if that has the right files"
            )


def behaviour_differences(world: MigrationState, stacks: Sequence[str]) -> Iterator[str]:
    """Yield what is left out of a move, or behaves differently after it."""
    olds = steps.services_to_move(world, stacks)
    for stack in stacks:
        yield from world.notes.get(stack, ())
    for old in world.services_in_stacks(stacks):
        if old not in olds:
            yield f"{old.name}: has ended, and is left out so that it does not run again"
        elif old.name not in world.new:
            yield from (f"{old.name}: {text}" for text in _changes(world, old, olds))
    used = {
        key
        for old in olds
        if old.name not in world.new
        for key in specs.referenced_objects(old.spec)
    }
    for kind, name in sorted(used - {("network", "host"), ("network", "bridge")}):
        there = world.new_parts.get((kind, name))
        if there and (kind, name) in world.old_parts and SOURCE not in spec_labels(there.spec):
            yield f"{kind} {name}: Shoal has one of this name, which is used"
        users = (
            old for old in world.old.values() if (kind, name) in specs.referenced_objects(old.spec)
        )
        others = sorted({old.stack for old in users if not old.is_stopped} - {*stacks})
        if kind == "network" and others:
            yield (
                f"network {name}: does not reach {', '.join(others)} in Docker; to move them "
                f"together: shoal migrate move {' '.join((*stacks, *others))}"
            )


def _changes(world: MigrationState, old: DockerService, olds: list[DockerService]) -> Iterator[str]:
    mounts = specs.container_spec(old.spec).get("Mounts") or ()
    if any(mount.get("Source") == specs.SHOAL_SOCKET for mount in mounts):
        yield "gets Shoal's socket in place of Docker's"
    record = steps.find_task_placement(world, old, olds)
    if record is None or specs.is_job(old.spec):
        return
    if specs.pinning_constraints(old.spec, record, world.shoal.nodes):
        yield f"gets a constraint to stay with its files on {', '.join(record.nodes)}"
    if not record.places and specs.auto_created_volumes(old.spec):
        yield "has no tasks: before it gets some, run `shoal migrate node` where its volumes are"
