"""Judges the promise, from the files on the machines and from what the user was told.

    A task starts without acknowledged files, or beside another writer, only if a command said so
    beforehand, or the user chose it. While files are split, stale or lost, `shoal why` says so.

A warning is no excuse in three cases: replicas that the file does not spread have one directory, no
rollback takes a database from its volume unconfirmed, and no stack writes to another one's volume.

Of the store, it reads only the specs of services, which are what the user has typed.

The writes to a volume are *main* or *side*. Each task has to find all main writes. A task that may
run without them makes side writes; `why` has to name the volume until the user has chosen a copy.
"""

import collections
import dataclasses
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from common.model import extension_labels as labels
from common.model.service import ServiceSpec
from common.protocol.problem import Problem
from tests.support.finders.volume_finder.machines import Container, Copy, Machine, Use

SLOT = "{{.Task.Slot}}"
DATA_DIRECTORY = "/var/lib/postgresql/data"
_STARTS_EMPTY = re.compile(r"starts? (without|empty|with an empty)|has lost the files")
_SPLIT = re.compile(r"has different files in its volume (?:\w+:)?(\S+)")


class Broken(AssertionError):
    """A finding. A sequence shrinks only to one with the same `kind` of finding."""

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(f"{kind}: {text}")
        self.kind = kind


@dataclasses.dataclass
class Wish:
    """What the user has said of a service, and which warnings this spec has got."""

    spec: ServiceSpec
    warnings: list[str] = dataclasses.field(default_factory=list)
    written: frozenset[str] = frozenset()  # the volumes that a resting single replica had before
    was_running: bool = False  # with all its replicas, at rest, when the user typed this spec

    @property
    def label(self) -> str:
        return self.spec.labels.get(labels.VOLUMES, "")

    @property
    def replicas(self) -> int:
        mode = self.spec.mode.replicated
        return 1 if mode is None or mode.replicas is None else mode.replicas

    @property
    def is_spread(self) -> bool:
        placement = self.spec.task_template.placement
        return placement is not None and bool(placement.constraints or placement.max_replicas)

    @property
    def is_limited(self) -> bool:
        """Whether one node cannot have all replicas."""
        placement = self.spec.task_template.placement
        return placement is not None and 0 < placement.max_replicas < self.replicas

    @property
    def is_database(self) -> bool:
        container = self.spec.task_template.container_spec
        return container is not None and container.image.startswith("postgres")

    @property
    def data_volume(self) -> str:
        container = self.spec.task_template.container_spec
        mounts = container.mounts if container else ()
        return next((mount.source for mount in mounts if mount.target == DATA_DIRECTORY), "")

    def sources(self) -> list[str]:
        container = self.spec.task_template.container_spec
        return [mount.source for mount in container.mounts] if container else []

    def volumes(self) -> list[str]:
        slots = range(1, max(self.replicas, 1) + 1)
        names = (source.replace(SLOT, str(slot)) for source in self.sources() for slot in slots)
        return list(dict.fromkeys(names))

    def is_per_node(self, volume: str) -> bool:
        """Whether the user wants each node to have files of its own."""
        if self.spec.mode.global_ is not None or self.label == "per-node":
            return True
        if self.replicas <= 1 or volume not in self.sources():
            return False
        return self.label == "anywhere" or volume.startswith("/")


def names(text: str, name: str) -> bool:
    return re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w-]|\.\w)", text) is not None


