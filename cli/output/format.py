"""Formats tables, JSON, times and sizes for the output of commands."""

import datetime as dt
import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Any

import click

from cli.output.fit_table import CELL_MIN, GAP, fit_columns, strip_internal_registry, table_width
from cli.output.sanitize_terminal import print_unfiltered
from cli.output.sanitize_terminal import replace_control_chars as replace_control_chars
from cli.output.timestamps import parse_api_time
from cli.output.word_wrap import wrap_text

SECOND_NS = 1_000_000_000
STATES = ("STATUS", "STATE", "CURRENT STATE")
_COLOURS = {
    "green": ("running", "ready", "up", "complete", "healthy"),
    "yellow": (
        "new", "pending", "assigned", "accepted", "preparing", "starting", "created", "paused",
        "restarting", "unknown",
    ),
    "red": ("failed", "rejected", "down", "orphaned", "dead", "disconnected"),
}  # fmt: skip
# Heading of a column -> its names in Docker's templates, if these differ from the heading.
_COLUMNS = {
    "CONTAINER ID": ("ID", "Container"),
    "TOTAL": ("Total", "TotalCount"),
    "CREATED": ("RunningFor", "CreatedSince", "Created"),
    "CPU %": ("CPUPerc",),
    "MEM USAGE / LIMIT": ("MemUsage",),
    "MEM %": ("MemPerc",),
    "NET I/O": ("NetIO",),
    "BLOCK I/O": ("BlockIO",),
}


