"""What `stack deploy` and `stack plan` say about the variables that a stack has stored."""

import sys
from collections.abc import Iterable

import click

from cli.client.errors import CliError
from cli.output import format as fmt
from common.compose.container_spec import Spec
from common.compose.project import Project
from common.compose.swarm_ignored_keys import DeployedStack
from common.compose.variable_usage import (
    newly_unset_variables,
    referenced_variables,
    unsafe_variable_uses,
)
from common.model.stack_inputs import PROJECT

_LISTED_NAMES_MAX = 10


def check_untrusted_variables(project: Project) -> None:
    """Raise CliError if the role deploy could act with this user's rights through a variable."""
    if uses := unsafe_variable_uses(project):
        found = fmt.replace_control_chars(_listed(f"{name} {use}" for name, use in uses.items()))
        raise CliError(
            f"the role deploy has stored variables that need your approval: {found}; check them "
            f"with `shoal stack env get {project.name} NAME`, then add --trust-env"
        )


def report_env_differences(
    project: Project, spec: Spec, deployed: DeployedStack, *, quiet: bool, may_ask: bool
) -> None:
    """Say which values are not this checkout's. Raises CliError if the user wants to stop."""
    store, name, used = (
        project.env_store,
        spec["Name"],
        referenced_variables(project) - project.shell.keys(),
    )
    stored = {
        line.name
        for key, lines in store.chosen.items()
        for line in lines
        if not line.place and line.text is not None and (key != PROJECT or line.name in used)
    }
    if (stored := stored - store.overruled.keys()) and not quiet:
        _say(f"Note: using the stored values of {_listed(stored)}; see: shoal stack env ls {name}")
    if store.overruled:
        _say(
            f"Warning: the env files here are ignored for {_listed(store.overruled)}, which "
            "`shoal stack env` has changed; to deploy the files' values, add --overwrite-env"
        )
    if emptied := newly_unset_variables(project, spec, deployed):
        _say(
            f"Warning: the deployed values of {', '.join(emptied)} would be lost, because they are "
            "empty or not set here; to keep them, put them into the env file"
        )
        if may_ask and _has_terminal() and not click.confirm("Deploy without them?", err=True):
            raise CliError("the stack was not changed")


def _has_terminal() -> bool:
    return sys.stdin.isatty() and sys.stderr.isatty()


def _listed(names: Iterable[str]) -> str:
    every = sorted(names)
    more = len(every) - _LISTED_NAMES_MAX
    return ", ".join(every[:_LISTED_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")


def _say(text: str) -> None:
    click.echo(fmt.replace_control_chars(text), err=True)
