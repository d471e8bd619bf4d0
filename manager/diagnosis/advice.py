"""Defines what a diagnosis says about a cause, and builds the texts that all causes need."""

import datetime as dt
from collections.abc import Iterable, Sequence

import msgspec

from common.model.node import Node
from common.model.remedy import OR, Words, command, join_remedies
from common.model.service import Service
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.diagnosis import machine_advice
from manager.queries.nodes import hostname_or_id
from manager.specs import defaults, extensions
from manager.specs.local_volumes import has_local_data

REASONS_MAX = 5  # maximum number of reasons shown for one problem
NAMES_MAX = 3  # maximum number of names in a list; the others are counted


class Advice(msgspec.Struct, frozen=True):
    """The reasons and the remedy of a problem, while they are put together from several causes.

    Each way is enough by itself, and the best comes first. A way ends with its commands, which are
    separated by "; ". With `passes`, nothing is wrong, and the wait ends without the user.
    """

    reasons: tuple[str, ...] = ()
    ways: tuple[Words, ...] = ()
    passes: bool = False

    @property
    def remedy(self) -> Words:
        return join_remedies(OR, self.ways)

    def to_problem(
        self, service: Service, text: str, since: dt.datetime | None = None, severity: str = "error"
    ) -> Problem:
        reasons, severity = self.reasons[:REASONS_MAX], "warning" if self.passes else severity
        return Problem.for_service(service, text, self.remedy, reasons, severity, since=since)


def combine_advice(steps: Sequence[Advice]) -> Advice:
    """Return the advice for several obstacles, each of which has to be mended."""
    if len(steps) == 1:
        return steps[0]
    return Advice(
        tuple(reason for step in steps for reason in step.reasons),
        (join_remedies("; then ", (step.ways[0] for step in steps)),),
        all(step.passes for step in steps),
    )


def service_update_command(service: Service, *flags: object) -> Words:
    """Return the command that changes `service` with `flags`."""
    return command("service", "update", *flags, service.spec.name)


def start_node_remedy(node: Node) -> Words:
    """Return the way to get a node back that is down."""
    name = hostname_or_id(node)
    if node.status.reason is Reason.NODE_LEFT:
        return f"let {name} join again"
    if node.status.reached_by:
        return (
            f"{name} runs, and other nodes reach it: repair the network between it and the "
            "leader; see there: " + machine_advice.show_log(name)
        )
    return machine_advice.start_or_examine(name)


def scale_down_remedies(service: Service, missing: int) -> tuple[Words, ...]:
    """Return the way to do without `missing` tasks, unless they have files or none would remain."""
    spec = service.spec
    if spec.mode.replicated is None or has_local_data(spec.task_template):
        return ()
    left = defaults.replicas(spec) - missing
    if left < 1 or extensions.parse_stored(spec).autoscale is not None:
        return ()
    return ("run fewer tasks: " + service_update_command(service, "--replicas", left),)


def format_names(names: Iterable[str], most: int = NAMES_MAX) -> str:
    """Return a text such as "a, b, c and 4 more"."""
    unique = list(dict.fromkeys(names))
    more = f" and {len(unique) - most} more" if len(unique) > most else ""
    return ", ".join(unique[:most]) + more


def format_count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
