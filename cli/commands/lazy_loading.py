"""Imports the commands of a group when they are used, so that each loads only the code it needs."""

import importlib
from collections import UserDict
from typing import Any

import click

from cli.commands.help_examples import with_examples


def load_command(place: str, path: str) -> click.Command:
    """Return the command `shoal PATH`, which is at MODULE:ATTRIBUTE in cli.commands.

    The attribute may be left out if it has the command's name.
    """
    module, _, attribute = place.partition(":")
    attribute = attribute or path.split()[-1]
    command = getattr(importlib.import_module(f"cli.commands.{module}"), attribute)
    return with_examples(command, path)


class LazyCommands(UserDict[str, Any]):
    """The commands of `group`, for `click.group(commands=…)`.

    `places` are as for `load_command`.
    """

    def __init__(self, group: str, places: dict[str, str]) -> None:
        super().__init__(places)
        self._group = group

    def __getitem__(self, name: str) -> click.Command:
        found, path = self.data[name], f"{self._group} {name}"
        return load_command(found, path) if isinstance(found, str) else with_examples(found, path)
