"""Shows a manager's plan for a change, for --dry-run."""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import click

from cli.output import format as fmt

if TYPE_CHECKING:
    from cli.client.api_types import DryRunPlan, DryRunStep

F = TypeVar("F", bound=Callable[..., Any])
LISTED_STEPS_MAX = 50
_HEADINGS = ("ACTION", "TASK", "FROM", "TO", "REASON")
_SUMMARY = {
    "create": "{} to create",
    "replace": "{} to replace in place",
    "move": "{} to move",
    "stop": "{} to stop",
    "wait": "{} to wait",
}


def dry_run_option(command: F) -> F:
    """Add --dry-run and --dry-run-json. The command gets "table", "json" or None as `dry_run`."""
    text = "Change nothing; show which tasks would be created, stopped or moved, and where."
    for flag, output, words in (
        ("--dry-run-json", "json", "Like --dry-run, but print JSON."),
        ("--dry-run", "table", text),
    ):
        command = click.option(flag, "dry_run", flag_value=output, default=None, help=words)(
            command
        )
    return command


def show_plan(plan: DryRunPlan, output: str) -> None:
    """Print the first steps of a plan, and the number of steps of each kind.

    If `output` is "json", print the whole plan as JSON.
    """
    if output == "json":
        click.echo(json.dumps(plan))
        return
    fmt.show_warnings(plan)
    steps = plan["Steps"]
    rows = [_row(step) for step in steps[:LISTED_STEPS_MAX]]
    if rows:
        fmt.show_list(_HEADINGS, rows, (), quiet=False, output="table", below=("REASON",))
    if len(steps) > len(rows):
        click.echo(f"… and {len(steps) - len(rows)} more; --dry-run-json has all")
    counts = plan["Counts"]
    parts = [text.format(counts[name]) for name, text in _SUMMARY.items() if counts.get(name)]
    click.echo(f"Plan, nothing is changed: {'; '.join(parts) or 'no task would change'}")


def with_unbuilt_images(
    plan: DryRunPlan, parts: Iterable[Mapping[str, Any]], unbuilt: Container[str]
) -> DryRunPlan:
    """Return `plan` with a reason for the steps that happen only if a build gives another image."""
    services = (part for part in parts if part["Kind"] == "service" and part["Name"] in unbuilt)
    only_image = {part["Name"] for part in services if len(part.get("Changed") or ()) == 1}
    steps = []
    for step in plan["Steps"]:
        is_open = step["Service"] in only_image and step["Action"] in ("replace", "move")
        steps.append(step.copy())
        if is_open and not step.get("Reason"):
            steps[-1]["Reason"] = "if its image changes"
    return {**plan, "Steps": steps}


def show_plan_warnings(plan: DryRunPlan) -> set[str]:
    """Warn of the tasks that will wait, or start without their files.

    Return the services that will wait.
    """
    fmt.show_warnings(plan)
    steps = [step for step in plan["Steps"] if step.get("Reason")]
    lines = list(dict.fromkeys(f"{step['Service']}: {_outlook(step)}" for step in steps))
    for line in lines[:LISTED_STEPS_MAX]:
        click.echo(f"Warning: {fmt.replace_control_chars(line)}", err=True)
    if len(lines) > LISTED_STEPS_MAX:
        click.echo(f"Warning: {len(lines) - LISTED_STEPS_MAX} more; see: shoal why", err=True)
    return {step["Service"] for step in steps if step["Action"] == "wait"}


def _outlook(step: DryRunStep) -> str:
    if step["Action"] == "wait":
        return f"a task will not run: {step['Reason']}"
    return f"its task on {step['ToNode']} {step['Reason']}"


def _row(step: DryRunStep) -> tuple[str, ...]:
    slot = step["Slot"]
    name = f"{step['Service']}.{slot}" if slot else step["Service"]
    reason = step.get("Reason", "")
    return step["Action"], name, step["FromNode"] or "-", step["ToNode"] or "-", reason
