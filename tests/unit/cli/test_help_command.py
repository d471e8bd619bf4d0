"""Tests that `shoal help` only shows help."""

import subprocess
import sys

import pytest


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
