"""Keeps account of the acknowledged records of one volume, and judges each start. Does no I/O."""

import functools
import operator
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

# What a copy contains: for each writer, the number of its last record.
Files = Mapping[str, int]


@dataclass(frozen=True)
class Writer:
    """One process. `role` stands for its command, which a renamed service keeps."""

    id: str
    role: str
    service: str
    slot: int
    node: str

    def __str__(self) -> str:
        return f"{self.service}.{self.slot} on {self.node} ({self.id})"


@dataclass(frozen=True)
class Consent:
    """What the user has chosen for a service's volume, or was told about it."""

    labels: frozenset[str] = frozenset()  # the values of shoal.volumes since the last rest
    replicas: bool = False  # a command has warned of its several replicas
    apart: bool = False  # a command has warned of constraints, or of services on different nodes

    @property
    def may_leave(self) -> bool:
        return self.apart or bool(self.labels & {"anywhere", "per-node"})

    def is_per_node(self, slot: int) -> bool:
        return "per-node" in self.labels or ("anywhere" in self.labels and slot > 1)

    def __or__(self, other: "Consent") -> "Consent":
        return Consent(
            self.labels | other.labels, self.replicas or other.replicas, self.apart or other.apart
        )


@dataclass
class History:
    """Files that a task may start with: `base`, and all that `writers` have acknowledged."""

    base: Files = field(default_factory=dict)
    writers: set[str] = field(default_factory=set)
    node: str = ""  # while it is being chosen: the only node that has these files, if that is known

    def owed(self, acknowledged: Files) -> Files:
        return {**self.base, **{id: acknowledged.get(id, 0) for id in self.writers}}


def lacks(files: Files, owed: Files) -> int:
    """Return how many records of `owed` are not in `files`."""
    return sum(max(0, last - files.get(id, 0)) for id, last in owed.items())


