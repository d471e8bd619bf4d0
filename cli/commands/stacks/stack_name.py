"""Chooses the stack for a command that only reads, and was given none."""

from collections.abc import Callable

import click

from cli.client.client import Client
from cli.flags.option_groups import F


def default_stack(client: Client) -> str:
    """Return the name of the project here, or else that of the only stack. Raises UsageError."""
    from cli.deploy.checkout import read_project_name  # imported here, because YAML is slow

    if name := read_project_name():
        return name
    names = sorted(stack["Name"] for stack in client.get("/shoal/stacks"))
    if len(names) != 1:
        raise click.UsageError(
            "name the STACK, as no project names it here\n"
            f"The cluster's stacks: {', '.join(names) or 'none'}"
        )
    click.echo(f"Using the only stack, {names[0]}.", err=True)
    return str(names[0])


def optional_stack_argument(parameter: str) -> Callable[[F], F]:
    """Return a decorator for the argument STACK, which `default_stack` fills in."""
    return click.argument(parameter, metavar="[STACK]", required=False, callback=_or_default)


def _or_default(ctx: click.Context, _: click.Parameter, name: str | None) -> str | None:
    return default_stack(ctx.obj) if name is None and not ctx.resilient_parsing else name
