"""Checks that `shoal service create` and `update` have all flags of the docker command."""

import re
import subprocess

import click
import pytest

from cli.commands.services.service_create_update import create, update

WINDOWS = {"--credential-spec", "--isolation"}


@pytest.mark.parametrize("command", [create, update], ids=["create", "update"])
def test_shoal_has_every_service_flag_of_docker(program: str, command: click.Command) -> None:
    help_text = subprocess.run(
        [program, "service", str(command.name), "--help"],
        check=True,
        capture_output=True,
        text=True,
        timeout=30,
    ).stdout
    theirs = set(re.findall(r"^ +(?:-\w, )?(--[a-z-]+)", help_text, re.MULTILINE))
    ours = {text for option in command.params for text in option.opts}
    assert len(theirs) > 50
    assert theirs - ours - {"--help"} == WINDOWS
