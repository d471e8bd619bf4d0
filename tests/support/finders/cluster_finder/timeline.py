"""Tells a history line by line, for the person who looks into a finding."""

import textwrap
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import NEVER, History


def timeline(history: History) -> list[str]:
    events = sorted(_events(history), key=lambda event: event[0])
    return [f"{at_s:7.1f}  {text}" for at_s, text in events if at_s != NEVER]


def _events(history: History) -> Iterator[tuple[float, str]]:
    for command in history.commands:
        output = textwrap.indent(command.output.rstrip(), " " * 13)
        yield command.began_s, f"$ shoal {command.line}"
        yield command.ended_s, f"{command} exits with {command.exit_code}\n{output}".rstrip()
    for fault in history.faults:
        yield fault.began_s, f"{fault.verb} {fault.target}"
        if fault.verb != "crash":
            yield fault.ended_s, f"{fault.target} is back"
    for spec in history.specs:
        replicas = "" if spec.replicas is None else f"{spec.replicas} x "
        status = f"; {spec.status}: {spec.message}" if spec.status else ""
        yield spec.since_s, f"  {spec.service} wants {replicas}{spec.release}{status}"
    for run in history.runs:
        yield run.started_s, f"    {run} starts"
        yield run.ended_s, f"    {run} {'ends' if run.signal_s == NEVER else 'is stopped'}"
        for from_s, until_s in run.served:
            yield from_s, f"    {run} serves"
            yield until_s, f"    {run} no longer serves"
