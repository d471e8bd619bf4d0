"""Formats the remembered values and guesses of a stack as one table, in groups by service."""

import itertools
import re
import shutil
import sys
import textwrap
from collections.abc import Iterator, Mapping, Sequence

from cli.output import format as fmt

_WIDTH_MIN = 80
_WIDTH_MAX = 120
_HEADINGS = ("WHAT", "VALUE", "SOURCE", "OVERRIDE")
_INDENT = "  "
_GAP = "  "
_WHAT_MAX = 20
_OVERRIDE_ROOM = 28  # a wide table leaves so much for its last column
_DIGEST_TAIL = re.compile(r"(?<=@sha256:[0-9a-f]{12})[0-9a-f]{52}")

Row = Mapping[str, str]


def format_decisions(stack: str, decisions: Sequence[Row], width: int = 0) -> str:
    """Return the table for `width` columns; by default, for the terminal."""
    width = width or _output_width()
    cells = [_cells(decision) for decision in decisions]
    widths = _column_widths([_HEADINGS, *cells], width)
    has_column = len(_INDENT) + sum(widths) + 3 * len(_GAP) + _OVERRIDE_ROOM <= width
    lines = list(_lines(_HEADINGS if has_column else (*_HEADINGS[:3], ""), widths, width))
    rows = zip(decisions, cells, strict=True)
    for service, group in itertools.groupby(rows, key=lambda row: row[0]["Service"]):
        lines.append(fmt.replace_control_chars(service or f"stack {stack}"))
        for _, row in group:
            lines += _lines(row, widths, width if has_column else 0)
    return "\n".join(lines)


def _output_width() -> int:
    columns = shutil.get_terminal_size().columns if sys.stdout.isatty() else _WIDTH_MAX
    return min(max(columns, _WIDTH_MIN), _WIDTH_MAX)


def _cells(decision: Row) -> list[str]:
    what = f"{decision['Kind']} {decision['Subject']}".strip()
    value = _DIGEST_TAIL.sub("", decision["Value"])
    texts = (what, value, decision["Source"], decision["Override"])
    return [fmt.replace_control_chars(text) for text in texts]


def _column_widths(rows: Sequence[Sequence[str]], width: int) -> list[int]:
    """Return the widths of all columns but the last. Value and source share what is left."""
    what, value, source = (max(len(row[column]) for row in rows) for column in range(3))
    what = min(what, _WHAT_MAX)
    room = width - len(_INDENT) - what - 2 * len(_GAP)
    if width >= _WIDTH_MAX - 10:
        room -= len(_GAP) + _OVERRIDE_ROOM
    value = min(value, max(room // 2, room - source))
    return [what, value, min(source, room - value)]


def _lines(row: Sequence[str], widths: Sequence[int], width: int) -> Iterator[str]:
    """Wrap the cells. An override stays whole, for copying: below its row, if it has no room."""
    *texts, override = row
    wrapped = [
        textwrap.wrap(text, column, break_on_hyphens=False)
        for text, column in zip(texts, widths, strict=True)
    ]
    for parts in itertools.zip_longest(*wrapped, fillvalue=""):
        padded = (part.ljust(column) for part, column in zip(parts, widths, strict=True))
        line = _INDENT + _GAP.join(padded)
        if override and len(line) + len(_GAP) + len(override) <= width:
            line += _GAP + override
            override = ""
        yield line.rstrip()
    if override:
        below = f"override: {override}"
        margin = min(len(_INDENT) + widths[0] + len(_GAP), (width or _WIDTH_MIN) - len(below))
        yield " " * max(margin, 2 * len(_INDENT)) + below