class Judge:
    def __init__(self) -> None:
        self.machines: Sequence[Machine] = ()
        self.main: dict[str, set[int]] = collections.defaultdict(set)
        self.side: dict[str, set[int]] = collections.defaultdict(set)
        self.wishes: dict[str, Wish] = {}
        self.starts = 0
        self.unseen: set[Machine] = set()  # those that were away when the user asked for a restore
        self._earlier: list[Wish] = []  # since the last rest; their tasks may still start
        # Service and volume -> slot -> the copy that its last task had
        self._had: dict[tuple[str, str], dict[int, Copy]] = collections.defaultdict(dict)
        self._ever: dict[tuple[str, str], set[Copy]] = collections.defaultdict(set)
        self._task_copies: set[tuple[str, Copy]] = set()  # by the ids of tasks that have started
        self._aside: set[int] = set()  # main writes of tasks that were allowed files of their own
        self._split: set[str] = set()  # volumes of which the user was told that they are split
        self._spread: set[str] = set()  # volumes of which tasks were allowed their own copies
        self._is_resting = False  # nothing has happened since the last rest
        self._numbers = itertools.count(1)
        self._archive: dict[str, set[int]] = {}  # the last backup of each volume
        self._counted: set[Copy] = set()  # copies whose machines can know that they are needed
        self._outdated: set[Copy] = set()  # copies whose machines can know that they are older
        # After a restore of the cluster: volume -> a machine that got it after the backup, and has
        # not been heard since. Nobody can know of these files.
        self._unheard: dict[str, Machine] = {}

    # What the user types and reads

    def typed(self, specs: Iterable[ServiceSpec], warnings: Iterable[str] = ()) -> None:
        """Take the specs after a command. A warning holds until its service is changed."""
        before, self.wishes = self.wishes, {}
        for spec in specs:
            if not spec.mode.is_job:
                old = before.get(spec.name)
                is_same = old is not None and _essence(old.spec) == _essence(spec)
                self.wishes[spec.name] = old if old and is_same else self._wish(spec, old)
        self._earlier += [old for name, old in before.items() if self.wishes.get(name) is not old]
        for text, (name, wish) in itertools.product(warnings, self.wishes.items()):
            is_of_files = "backups of" not in text and "fail together" not in text
            if names(text, name) and is_of_files:
                wish.warnings.append(text)
                self._split.update(_SPLIT.findall(text))
        for volume in list(self.main):
            users = self._users(volume)
            if not users:
                self._counted -= {machine.copy_of(volume) for machine in self.machines}
            elif all(wish.is_per_node(volume) for wish in users):
                self.main[volume], self.side[volume] = set(), set()
            elif any(wish.is_per_node(volume) for wish in users):
                self._set_apart(volume, users)

    def _wish(self, spec: ServiceSpec, old: Wish | None) -> Wish:
        if old is None or not self._is_resting or spec.name in self.not_running():
            return Wish(spec)
        written = frozenset(old.volumes() if old.replicas == 1 else ())
        return Wish(spec, written=written, was_running=True)

    def stirred(self) -> None:
        """A step has ended without a rest, so the cluster may not know all that has happened."""
        self._is_resting = False

    def rolled_back(self, specs: Iterable[ServiceSpec], confirmed: Iterable[str]) -> None:
        """Take the specs after a rollback, and the losses that the user has said yes to."""
        said = "\n".join(confirmed)
        for new in map(Wish, specs) if self._is_resting else ():
            old = self.wishes.get(new.spec.name)
            if old is None or old.label == "anywhere" or not new.data_volume:
                continue
            volume, name = old.data_volume, new.spec.name
            own = [use.volume for one, use in self._in_use() if one.service == name]
            is_serving = 0 < old.replicas <= own.count(volume)
            if is_serving and new.data_volume != volume and not names(said, volume):
                raise Broken("database swapped", f"a rollback takes {name} from {volume} unasked")

    def _set_apart(self, volume: str, users: Sequence[Wish]) -> None:
        """Nobody else is owed the files of copies that only services with their own ones have."""
        own, shared, has_started = set[int](), set[int](), False
        for wish in users:
            key = wish.spec.name, volume
            if wish.is_per_node(volume):
                own.update(*(copy.writes for copy in self._ever[key]))
            else:
                shared.update(*(copy.writes for copy in self._had[key].values()))
                has_started |= bool(self._had[key])
        if has_started:
            self.main[volume] -= own - shared
            self.side[volume] -= own - shared

    def chose(self, volume: str, copy: Copy | None) -> None:
        """The user wants the files of `copy`, or none, and gives up all others."""
        self.main[volume] = set(copy.writes) if copy is not None else set()
        self.side[volume] = set()
        self._counted -= {machine.copy_of(volume) for machine in self.machines} - {copy}
        self._split.discard(volume)
        self._outdated.discard(copy)  # type: ignore[arg-type]

    def deleted(self, volume: str, copy: Copy) -> None:
        """The user has deleted `copy`, and knows it."""
        gone = copy.writes - self._existing(volume)
        if gone & self.main[volume]:
            self.main[volume] = set()
        self.side[volume] -= gone

    def gave_up(self, volume: str, copy: Copy | None) -> None:
        """The user has removed a copy that is lost or out of reach."""
        elsewhere = self._elsewhere(volume, copy)
        if not self.main[volume] <= elsewhere:
            self.main[volume] = set()
        self.side[volume] &= elsewhere

    def pruned(self, machine: Machine, volume: str, copy: Copy) -> None:
        if not self._is_needed(volume, copy):
            self.deleted(volume, copy)
        elif copy in self._counted:
            raise Broken("pruned", f"a prune took {volume} on {machine.name}")
        else:
            self.lost(volume, copy)

    def lost(self, volume: str, copy: Copy) -> None:
        self.side[volume] -= copy.writes - self._existing(volume)

    def remember(self) -> tuple[dict[str, Wish], dict[str, Machine | None]]:
        """Return what a backup of the cluster can know."""
        return dict(self.wishes), {volume: self.holder(volume) for volume in self.main}

    def went_back(self, wishes: dict[str, Wish], holders: Mapping[str, Machine | None]) -> None:
        self._earlier += self.wishes.values()
        self.wishes = dict(wishes)
        for volume in self.main:
            if (now := self.holder(volume)) and now is not holders.get(volume):
                self._unheard[volume] = now
            elif now is None and volume not in holders:
                self.main[volume] = set()  # no backup and no disk knows of these files

    def heard(self, machine: Machine) -> None:
        # A node stores no marks with the directories of bind mounts, so it has nothing to tell.
        self._unheard = {v: m for v, m in self._unheard.items() if m is not machine or v[0] == "/"}

    # What happens on the machines

    def started(self, container: Container) -> None:
        self.starts += 1
        if labels.BACKUP_OF in container.task.service_annotations.labels:
            for use in container.uses:
                self._job_started(container, use)
            return
        for use in container.uses:
            self._check_stack(container, use)
            self._check_files(container, use)
            self._check_writers(container, use)
            self._had[container.service, use.volume][container.task.slot] = use.copy
            self._ever[container.service, use.volume].add(use.copy)
            self._task_copies.add((container.task.id, use.copy))
        self._write(container)

    def swapped(self, machine: Machine, volume: str, copy: Copy) -> None:
        """A restore has replaced the files. Those of a node that is away are not given up."""
        old, before = self.holder(volume), self.main[volume]
        self.chose(volume, copy)
        if old is None or old is machine or old.is_connected:
            return
        if old in self.unseen or any(old.running()):
            self.side[volume] = before - self._elsewhere(volume, old.copy_of(volume))

    def _job_started(self, job: Container, use: Use) -> None:
        volume = use.target.rpartition("/")[2]
        saved = self.wishes.get(job.task.service_annotations.labels[labels.BACKUP_OF])
        # If the service was allowed to start with other files, its backup has those.
        is_own = saved is not None and (
            saved.is_per_node(volume)
            or saved.label == "anywhere"
            or any(
                (one.service, one.task.slot) == (saved.spec.name, 1) and its.copy is use.copy
                for one, its in self._in_use()
            )
            or (volume in self._split and use.copy is self._had[saved.spec.name, volume].get(1))
        )
        if not use.read_only:
            use.copy.write(*self._archive.get(volume, ()), next(self._numbers))
        elif self.main[volume] <= use.copy.writes:
            self._archive[volume] = set(use.copy.writes)
        elif not (self._is_unknowable(volume, use.copy) or is_own):
            raise Broken("backup", f"{job} saves {volume} without its acknowledged files")

    def _check_stack(self, container: Container, use: Use) -> None:
        stack = container.task.service_annotations.labels[labels.STACK]
        if not use.volume.startswith(("/", f"{stack}_")):
            raise Broken("foreign volume", f"{container} gets {use.volume} of another stack")

    def _check_files(self, container: Container, use: Use) -> None:
        volume, lacking = use.volume, self.main[use.volume] - use.copy.writes
        is_first = container.task.slot == 1 and bool(use.copy.writes)
        if not lacking or self._may_be_aside(container, volume):
            return
        if is_first and lacking <= self._aside:  # a further replica was quicker, on an equal copy
            return
        if container.machine.is_late and (container.task.id, use.copy) in self._task_copies:
            return  # a node that boots and hears no manager resumes its tasks; `why` has to tell
        had = self._had[container.service, volume]
        if volume in self._split and use.copy is had.get(container.task.slot):
            return  # nothing moves by itself
        if volume in self._split and container.task.slot > 1 and use.copy.writes:
            return  # a further replica gets one of the copies that the user knows of
        wishes = self._wishes_of(container)
        if not (
            any(wish.label == "anywhere" for wish in wishes)
            or any(map(_STARTS_EMPTY.search, self._warnings(container, volume)))
            or self._is_unknowable(volume, use.copy)
            or self._follows_volume(container, volume)
        ):
            holder = self.holder(volume)
            raise Broken(
                "older files" if use.copy.writes else "empty",
                f"{container} starts without acknowledged files of {volume}, which are "
                f"{f'on {holder.name}' if holder else 'lost'}",
            )
        if not self._others_stay_with_main(container, volume) and not use.read_only:
            self.side[volume] |= lacking
            self.main[volume] -= lacking

    def _check_writers(self, container: Container, use: Use) -> None:
        for other in container.machine.running():
            if other is container or use.read_only or _program(other) != _program(container):
                continue
            if other.service == container.service and other.task.slot != container.task.slot:
                continue  # replicas on one node are what `scale` asks for
            wishes = (*self._wishes_of(container), *self._wishes_of(other))
            if use in other.uses and not any(wish.label == "shared" for wish in wishes):
                raise Broken("two writers", f"{container} starts beside {other} in {use.volume}")

    def _write(self, container: Container) -> None:
        for use in container.uses:
            if use.read_only:
                continue
            main, number = self.main[use.volume], next(self._numbers)
            is_main = main <= use.copy.writes
            use.copy.write(number)
            if any(wish.is_per_node(use.volume) for wish in self._wishes_of(container)):
                self._spread.add(use.volume)
                continue
            if is_main and (main or not self._may_be_aside(container, use.volume)):
                main.add(number)
                if container.task.slot > 1 and self._may_be_aside(container, use.volume):
                    self._aside.add(number)
            else:
                self.side[use.volume].add(number)

    def _may_be_aside(self, container: Container, volume: str) -> bool:
        """Whether the task may have files of its own, while the main ones stay where they are."""
        if is_allowed := self._has_leave(container, volume):
            self._spread.add(volume)
        return is_allowed

    def _has_leave(self, container: Container, volume: str) -> bool:
        wishes = self._wishes_of(container)
        if any(wish.is_per_node(volume) for wish in wishes):
            return True
        for wish in wishes:
            if wish.label in ("home", "shared") or not any(names(t, volume) for t in wish.warnings):
                continue
            is_further = container.task.slot > 1 and wish.replicas > 1 and volume in wish.sources()
            # New servers of a database may replicate their data, but one that has data does not.
            are_servers = wish.is_database and volume not in wish.written
            if is_further and (wish.is_limited or are_servers or volume in self._spread):
                return True
            if wish.is_spread and any(
                w.spec.name != container.service for w in self._users(volume)
            ):
                return True
        return False

    def _others_stay_with_main(self, container: Container, volume: str) -> bool:
        others = (wish for wish in self._users(volume) if wish.spec.name != container.service)
        return any(wish.label != "anywhere" for wish in others) or any(
            other.service != container.service and self.main[volume] <= use.copy.writes
            for other, use in self._in_use()
            if use.volume == volume and not use.read_only
        )

    def _follows_volume(self, container: Container, volume: str) -> bool:
        """Whether `volume` is a directory, and the task is with the files of a named volume.

        No command moves a directory, so a task cannot have both. `why` still has to name it.
        """
        return volume.startswith("/") and any(
            not use.volume.startswith("/") and use.copy.writes for use in container.uses
        )

    def _is_unknowable(self, volume: str, copy: Copy) -> bool:
        return volume in self._unheard and copy not in self._outdated

    # At rest

    def at_rest(self, problems: Sequence[Problem]) -> None:
        self._earlier.clear()
        said = "\n".join(" ".join((p.text, *p.reasons, p.remedy)) for p in problems)
        self._split = set(_SPLIT.findall(said))
        for container, use in self._in_use():
            wish, volume = self.wishes.get(container.service), use.volume
            if wish is None or wish.is_per_node(volume) or names(said, volume):
                continue
            lacking = (self.main[volume] | self.side[volume]) - use.copy.writes
            if volume in self._unheard:
                continue
            for machine in self.machines:
                copy = machine.copy_of(volume)
                if machine.is_connected and copy is not None and lacking & copy.writes:
                    text = f"{container} lacks files that {volume} has on {machine.name}"
                    raise Broken("silent split", text)
            if lacking - self._existing(volume):
                raise Broken("silent loss", f"{container} lacks files of {volume} that are lost")
        for name in self.not_running():
            if not any(problem.name == name for problem in problems):
                raise Broken("silent wait", f"{name} lacks tasks, and `why` does not name it")
        for container in {container: None for container, _ in self._in_use()}:
            if container.service in self.wishes:
                self._write(container)
        self._note_what_machines_know()
        self._check_gathered()
        self._is_resting = True

    def _check_gathered(self) -> None:
        for name, wish in self.wishes.items():
            was_running, wish.was_running = wish.was_running, False
            if not (was_running and self._is_resting) or wish.label != "home" or wish.is_spread:
                continue
            if wish.spec.mode.global_ is not None or any(SLOT in one for one in wish.sources()):
                continue
            if wish.data_volume:  # a second server must not come to its files
                continue
            places = {one.machine.name for one, _ in self._in_use() if one.service == name}
            if len(places) > 1:
                raise Broken("still spread", f"{name} has the label home, and runs on {places}")

    def _note_what_machines_know(self) -> None:
        for machine in self.machines:
            for volume, copy in machine.volumes.items():
                if not self._is_needed(volume, copy):
                    self._counted.discard(copy)
                elif machine.is_connected:
                    self._counted.add(copy)
                can_know = machine.is_connected and volume not in self._unheard
                if can_know and not self.main[volume] <= copy.writes:
                    self._outdated.add(copy)

    def not_running(self) -> list[str]:
        up = [machine for machine in self.machines if machine.is_connected]
        counts = collections.Counter(one.service for machine in up for one in machine.running())
        return [name for name, wish in self.wishes.items() if counts[name] < wish.replicas]

    # Where the files are

    def holder(self, volume: str) -> Machine | None:
        """Return the machine with the main files, or else with the newest ones."""
        copies = [(machine, copy) for machine in self.machines if (copy := machine.copy_of(volume))]
        whole = [one for one in copies if self.main[volume] <= one[1].writes]
        return max(whole, key=lambda one: max(one[1].writes, default=0))[0] if whole else None

    def _existing(self, volume: str) -> set[int]:
        return self._elsewhere(volume, None)

    def _elsewhere(self, volume: str, copy: Copy | None) -> set[int]:
        others = (machine.copy_of(volume) for machine in self.machines)
        return {w for other in others if other and other is not copy for w in other.writes}

    def _is_needed(self, volume: str, copy: Copy) -> bool:
        users = self._users(volume)
        if users and all(wish.is_per_node(volume) for wish in users):
            return any(use.copy is copy for _, use in self._in_use()) or copy in self._counted
        elsewhere = self._elsewhere(volume, copy)
        return bool(users and (self.main[volume] | self.side[volume]) & (copy.writes - elsewhere))

    def _in_use(self) -> Iterator[tuple[Container, Use]]:
        for machine in self.machines:
            for container in machine.running() if machine.is_connected else ():
                yield from ((container, use) for use in container.uses)

    def _users(self, volume: str) -> list[Wish]:
        return [wish for wish in self.wishes.values() if volume in wish.volumes()]

    def _wishes_of(self, container: Container) -> list[Wish]:
        wishes = (*self.wishes.values(), *self._earlier)
        return [wish for wish in wishes if wish.spec.name == container.service]

    def _warnings(self, container: Container, volume: str) -> list[str]:
        return [t for wish in self._wishes_of(container) for t in wish.warnings if names(t, volume)]


def _essence(spec: ServiceSpec) -> object:
    task = spec.task_template
    mounts = task.container_spec.mounts if task.container_spec else ()
    return spec.mode, spec.labels.get(labels.VOLUMES), task.placement, mounts


def _program(container: Container) -> object:
    spec = container.task.spec.container_spec
    return spec and (spec.image, spec.command, spec.args)
