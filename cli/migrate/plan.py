"""Describes what moves would do, for `shoal migrate plan`. Changes nothing."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from cli.client.client import Client
from cli.migrate import prechecks, specs, steps
from cli.migrate.runner import migration_blockers
from cli.migrate.state import DockerService, MigrationState


class MigrationPlan(NamedTuple):
    rows: list[tuple[str, str, str, str]]  # stack, service, where it runs, its downtime
    notes: list[str]
    errors: list[str]


def plan_migration(shoal: Client, world: MigrationState, stacks: Sequence[str]) -> MigrationPlan:
    """Return the plan to move `stacks` together or, without any, each stack by itself."""
    found = MigrationPlan(
        [], [prechecks.NO_MANAGER] if world.is_on_worker and not stacks else [], []
    )
    for group in [stacks] if stacks else [[stack] for stack in world.stacks]:
        moving = steps.services_to_move(world, group)
        for old in world.services_in_stacks(group):
            downtime = _downtime(old) if old in moving and not old.is_stopped else "-"
            found.rows.append((old.stack, old.name, _side(world, old), downtime))
        found.notes.extend(prechecks.behaviour_differences(world, group))
        found.errors.extend(
            (*migration_blockers(shoal, world, group), *_missing(shoal, world, moving))
        )
    return found._replace(errors=list(dict.fromkeys(found.errors)))


def _side(world: MigrationState, old: DockerService) -> str:
    new = world.new.get(old.name)
    if new is None or new.is_stopped:
        return "neither" if old.is_stopped else "Docker"
    return "Shoal" if old.is_stopped or specs.is_job(old.spec) else "both"


def _downtime(old: DockerService) -> str:
    if specs.is_job(old.spec) or not (why := specs.parallel_run_blocker(old.spec)):
        return "none"
    grace_s = (specs.container_spec(old.spec).get("StopGracePeriod") or 10**10) / 1e9
    return f"up to {grace_s:g} s to stop, plus its start: has {why}"


def _missing(shoal: Client, world: MigrationState, olds: list[DockerService]) -> Iterator[str]:
    """Yield the volumes that nodes lack. Only a move can check that the others are Docker's."""
    known: dict[str, set[str]] = {}
    # Other nodes list no volumes that are on a file server.
    here = shoal.get("/volumes")["Volumes"] or ()
    mounted = {each["Name"] for each in here if each.get("Options") or each["Driver"] != "local"}
    for old in olds:
        record = steps.find_task_placement(world, old, olds)
        if record is None or old.is_stopped or specs.is_job(old.spec):
            continue
        plain = set(specs.auto_created_volumes(old.spec)) - mounted
        found = {
            (at.node, specs.expand_volume_template(v, old.spec, at))
            for at in record.places
            for v in plain
        }
        for name, volume in sorted(found):
            node = world.shoal.nodes.get(name)
            if node is None or not node.is_ready or "{{" in volume:
                continue
            if name not in known:
                known[name] = {
                    each["Name"] for each in shoal.get(f"/shoal/nodes/{node.id}/volumes")
                }
            if volume not in known[name]:
                yield (
                    f"{old.name}: volume {volume} of {name} was not taken over: run `shoal migrate "
                    "node` there"
                )
