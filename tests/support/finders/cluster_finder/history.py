"""What a play has shown: processes, files, exit codes, and what `inspect` prints.

Times are seconds on the cluster's clock. Nothing here is an opinion of the product.
"""

import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.support.finders.cluster_finder.requests import Request
from tests.support.scenarios.outcome import Outcome
from tests.support.scenarios.text_format import Scenario

NEVER = math.inf


@dataclasses.dataclass(eq=False, kw_only=True)
class Run:
    """One process of a task."""

    service: str
    slot: str
    machine: str
    release: str  # the tag of its image
    is_sound: bool  # whether its program stays up, passes its check and answers well
    boot_s: float
    stop_s: float
    started_s: float
    up_s: float = NEVER  # when it first passed its health check
    signal_s: float = NEVER  # when it was told to stop
    ended_s: float = NEVER
    served: list[list[float]] = dataclasses.field(default_factory=list)  # [from, until]

    def __str__(self) -> str:
        return f"{self.slot} ({self.release}) on {self.machine}"

    def runs_at(self, at_s: float) -> bool:
        return self.started_s <= at_s < self.ended_s

    def runs_within(self, from_s: float, until_s: float) -> bool:
        return self.started_s <= until_s and from_s < self.ended_s

    def serves_within(self, from_s: float, until_s: float) -> bool:
        return any(begin_s <= until_s and from_s < end_s for begin_s, end_s in self.served)

    def serves_at(self, at_s: float) -> bool:
        return self.serves_within(at_s, at_s)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Spec:
    """A service, as `service inspect` shows it."""

    service: str
    release: str
    replicas: int | None  # None for a global service
    is_job: bool
    order: str
    parallelism: int
    rollback_parallelism: int
    failure_action: str
    delay_s: float
    constraints: tuple[str, ...]
    is_one_per_node: bool
    fills_node: bool  # two of its reservations do not fit on a machine
    fits_nowhere: bool  # it reserves more than a machine has, or wants a label that none has
    volumes: tuple[str, ...]  # the named ones
    has_shared_files: bool
    has_route: bool
    has_loss_grace: bool
    is_sidecar: bool
    is_numbered: bool  # its hostname contains the slot
    status: str
    message: str
    since_s: float = dataclasses.field(compare=False)
    # The nodes that were down, with a task of it that was given up, just before `since_s`
    lost_on: frozenset[str] = dataclasses.field(compare=False)

    @property
    def has_volume(self) -> bool:
        return bool(self.volumes)

    @property
    def may_lack_room(self) -> bool:
        """Whether a new task has to start first, but cannot do so beside an old one."""
        return self.order == "start-first" and self.is_one_per_node


@dataclasses.dataclass(frozen=True, kw_only=True)
class Command:
    line: str
    request: Request
    # Others may edit the checkout while a deployment waits for its turn, or for a hung manager.
    later_requests: tuple[Request, ...]
    is_restricted: bool
    asks_too_much: bool  # more memory than a machine has, or a label that none has
    began_s: float
    ended_s: float
    exit_code: int
    output: str

    def __str__(self) -> str:
        return f"`{self.line}`"

    def releases_of(self, service: str) -> set[str]:
        """Return those that it may have asked for."""
        requests = (self.request, *self.later_requests)
        return {request.releases[service] for request in requests if service in request.releases}

    @property
    def has_waited(self) -> bool:
        """Whether it has ended with exit code 0, after it has waited for its change."""
        return self.exit_code == 0 and "--detach" not in self.request.options


class Fault(NamedTuple):
    verb: str  # one of a scenario's faults, or `crash`
    target: str  # a machine, or what has crashed
    began_s: float
    ended_s: float

    def touches(self, from_s: float, until_s: float) -> bool:
        return self.began_s <= until_s and from_s <= self.ended_s


class Node(NamedTuple):
    is_manager: bool
    is_active: bool  # neither drained nor paused
    is_ready: bool
    labels: dict[str, str]


class Write(NamedTuple):
    run: Run
    path: str
    text: str
    at_s: float