def table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Return a table as text. Each column is as wide as its widest cell."""
    cells = [list(headings), *([replace_control_chars(str(cell)) for cell in row] for row in rows)]
    return "\n".join(_aligned(cells))


def _aligned(cells: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip_longest(*cells, fillvalue="")]
    return [
        "   ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=False)).rstrip()
        for row in cells
    ]


def show_list(
    headings: Sequence[str],
    rows: Sequence[Sequence[object]],
    objects: Sequence[Any],
    *,
    quiet: bool,
    output: str,
    whole: bool = False,
    below: Sequence[str] = ("ERROR",),
) -> None:
    """Print a list as a table, as ids, as one JSON object on each line, or with a template.

    On a terminal, wide tables are cut, unless `whole` is set. For `below`, see `terminal_table`.
    Raises click.BadParameter for an invalid template.
    """
    if output == "json":
        for item in objects:
            click.echo(json.dumps(item))
    elif output != "table":
        for line in _filled(headings, rows, objects, output):
            _show_rendered(line, output)
    elif quiet:
        for row in rows:
            click.echo(row[0])
    elif sys.stdout.isatty():
        import shutil  # imported here, because the import is slow

        width = 0 if whole else shutil.get_terminal_size().columns
        print_unfiltered(
            terminal_table(headings, rows, width, colours="NO_COLOR" not in os.environ, below=below)
        )
    else:
        if "IMAGE" in headings and not whole:
            at = headings.index("IMAGE")
            rows = [
                (*row[:at], strip_internal_registry(str(row[at])), *row[at + 1 :]) for row in rows
            ]
        click.echo(table(headings, rows))


def terminal_table(
    headings: Sequence[str],
    rows: Sequence[Sequence[object]],
    width: int,
    *,
    colours: bool,
    below: Sequence[str] = ("ERROR",),
) -> str:
    """Return a table that fits into `width` characters (0: no limit), with coloured states.

    While the table is too wide, the columns `below` go under their rows, one after the other. All
    but the first get their heading there. For the rest, see `fit_columns`.
    """
    cells = [[replace_control_chars(str(cell)) for cell in row] for row in rows]
    columns, gap = [list(column) for column in zip(headings, *cells, strict=True)], GAP
    for column in columns:
        if width and column[0] == "IMAGE":
            column[:] = map(strip_internal_registry, column)
    moved: list[list[str]] = []
    for heading in below:
        if width and table_width(columns, gap) > width:
            moved += [column for column in columns if column[0] == heading]
            columns = [column for column in columns if column[0] != heading]
    if width:
        columns, gap = fit_columns(columns, width)
    for column in columns:
        most, is_state = max(map(len, column)), column[0] in STATES
        column[:] = [cell.ljust(most) for cell in column]
        if colours and is_state:
            column[1:] = map(_coloured, column[1:])
    head, *lines = ((" " * gap).join(row).rstrip() for row in zip(*columns, strict=True))
    found = [click.style(head, bold=True) if colours else head]
    for number, line in enumerate(lines, 1):
        parts = (
            column[number] if column[0] == below[0] else f"{column[0].lower()}: {column[number]}"
            for column in reversed(moved)
            if column[number]
        )
        found += [line, *wrap_text("; ".join(parts), max(width, 2 * CELL_MIN), "    ", "    ")]
    return "\n".join(found)


def _coloured(cell: str) -> str:
    """Return the cell of a state in green (good), red (bad) or yellow (changing)."""
    word = cell.split(" ", 1)[0].lower()
    colour = next((colour for colour, words in _COLOURS.items() if word in words), None)
    if "unhealthy" in cell:
        colour = "red"
    return cell if colour is None else click.style(cell, fg=colour)


def _filled(
    headings: Sequence[str], rows: Sequence[Sequence[object]], objects: Sequence[Any], output: str
) -> list[str]:
    """Return one line for each row, formatted with the Go template in `output`.

    If `output` begins with `table`, the lines have aligned columns and headings.
    """
    from cli.output.template_row import TemplateRow
    from common.docker.go_template import BadTemplate, Template

    in_table = output.startswith("table ")
    text = output.removeprefix("table ").replace("\\t", "\t").replace("\\n", "\n")
    items = objects if len(objects) == len(rows) else [{}] * len(rows)
    names = [template_field_names(heading) for heading in headings]
    try:
        template = Template(text)
        lines = [
            template.render(
                TemplateRow(
                    {name: cell for each, cell in zip(names, row, strict=False) for name in each},
                    item,
                )
            )
            for row, item in zip(rows, items, strict=True)
        ]
        if not in_table:
            return lines
        titles = {
            name: heading for each, heading in zip(names, headings, strict=True) for name in each
        }
        titles["Labels"] = "LABELS"
        # A heading has no fields, so that of .Spec.Role is the one of .Role.
        flat = re.sub(r"(?<=[{(\s])(?:\.\w+)+(\.\w+)", r"\1", text)
        head = Template(flat).render(TemplateRow(titles, _Titles()))
    except BadTemplate as error:
        raise click.BadParameter(str(error), param_hint="--format") from error
    columns = [line.split("\t") for line in (head, *lines)]
    return _aligned(columns)


class _Titles(dict[str, Any]):
    """Creates a heading for each field of a template that is not a column of the table."""

    def __contains__(self, name: object) -> bool:
        return True

    def __missing__(self, name: str) -> str:
        return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).upper()


def template_field_names(heading: str) -> tuple[str, ...]:
    """Return the names of a column in templates: `CURRENT STATE` is .CurrentState."""
    if heading in _COLUMNS:
        return _COLUMNS[heading]
    words = heading.split()
    if words[-1] in ("ID", "PIDS"):
        return ("ID",) if words[-1] == "ID" else ("PIDs",)
    return ("".join(word.capitalize() for word in words),)


def show_warnings(answer: Mapping[str, Any]) -> None:
    """Print the warnings in a response of the daemon."""
    for warning in answer.get("Warnings") or ():
        click.echo(f"Warning: {warning}", err=True)


def show_json(items: Sequence[Any], output: str = "") -> None:
    """Print the objects `items` as JSON, or each object with the template in `output`."""
    if not output:
        click.echo(json.dumps(items, indent=4))
        return
    for item in items:
        show_object(item, output)


def show_object(item: Any, output: str) -> None:
    """Print one object as JSON in one line, or with the template in `output`."""
    if output == "json":
        click.echo(json.dumps(item))
        return
    from cli.output.template_row import TemplateObject
    from common.docker.go_template import BadTemplate, Template

    try:
        template = Template(_unescaped(output))
        _show_rendered(template.render(TemplateObject(item)), output)
    except BadTemplate as error:
        raise click.BadParameter(str(error), param_hint="--format") from error


def check_object_format(output: str, fields: Sequence[str]) -> None:
    """Raise BadParameter if `show_object` would fail for any object with these `fields`."""
    from cli.output.template_row import check_fields
    from common.docker.go_template import BadTemplate, Template

    try:
        check_fields(Template(_unescaped(output)), fields)
    except BadTemplate as error:
        raise click.BadParameter(str(error), param_hint="--format") from error


def _unescaped(output: str) -> str:
    return output.replace("\\t", "\t").replace("\\n", "\n")


def _show_rendered(text: str, template: str) -> None:
    """Print the result of a user's template. If that has colours of its own, they stay."""
    (print_unfiltered if "\033" in template else click.echo)(text)


