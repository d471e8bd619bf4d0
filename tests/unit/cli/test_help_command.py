"""Tests that `shoal help` only shows help, and that long help has groups."""

import re
import subprocess
import sys

import pytest
from click.testing import CliRunner

from cli.main import shoal


@pytest.mark.parametrize(("command", "rest"), [("run", "nginx"), ("service create", "-d web sh")])
def test_help_ignores_the_arguments_of_a_command(tmp_path, command, rest):
    words = ["help", *command.split(), *rest.split()]
    done = subprocess.run(
        [sys.executable, "-c", "from cli.main import main; main()", *words],
        env={"SHOAL_HOST": f"unix://{tmp_path}/none", "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert f" {command} [OPTIONS]" in done.stdout


@pytest.mark.parametrize("command", ["deploy", "plan"])
def test_the_help_of_a_deployment_begins_with_few_options(command):
    text = CliRunner().invoke(shoal, ["stack", command, "--help"]).output
    first, *others = re.split(r"^\S.*:\n", text.partition("Options:\n")[2], flags=re.M)
    assert "--file" in first
    assert len(re.findall(r"^  -", first, re.M)) <= 8
    assert len(others) >= 4
