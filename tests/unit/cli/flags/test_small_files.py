"""Tests that a file without an end is refused, wherever a command reads a whole file."""

from pathlib import Path

import click
import pytest

from cli.client.errors import CliError
from cli.commands.images import build_context, build_session
from cli.flags import backup_key, flag_types
from tests.support.finders.fuzz import guarded

ENDLESS = "/dev/zero"
READERS = {
    "--security-opt": lambda _: flag_types.parse_security_opt(f"seccomp={ENDLESS}"),
    "--ca-cert": lambda _: flag_types.read_pem(ENDLESS, "--ca-cert"),
    "--key-file": lambda _: backup_key.read_backup_key(ENDLESS),
    "build --secret": lambda _: build_session.read_secrets((f"id=a,src={ENDLESS}",)),
    "build -f": lambda _: build_context._read(Path(ENDLESS)),
    "build -": lambda stdin: build_context.archive_from_stream(stdin, ""),
}


@pytest.mark.parametrize("name", READERS)
def test_an_endless_file_is_refused(name: str) -> None:
    refused = pytest.raises((CliError, click.BadParameter), match="more than 4 MiB")
    with open(ENDLESS, "rb") as stdin, guarded(), refused:
        READERS[name](stdin)