def time_since(text: str | float, now: dt.datetime | None = None) -> str:
    """Return the time that has passed since `text`, such as "5 minutes", or "" for "never".

    `text` is a time in RFC 3339, or in seconds since 1970. "" and the year 1 mean "never".
    """
    moment = parse_api_time(text)
    if moment is None:
        return ""
    present = now or dt.datetime.now(dt.UTC)
    return human_duration(max(0, int((present - moment).total_seconds())))


def human_duration(seconds: int) -> str:
    """Return a duration in one unit, such as "3 hours"."""
    for limit, size, unit in (
        (60, 1, "second"),
        (3600, 60, "minute"),
        (48 * 3600, 3600, "hour"),
        (14 * 86400, 86400, "day"),
        (10**12, 7 * 86400, "week"),
    ):
        if seconds < limit:
            count = seconds // size
            return pluralize(count, unit)
    return ""


def human_size(count: float) -> str:
    """Return a number of bytes in decimal units, with up to three digits."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:  # larger numbers would be rounded to 1e+03
            return f"{count:.3g}{unit}"
        count /= 1000
    return f"{count:.3g}TB"


def human_size_binary(count: int) -> str:
    """Return a number of bytes in binary units, such as MiB, for sizes of memory."""
    value = float(count)
    for unit in ("B", "KiB", "MiB"):
        if value < 1024:
            return f"{value:.4g}{unit}"
        value /= 1024
    return f"{value:.4g}GiB"


def go_duration(nanoseconds: int | None) -> str:
    """Return a duration in a spec as text, such as 10s, 1m30s or 500ms."""
    if nanoseconds is None:
        return ""
    if nanoseconds % SECOND_NS:
        return f"{nanoseconds / 1_000_000:g}ms"
    minutes, seconds = divmod(nanoseconds // SECOND_NS, 60)
    hours, minutes = divmod(minutes, 60)
    parts = [
        f"{count}{unit}" for count, unit in ((hours, "h"), (minutes, "m"), (seconds, "s")) if count
    ]
    return "".join(parts) or "0s"


def pluralize(count: int, noun: str) -> str:
    return f"{count} {noun}" + ("" if count == 1 else "s")


def truncated_list(names: Sequence[str], most: int = 10) -> str:
    """Return a text such as "a, b, c and 4 more"."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if names[most:] else "")


def short_id(identifier: str) -> str:
    """Return the short form of an id for lists."""
    return identifier.removeprefix("sha256:")[:12]


def capitalize_state(text: str) -> str:
    """Return a state for lists, with a capital letter."""
    return text[:1].upper() + text[1:]


def format_labels(labels: dict[str, Any] | None) -> str:
    return ",".join(f"{name}={value}" for name, value in (labels or {}).items())
