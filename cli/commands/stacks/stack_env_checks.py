"""What `stack deploy` and `stack plan` say about the variables that a stack has stored."""

import time
from collections.abc import Iterable, Iterator

import click

from cli.deploy.shown_notes import ShownNotes
from cli.output import format as fmt
from common.compose.project import Project
from common.compose.variable_usage import (
    referenced_variables,
)
from common.model.stack_inputs import PROJECT

_LISTED_NAMES_MAX = 10


def report_stored_values(project: Project, notes: ShownNotes, *, quiet: bool) -> None:
    """Say which values are not this checkout's."""
    store = project.env_store
    used = referenced_variables(project) - project.shell.keys()
    stored = {
        line.name
        for key, lines in store.chosen.items()
        for line in lines
        if not line.place and line.text is not None and (key != PROJECT or line.name in used)
    }
    stored -= store.overruled.keys()
    if stored and not quiet:
        see = f"see: shoal stack env ls {project.name}"
        if notes.is_due(f"stored: {sorted(stored)}"):
            _say(f"Note: using the stored values of {_listed(stored)}; {see}")
    # Whoever edits an env file may expect its value to count, and so is warned again.
    if store.overruled and notes.is_due(f"ignored: {[*store.overruled, *_file_versions(project)]}"):
        name = next(iter(store.overruled)) if len(store.overruled) == 1 else "NAME"
        _say(
            f"Warning: the env files here are ignored for {_listed(store.overruled)}, which "
            "`shoal stack env` has changed; to deploy a file's value, add: "
            f"--reset-env {name}"
        )


def _file_versions(project: Project) -> Iterator[tuple[str, int]]:
    """Yield each env file with the time of its last edit. A digest would confirm guessed values."""
    for sources in project.env_store.sources.values():
        for source in sources:
            try:
                yield source, (project.root / source).stat().st_mtime_ns
            except OSError:
                yield source, time.time_ns()


def _listed(names: Iterable[str]) -> str:
    every = sorted(names)
    more = len(every) - _LISTED_NAMES_MAX
    return ", ".join(every[:_LISTED_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")


def _say(text: str) -> None:
    click.echo(fmt.replace_control_chars(text), err=True)
