"""Writes man pages, or a reference in Markdown, from the help of Shoal's programs.

python -m package.manual man DIRECTORY
python -m package.manual markdown FILE
"""

import argparse
import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from cli.command_table import COMMANDS
from cli.main import shoal
from common.version import VERSION

# Before Python 3.13, argparse repeats the value: `-H HOST, --host HOST`.
_OLD_OPTION = re.compile(r"(-\w) (\S+), (--\S+ \2)")
# These programs do not use click, so their pages show the output of --help as it is.
_OTHERS = {"shoald": "node.main", "shoal-runtime": "worker.runtime.oci.cli"}


class Heading(NamedTuple):
    text: str


class Verbatim(NamedTuple):
    text: str


class Terms(NamedTuple):
    """Options or commands, each with its description."""

    rows: list[tuple[str, str]]


class Page(NamedTuple):
    """The help of one command. A block of the type str is a paragraph."""

    command: str
    summary: str
    usage: str
    blocks: list[str | Heading | Verbatim | Terms]


class _Recorder(click.HelpFormatter):
    """Keeps the parts of a help text, instead of arranging them for a terminal."""

    def __init__(self) -> None:
        super().__init__(width=1000)  # click shortens the summaries of commands to the width
        self.usage = ""
        self.blocks: list[str | Heading | Verbatim | Terms] = []

    def write_usage(self, prog: str, args: str = "", prefix: str | None = None) -> None:
        self.usage = f"{prog} {args}"

    def write_heading(self, heading: str) -> None:
        self.blocks.append(Heading(heading))

    def write_text(self, text: str) -> None:
        for paragraph in filter(None, re.split(r"\n\s*\n", text)):
            if not paragraph.lstrip().startswith("\b"):  # click's mark for text that is not wrapped
                self.blocks.append(" ".join(paragraph.split()))
                continue
            lines = paragraph.partition("\n")[2]
            if lines.startswith("Example:\n"):
                self.blocks.append(Heading("Example"))
                lines = inspect.cleandoc(lines.removeprefix("Example:"))
            self.blocks.append(Verbatim(lines))

    def write_dl(
        self, rows: Iterable[tuple[str, str]], col_max: int = 30, col_spacing: int = 2
    ) -> None:
        self.blocks.append(Terms([(term, " ".join(text.split())) for term, text in rows]))


def pages() -> Iterator[Page]:
    """Yield the pages of all commands. Short forms such as `shoal run` get none of their own."""
    context = click.Context(shoal, info_name="shoal", **shoal.context_settings)
    for name in COMMANDS:  # a command with two names gets its example when either is loaded
        shoal.get_command(context, name)
    yield from _pages(shoal, context)
    # These programs start only on Linux, and `shoal node add` may build the package elsewhere.
    for program, module in _OTHERS.items() if sys.platform == "linux" else ():
        command = (sys.executable, "-c", f"from {module} import main; main()", "--help")
        plain = os.environ | {"COLUMNS": "80", "NO_COLOR": "1"}
        text = subprocess.check_output(command, env=plain, cwd=Path(__file__).parents[1], text=True)
        text = _OLD_OPTION.sub(lambda old: f"{old[1]}, {old[3]}".ljust(len(old[0])), text)
        usage, summary, rest = text.strip().split("\n\n", 2)
        usage = " ".join(usage.split()[1:])
        yield Page(program, summary, usage, [summary, Verbatim(rest)])


def _pages(command: click.Command, context: click.Context) -> Iterator[Page]:
    recorder = _Recorder()
    command.format_help(context, recorder)
    summary = command.get_short_help_str(1000)
    yield Page(context.command_path, summary, recorder.usage, recorder.blocks)
    if isinstance(command, click.Group):
        for name in COMMANDS if command is shoal else command.list_commands(context):
            child = command.get_command(context, name)
            if child is not None and not child.hidden:
                yield from _pages(child, click.Context(child, parent=context, info_name=name))