class Ledger:
    """The account of the volume `name`. Breaches of the promise collect in `broken`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.broken: list[str] = []
        self.consents: dict[str, Consent] = {}  # by service
        self.writers: dict[str, Writer] = {}
        self.acknowledged: dict[str, int] = {}
        # Usually one. There are several while it is open which files the cluster goes on with.
        self._histories = [History()]
        self._choosing: list[History] | None = None
        self._at_begin: dict[str, Files] = {}
        self._newer: dict[str, list[Writer]] = {}  # started on its node since its last record
        self._given_up: set[str] = set()  # writers whose records the user no longer expects
        self._unseen: set[str] = set()  # those of them whose node was down at that choice
        self.told_split: set[str] = set()  # services, since the user's last choice of files
        self._is_lost = False  # a disk is gone with the files, and the user has not chosen others

    @property
    def consent(self) -> Consent:
        """The consents of all services together."""
        return functools.reduce(operator.or_, self.consents.values(), Consent())

    # What writers report

    def begun(self, writer: Writer) -> None:
        """Note that `writer` is about to read its files. Later records may be missing there."""
        self._at_begin[writer.id] = dict(self.acknowledged)

    def started(self, writer: Writer, files: Files) -> None:
        for other in self.writers.values():
            if other.node == writer.node:
                self._newer.setdefault(other.id, []).append(writer)
        # A split volume stays so until the user chooses, also under a new label.
        slot = writer.service, writer.slot
        last = [id for id, one in self.writers.items() if (one.service, one.slot) == slot][-1:]
        stays = writer.service in self.told_split and any(id in files for id in last)
        self.writers[writer.id] = writer
        own = self.consents.get(writer.service, Consent())
        if own.is_per_node(writer.slot):
            self._given_up.add(writer.id)
        before = self._at_begin.pop(writer.id)
        chosen = (one for one in self._choosing or () if one.node in ("", writer.node))
        histories = [*self._histories, *chosen]
        kept = [one for one in histories if not lacks(files, one.owed(before))]
        is_extra = (own.replicas or stays) and writer.slot > 1
        if is_extra or own.apart or own.is_per_node(writer.slot):
            # An empty volume is no sign that it has the files of the others.
            kept = [one for one in kept if any(one.owed(before).values())]
        for history in kept:
            history.writers.add(writer.id)
        if kept:
            if not (self.consent.may_leave or is_extra or self._choosing is not None):
                self._histories = kept
        elif own.may_leave:
            self._histories.append(History(files, {writer.id}))
        elif not is_extra:
            count = min(lacks(files, one.owed(before)) for one in histories)
            self.broken.append(
                f"{writer} has started without {count} acknowledged records of {self.name}; "
                "no command said so, and the user did not choose it"
            )

    def saved(self, id: str, files: Files) -> None:
        """Note that the backup job `id` has found `files`."""
        before = self._at_begin.pop(id)
        histories = [*self._histories, *(self._choosing or ())]
        if all(lacks(files, one.owed(before)) for one in histories) and not self.consent.may_leave:
            self.broken.append(f"a backup saves {self.name} without its acknowledged records")

    def wrote(self, id: str, number: int) -> None:
        self.acknowledged[id] = number
        writer = self.writers[id]
        self.broken += [
            f"{new} has started beside {writer}, which still writes to {self.name}"
            for new in self._newer.pop(id, ())
            if not self._may_share(writer, new)
        ]

    def _may_share(self, one: Writer, other: Writer) -> bool:
        both = self.consents.get(one.service, Consent()) | self.consents.get(
            other.service, Consent()
        )
        if one.service != other.service:
            return one.role != other.role or "shared" in both.labels
        return one.slot != other.slot  # a stack's replicas have one directory, as in Compose

    # What the user does

    def choosing(self, histories: list[History]) -> None:
        """Note that a command begins which chooses one of `histories`."""
        self._choosing = histories

    def chosen(self, *, worked: bool | None, ended: Collection[str] = ()) -> None:
        """Note the end of that command. None: it has failed, but may still take effect.

        The writers in `ended` may have run with the files from before, which contain older ones.
        """
        if self._choosing and worked is not False:
            for history in self._choosing:
                history.writers -= set(ended)
            self._histories = self._choosing + ([] if worked else self._histories)
            self._is_lost &= not worked
            if worked:
                self.told_split.clear()
        self._choosing = None

    def give_up(self, down: Collection[str] = ()) -> None:
        """Note that the user has decided about all records so far, so `why` may be silent.

        For records on the nodes in `down`, that holds only until their node is back.
        """
        there = {id for id, writer in self.writers.items() if writer.node in down}
        self._unseen = there - self._given_up
        self._given_up |= self.writers.keys()

    def spread(self) -> None:
        """Note that the user wants each node to have its own files, so that any of them will do."""
        self._histories, self._is_lost = [History()], False
        self.give_up()

    def keep_apart(self, service: str) -> None:
        """Note that the user lets `service` have its own files on each node, also the old ones."""
        self._given_up |= {id for id, one in self.writers.items() if one.service == service}

    def deleted(self, copies: Iterable[Files]) -> None:
        """Note that the user has deleted files on purpose, and that `copies` are left."""
        copies = list(copies)
        acknowledged = self.acknowledged
        if any(all(lacks(c, one.owed(acknowledged)) for c in copies) for one in self._histories):
            self._histories.append(History())
        self._give_up_all_but(copies)

    def lost(self, copies: Iterable[Files]) -> None:
        """Note that a disk has failed, and that `copies` are left."""
        copies = list(copies)
        if self.is_gone(copies, self.acknowledged):
            self._is_lost = True
        elif not self._is_lost:
            self._give_up_all_but(copies)

    def _give_up_all_but(self, copies: list[Files]) -> None:
        self._given_up |= {
            id
            for id, last in self.acknowledged.items()
            if all(files.get(id, 0) < last for files in copies)
        }

    # Questions. `acknowledged` must be older than the files, because writers go on.

    def is_gone(self, copies: Iterable[Files], acknowledged: Files) -> bool:
        """Whether no copy has the files that the next task needs."""
        return not self._is_lost and all(
            lacks(files, one.owed(acknowledged))
            for files in ({}, *copies)
            for one in self._histories
        )

    def missed(self, files: Files, acknowledged: Files, down: Collection[str] = ()) -> int:
        """Return how many records the user still expects, and `files` lack."""
        given_up = self._given_up - {id for id in self._unseen if self.writers[id].node not in down}
        return lacks(files, {id: n for id, n in acknowledged.items() if id not in given_up})
