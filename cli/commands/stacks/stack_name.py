"""Lets commands that only read take the stack's name from the project, as `stack deploy` does."""

from collections.abc import Callable

import click

from cli.flags.option_groups import F


def project_stack() -> str:
    """Return the name of the project in the working directory. Raises UsageError."""
    from cli.deploy.checkout import read_project_name  # imported here, because YAML is slow

    return read_project_name()


def optional_stack_argument(parameter: str) -> Callable[[F], F]:
    """Return a decorator for the argument STACK, whose default is the project's name."""
    return click.argument(parameter, metavar="[STACK]", required=False, callback=_or_project)


def _or_project(ctx: click.Context, _: click.Parameter, name: str | None) -> str | None:
    return project_stack() if name is None and not ctx.resilient_parsing else name
