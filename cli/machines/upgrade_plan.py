"""Decides which releases an upgrade installs on which machines, and what is against it. No I/O."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from cli.machines.cluster_join import hostname, is_voter
from cli.machines.join_blockers import system_blockers
from cli.machines.machine_facts import MachineFacts
from common.package_versions import is_downgrade, is_same_code, release_of
from common.release_versions import (
    FLOOR,
    is_compatible,
    is_older,
    next_release,
    parse_release,
    release_in_engine_version,
)
from common.version import VERSION

# dpkg unpacks 200 MB beside the old files. The upload and two kept packages take 60 MB each.
FREE_MIN_MB = 400


class Member(NamedTuple):
    """A node as the managers know it."""

    id: str
    name: str
    address: str
    release: str
    is_manager: bool = False
    is_leader: bool = False
    is_ready: bool = True
    has_vote: bool = False  # whether it is a manager that the leader reaches
    has_other_code: bool = False  # of this command's release; only its machine tells that

    def needs(self, release: str) -> bool:
        """Whether the node has to get the package of `release`."""
        return is_older(self.release, release) or (release == VERSION and self.has_other_code)

    @property
    def is_working(self) -> bool:
        return self.is_ready and self.has_vote == self.is_manager


class UpgradeStep(NamedTuple):
    """One release, and the ids of the nodes that get it."""

    release: str
    ids: tuple[str, ...]


def parse_members(nodes: Iterable[Mapping[str, Any]]) -> dict[str, Member]:
    """Return the nodes of `GET /nodes` by id, without what an interrupted join has left."""
    found = {}
    for node in nodes:
        engine = (node.get("Description") or {}).get("Engine") or {}
        if engine.get("EngineVersion"):
            found[node["ID"]] = Member(
                id=node["ID"],
                name=hostname(node),
                address=node["Status"].get("Addr", ""),
                release=release_in_engine_version(engine["EngineVersion"]),
                is_manager=node["Spec"]["Role"] == "manager",
                is_leader=bool((node.get("ManagerStatus") or {}).get("Leader")),
                is_ready=node["Status"]["State"] == "ready",
                has_vote=is_voter(node),
            )
    return found


def identify(machine: MachineFacts, members: Mapping[str, Member]) -> Member | None:
    """Return the node of a machine. A daemon that is stopped or locked does not tell its id."""
    if machine.node_id:
        return members.get(machine.node_id)
    if not machine.command or (machine.release and machine.state == "inactive"):
        return None
    addresses = (machine.ssh_address, *machine.addresses)
    alike = [m for m in members.values() if m.name == machine.hostname and m.address in addresses]
    return alike[0] if len(alike) == 1 else None


def in_order(members: Iterable[Member]) -> list[Member]:
    """Return followers, then the leader, then workers.

    Of each role, nodes that do not work come first, so that no second one is away beside them.
    """
    return sorted(members, key=lambda m: (not m.is_manager, m.is_working, m.is_leader, m.name))


def plan_steps(members: Mapping[str, Member], works_as: str) -> list[UpgradeStep]:
    """Return the steps that take all nodes to this release. The cluster `works_as` a release."""
    managers = (one.release for one in members.values() if one.is_manager)
    oldest = min(managers, key=parse_release, default=works_as)
    releases = [max(oldest, works_as, key=parse_release)]
    while is_older(next_release(releases[-1]), VERSION):
        releases.append(next_release(releases[-1]))
    releases = [*(release for release in releases if is_older(release, VERSION)), VERSION]
    steps = []
    for release in releases:
        behind = (one for one in members.values() if one.needs(release))
        if is_older(FLOOR, release) and release != VERSION:
            # All leaders from then on accept a worker at the floor. One that is down may need any
            # new package to come back.
            behind = (one for one in behind if one.is_manager or not one.is_ready)
        steps.append(UpgradeStep(release, tuple(one.id for one in in_order(behind))))
    return steps


def has_other_code(machine: MachineFacts, version: str) -> bool:
    """Whether a machine has a package, but does not both have and run the code of `version`."""
    found = (machine.package, machine.running)
    return bool(machine.package) and not all(is_same_code(one, version) for one in found)


def downgrade_blockers(machine: MachineFacts, version: str) -> Iterator[str]:
    """Yield a reason if the machine has a later commit of the same release as `version`."""
    if release_of(machine.package) == VERSION and is_downgrade(machine.package, version):
        yield (
            f"it has {machine.package}, which is newer than {version}; upgrade this command from "
            "a current clone, or give --allow-downgrade"
        )


def way_back(kept: Collection[str], before: str, failed: str) -> str | None:
    """Return the version among `kept` that a node had `before` it got the version `failed`.

    In a second run, the daemon may be dead, and then `before` is only a release.
    """
    if before in kept and before != failed:
        return before
    earlier = (one for one in kept if release_of(one) == release_of(before) and one != failed)
    return min(earlier, default=None)


def machine_blockers(machine: MachineFacts, member: Member | None) -> Iterator[str]:
    """Yield the reasons why this command cannot bring a machine to its release."""
    if member is None:
        if machine.command and not machine.release:
            yield "its daemon does not answer; run there: systemctl start shoald"
        elif machine.state == "locked":
            yield "it is locked; run there: shoal swarm unlock"
        elif machine.node_id:
            yield "it is a node of another cluster; leave it out"
        else:
            yield "it is no node; leave it out, or add it later with `shoal node add`"
        return
    if not member.needs(VERSION):
        return
    if not machine.package:
        yield (
            "Shoal was not installed from its Debian package there; upgrade it by hand, as "
            "docs/upgrading.md says"
        )
        return
    yield from system_blockers(machine)
    if machine.is_held:
        yield "apt holds its package back; run there: apt-mark unhold shoal"
    if machine.free_mb is not None and machine.free_mb < FREE_MIN_MB:
        yield f"it has {machine.free_mb} MB free for the package, but needs {FREE_MIN_MB} MB"


def cluster_blockers(
    members: Mapping[str, Member], given: Sequence[str], works_as: str, *, is_on_hold: bool
) -> Iterator[str]:
    """Yield the reasons against upgrading the nodes with the ids `given`, and not the others."""
    for one in members.values():
        if is_older(VERSION, one.release):
            yield f"{one.name} has Shoal {one.release}, but this command {VERSION}; upgrade it"
    *between, last = plan_steps(members, works_as)
    if is_on_hold and between and is_older(works_as, between[-1].release):
        yield (
            f"the cluster has to be finalized as {between[-1].release} before it gets {VERSION}, "
            "but its upgrade is on hold; to allow that, run: shoal swarm update --upgrade auto"
        )
    changed = [members[id] for id in last.ids if id in given]
    changes_manager = any(one.is_manager for one in changed)
    changes_worker = any(not one.is_manager for one in changed)
    needed_earlier = {id for step in between for id in step.ids}
    for one in (members[id] for id in last.ids if id not in given):
        # A worker that is down loses nothing if it is refused, and can get the release later.
        can_wait = not one.is_manager and (is_compatible(one.release) or not one.is_ready)
        if one.id in needed_earlier and changed and not can_wait:
            yield f"{one.name} has {one.release}, which does not work with {VERSION}; name it, too"
        elif one.is_manager and changes_worker:
            yield f"the manager {one.name} has to get {VERSION} before the workers; name it, too"
    managers = [one for one in members.values() if one.is_manager]
    absent = [one.name for one in managers if not one.has_vote and one.id not in given]
    left = len(managers) - len(absent) - 1
    if changes_manager and absent and left <= len(managers) // 2:
        yield (
            f"the managers would lose their majority during a restart, without {', '.join(absent)}"
            "; bring that back first, or demote it with `shoal node demote`"
        )
