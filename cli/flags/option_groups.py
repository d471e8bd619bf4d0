"""Combines options that commands share, and shows many options in groups with headings."""

from collections.abc import Callable
from typing import Any, TypeVar

import click

F = TypeVar("F", bound=Callable[..., Any])

_HEADINGS: dict[click.Parameter, str] = {}


def combine_options(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Return a decorator that adds `options` to a command, in this order."""

    def decorate(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def option_group(heading: str, *options: Callable[[F], F]) -> Callable[[F], F]:
    """Return a decorator that adds `options` to a command. The help lists them below `heading`."""

    def decorate(command: F) -> F:
        before = len(_parameters(command))
        command = combine_options(*options)(command)
        for parameter in _parameters(command)[before:]:
            _HEADINGS[parameter] = heading
        return command

    return decorate


class GroupedCommand(click.Command):
    """A command whose help shows the groups of `option_group`, after the other options."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        groups: dict[str, list[tuple[str, str]]] = {"Options": []}
        for parameter in self.get_params(ctx):
            row = parameter.get_help_record(ctx)
            if row and isinstance(parameter, click.Option):
                groups.setdefault(_HEADINGS.get(parameter, "Options"), []).append(row)
        for heading, rows in groups.items():
            with formatter.section(heading):
                formatter.write_dl(rows)


def _parameters(command: Callable[..., Any]) -> list[click.Parameter]:
    """Return the parameters that click's decorators have stored on a function so far."""
    return getattr(command, "__click_params__", [])
