"""Checks that the man pages and the reference have all commands and options."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from cli.command_table import COMMANDS
from cli.main import shoal
from package import manual
from tests.support.paths import ROOT


def commands(command: click.Command, path: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each command that the help shows, with its options."""
    options = [one for one in command.params if isinstance(one, click.Option) and not one.hidden]
    yield path, [name for option in options for name in option.opts]
    for name in COMMANDS if command is shoal else getattr(command, "commands", ()):
        child = command.get_command(click.Context(command), name)
        if not child.hidden:
            yield from commands(child, f"{path} {name}")


def test_each_command_is_described_with_all_its_options() -> None:
    found = list(manual.pages())
    man, markdown = manual.man_pages(found), manual.markdown(found)
    assert "\\-\\-state\\-dir" in man["man8/shoald.8"]
    expected = dict(commands(shoal, "shoal"))
    assert "--replicas" in expected["shoal service create"]
    for path, options in expected.items():
        page = man[f"man1/{path.replace(' ', '-')}.1"].replace("\\-", "-")
        section = markdown.split(f"# {path}\n")[1].split("\n##")[0]
        assert [name for name in options if name not in page or name not in section] == [], path


@pytest.mark.extra_programs
@pytest.mark.skipif(shutil.which("groff") is None, reason="Debian's groff-base is missing")
def test_a_man_page_shows_text_as_it_is() -> None:
    lines = [".SH no heading", "'quoted' `code`", "a\\nb \\fB --flag ~/^", "and so on …"]
    page = manual.Page("shoal x", "Do.", "shoal x", [*lines, manual.Verbatim("\n".join(lines))])
    (text,) = manual.man_pages([page]).values()
    command = ["groff", "-man", "-Tutf8", "-ww", "-P-cbou"]
    done = subprocess.run(command, input=text, capture_output=True, encoding="utf-8", check=True)
    assert done.stderr == ""
    assert [line.strip() for line in done.stdout.splitlines() if line.strip() in lines] == lines * 2


def test_the_reference_is_current(tmp_path: Path) -> None:
    """In a new process, because a click command keeps the help option of its first context."""
    fresh = tmp_path / "commands.md"
    subprocess.run(
        [sys.executable, "-m", "package.manual", "markdown", fresh], cwd=ROOT, check=True
    )
    stored = ROOT / "docs/reference/commands.md"
    assert stored.read_text() == fresh.read_text(), "run: make reference"
