"""Checks that each example in the help uses commands and options that exist."""

import shlex

import click
import pytest

from cli.commands.help_examples import EXAMPLES
from cli.main import shoal


@pytest.mark.parametrize("path", EXAMPLES)
def test_example_in_the_help_uses_existing_commands_and_options(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    command: click.Command | None = shoal
    ctx = click.Context(shoal, **shoal.context_settings)
    program, *words = shlex.split(EXAMPLES[path])
    assert program == "shoal"
    monkeypatch.setattr(click.File, "convert", lambda self, value, param, ctx: value)
    while isinstance(command, click.Group):
        command, ctx = command.get_command(ctx, words[0]), click.Context(command, parent=ctx)
        assert command is not None, words
        words = words[1:]
    assert command is not None
    assert command.make_context(path, words, parent=ctx).params
    assert command.epilog is not None
    assert EXAMPLES[path] in command.epilog