class Overlap(NamedTuple):
    """Two processes of one slot have the same directory."""

    old: Run
    new: Run
    at_s: float


@dataclasses.dataclass(frozen=True, kw_only=True)
class StepEnd:
    began_s: float
    at_s: float
    outcome: Outcome
    is_deploying: bool  # as `stack history` shows
    nodes: dict[str, Node]
    needs: dict[str, set[str]]  # by service: those on which it depends, also through others
    volumes: dict[str, set[str]]  # by machine: those on its disk
    texts_on_disk: set[str]  # those of the writes that some machine still has
    own_files: dict[str, bool]  # by service: whether its containers have what they wrote before


class Assignment(NamedTuple):
    """A task gets its node, as `service ps` shows."""

    service: str
    machine: str
    at_s: float


class Census(NamedTuple):
    at_s: float
    counts: dict[str, int]


@dataclasses.dataclass
class History:
    scenario: Scenario
    runs: list[Run] = dataclasses.field(default_factory=list)
    specs: list[Spec] = dataclasses.field(default_factory=list)  # each change
    removals: list[tuple[str, float]] = dataclasses.field(default_factory=list)  # of services
    assignments: dict[str, Assignment] = dataclasses.field(default_factory=dict)  # by task
    commands: list[Command] = dataclasses.field(default_factory=list)
    faults: list[Fault] = dataclasses.field(default_factory=list)
    writes: list[Write] = dataclasses.field(default_factory=list)
    overlaps: list[Overlap] = dataclasses.field(default_factory=list)
    ends: list[StepEnd] = dataclasses.field(default_factory=list)  # the last follows the scenario
    censuses: list[Census] = dataclasses.field(default_factory=list)
    why: str = ""  # the output of `shoal why` at the end
    missed_wake_ups: dict[str, float] = dataclasses.field(default_factory=dict)
    escapes: list[str] = dataclasses.field(default_factory=list)  # of sidecars

    def runs_of(self, service: str) -> list[Run]:
        return [run for run in self.runs if run.service == service]

    def serving(self, service: str, at_s: float) -> list[Run]:
        return [run for run in self.runs_of(service) if run.serves_at(at_s)]

    def specs_of(self, service: str) -> list[Spec]:
        return [spec for spec in self.specs if spec.service == service]

    def spec(self, service: str, at_s: float) -> Spec | None:
        """Return None if the service does not exist at that time."""
        specs = [spec for spec in self.specs_of(service) if spec.since_s <= at_s]
        removals = (when_s for name, when_s in self.removals if name == service)
        if not specs or any(specs[-1].since_s <= when_s <= at_s for when_s in removals):
            return None
        return specs[-1]

    def first_asked_s(self, spec: Spec) -> float:
        """Return when the service has first got the release of `spec`."""
        return next(
            one.since_s for one in self.specs_of(spec.service) if one.release == spec.release
        )

    def servers(self, at_s: float) -> Iterator[Spec]:
        """Yield the services that are meant to keep running."""
        for service in dict.fromkeys(spec.service for spec in self.specs):
            if (spec := self.spec(service, at_s)) and not spec.is_job:
                yield spec

    def commands_for(self, service: str, from_s: float, until_s: float) -> list[Command]:
        """Return those that name the service, and ran at some moment of that time."""
        commands = self.commands_within(from_s, until_s)
        return [command for command in commands if command.request.names(service)]

    def commands_within(self, from_s: float, until_s: float) -> list[Command]:
        return [one for one in self.commands if one.began_s <= until_s and from_s <= one.ended_s]

    def faults_within(self, from_s: float, until_s: float) -> list[Fault]:
        return [fault for fault in self.faults if fault.touches(from_s, until_s)]

    def step_at(self, at_s: float) -> int:
        later = (index for index, end in enumerate(self.ends) if at_s <= end.at_s)
        return next(later, len(self.ends) - 1)

    def end_before(self, at_s: float) -> StepEnd:
        return self.ends[max(self.step_at(at_s) - 1, 0)]


def listed(items: Sequence[object]) -> str:
    return ", ".join(map(str, items)) or "nothing"
