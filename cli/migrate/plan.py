"""Describes what moves would do, for `shoal migrate plan`. Changes nothing."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from cli.daemon.client import Client
from cli.migrate import obstacles, specs, steps
from cli.migrate.driver import refusals
from cli.migrate.state import Old, World


class Plan(NamedTuple):
    rows: list[tuple[str, str, str, str]]  # stack, service, where it runs, its downtime
    notes: list[str]
    errors: list[str]


def plan(shoal: Client, world: World, stacks: Sequence[str]) -> Plan:
    """Return the plan to move `stacks` together or, without any, each stack by itself."""
    found = Plan([], [obstacles.NO_MANAGER] if world.is_on_worker and not stacks else [], [])
    for group in [stacks] if stacks else [[stack] for stack in world.stacks]:
        moving = steps.members(world, group)
        for old in world.of(group):
            downtime = _downtime(old) if old in moving and not old.is_stopped else "-"
            found.rows.append((old.stack, old.name, _side(world, old), downtime))
        found.notes.extend(obstacles.differences(world, group))
        found.errors.extend((*refusals(shoal, world, group), *_missing(shoal, world, moving)))
    return found._replace(errors=list(dict.fromkeys(found.errors)))


def _side(world: World, old: Old) -> str:
    new = world.new.get(old.name)
    if new is None or new.is_stopped:
        return "neither" if old.is_stopped else "Docker"
    return "Shoal" if old.is_stopped or specs.is_job(old.spec) else "both"


def _downtime(old: Old) -> str:
    if specs.is_job(old.spec) or not (why := specs.why_exclusive(old.spec)):
        return "none"
    grace_s = (specs.container(old.spec).get("StopGracePeriod") or 10**10) / 1e9
    return f"up to {grace_s:g} s to stop, plus its start: has {why}"


def _missing(shoal: Client, world: World, olds: list[Old]) -> Iterator[str]:
    """Yield the volumes that nodes lack. Only a move can check that the others are Docker's."""
    known: dict[str, set[str]] = {}
    # Other nodes list no volumes that are on a file server.
    here = shoal.get("/volumes")["Volumes"] or ()
    mounted = {each["Name"] for each in here if each.get("Options") or each["Driver"] != "local"}
    for old in olds:
        record = steps.record_of(world, old, olds)
        if record is None or old.is_stopped or specs.is_job(old.spec):
            continue
        plain = set(specs.plain_volumes(old.spec)) - mounted
        found = {(at.node, specs.volume_at(v, old.spec, at)) for at in record.places for v in plain}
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