def man_pages(found: Sequence[Page]) -> dict[str, str]:
    """Return the text of each man page by its path, such as man1/shoal-node-ls.1."""
    return {
        f"man{_section(page)}/{_name(page)}.{_section(page)}": _roff(page, found) for page in found
    }


def _name(page: Page) -> str:
    return page.command.replace(" ", "-")


def _section(page: Page) -> int:
    return 8 if page.command == "shoald" else 1


def _roff(page: Page, others: Iterable[Page]) -> str:
    lines = [
        f'.TH {_name(page).upper()} {_section(page)} "" "Shoal {VERSION}" "Shoal Manual"',
        *(".nh", ".ad l"),  # a hyphen at the end of a line would look like part of an option
        *(".SH NAME", f"{_name(page)} \\- {_for_roff(page.summary)}"),
        *(".SH SYNOPSIS", _for_roff(page.usage), ".SH DESCRIPTION"),
    ]
    for block in page.blocks:
        match block:
            case Heading(text):
                lines += [".SH", _for_roff(text.upper())]
            case Verbatim(text):
                lines += [".PP", ".nf", *map(_for_roff, text.splitlines()), ".fi"]
            case Terms(rows):
                for term, text in rows:
                    lines += [".TP", f"\\fB{_for_roff(term)}\\fR", _for_roff(text)]
            case _:
                lines += [".PP", _for_roff(block)]
    parent = _parent(page.command)
    related = [
        one for one in others if one.command == parent or _parent(one.command) == page.command
    ]
    names = (f"\\fB{_for_roff(_name(one))}\\fR({_section(one)})" for one in related)
    return "\n".join([*lines, ".SH SEE ALSO", ", ".join([*names, "/usr/share/doc/shoal"]), ""])


def _parent(command: str) -> str:
    return "" if command == "shoal" else command.rpartition(" ")[0] or "shoal"


def _for_roff(text: str) -> str:
    """Escape one line, so that it is no request to roff, and can be copied into a shell."""
    signs = {"\\": "\\e", "-": "\\-", "'": "\\(aq", "`": "\\(ga", "~": "\\(ti", "^": "\\(ha"}
    escaped = (signs.get(c, c if c.isascii() else f"\\[u{ord(c):04X}]") for c in text)
    return ("\\&" if text[:1] in ("", ".") else "") + "".join(escaped)


def markdown(found: Sequence[Page]) -> str:
    """Return the reference of all commands."""
    commands = {page.command for page in found}
    parts = [
        "# Commands",
        "The help of all commands, as `--help` and `man` show it. `make reference` writes this "
        "page.\n[The command line](cli.md) says what they have in common.",
    ]
    for page in found:
        parts += [f"{'#' * max(2, len(page.command.split()))} {page.command}", f"    {page.usage}"]
        for block in page.blocks:
            match block:
                case Heading(text):
                    parts.append(f"**{_for_markdown(text)}**")
                case Verbatim(text):
                    parts.append(f"```\n{text}\n```")
                case Terms(rows):
                    items = []
                    for term, text in rows:
                        child, label = f"{page.command} {term}", f"`{term}`"
                        if child in commands:
                            label = f"[{label}](#{child.replace(' ', '-')})"
                        items.append(f"- {label}: {_for_markdown(text)}")
                    parts.append("\n".join(items))
                case _:
                    parts.append(_for_markdown(block))
    return "\n\n".join(parts) + "\n"


def _for_markdown(text: str) -> str:
    """Escape what Markdown would take for markup, except in `code`."""
    return re.sub(r"(`[^`]*`)|[\\*<~$]|\b_|\](?=\()", lambda m: m[1] or f"\\{m[0]}", text)


def main() -> None:
    parser = argparse.ArgumentParser(prog="package.manual", description="Write the reference.")
    parser.add_argument("format", choices=["man", "markdown"])
    parser.add_argument("output", type=Path, help="directory for man pages, or file for Markdown")
    given = parser.parse_args()
    found = list(pages())
    texts = man_pages(found) if given.format == "man" else {"": markdown(found)}
    for name, text in texts.items():
        path = given.output / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
