"""What `stack deploy` and `stack plan` say about the variables that a stack has stored."""

from collections.abc import Iterable

import click

from cli.output import format as fmt
from common.compose.project import Project
from common.compose.variable_usage import (
    referenced_variables,
)
from common.model.stack_inputs import PROJECT

_LISTED_NAMES_MAX = 10


def report_stored_values(project: Project, *, quiet: bool) -> None:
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
        _say(f"Note: using the stored values of {_listed(stored)}; {see}")
    if store.overruled:
        name = next(iter(store.overruled)) if len(store.overruled) == 1 else "NAME"
        _say(
            f"Warning: the env files here are ignored for {_listed(store.overruled)}, which "
            "`shoal stack env` has changed; to deploy a file's value, add: "
            f"--reset-env {name}"
        )


def _listed(names: Iterable[str]) -> str:
    every = sorted(names)
    more = len(every) - _LISTED_NAMES_MAX
    return ", ".join(every[:_LISTED_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")


def _say(text: str) -> None:
    click.echo(fmt.replace_control_chars(text), err=True)
