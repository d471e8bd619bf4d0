"""Makes a table narrow enough for a terminal, and gives up first what people need least."""

import re
from collections.abc import Callable, Sequence

Columns = list[list[str]]  # each column begins with its heading

GAP, NARROW_GAP = 3, 2  # spaces between columns
CELL_MIN = 10  # cells are not cut to fewer characters
_NAMES = ("NAME", "NAMES", "HOSTNAME")
_UNCUT = (*_NAMES, "TASK", "WHO", "ACTION", "OBJECT")
_IDS = ("ID", "CONTAINER ID")
_MINOR = ("COMMAND", "CREATED", "MODE", "ENGINE VERSION", "BLOCK I/O", "DESIRED STATE")
_TIMES = ("CREATED", "UPDATED", "STATUS", "CURRENT STATE")
_DIGEST = re.compile(r"@sha256:([0-9a-f]{12})[0-9a-f]*$")
_DIGITS_MIN = 7  # so many digits of a digest still tell images apart
_SPAN = re.compile(r"\b(\d+) (s)econds?\b|\b(\d+) (m)inutes?\b|\b(\d+) (h)ours?\b")


def table_width(columns: Columns, gap: int) -> int:
    return sum(max(map(len, column)) + gap for column in columns) - gap


def strip_internal_registry(text: str) -> str:
    """Leave out the made-up registry of the images that a cluster builds: it reads as an error."""
    return text.replace("shoal.invalid/", "")


def fit_columns(columns: Columns, width: int) -> tuple[Columns, int]:
    """Return the columns to show in `width` characters, and the gap between them.

    Names, and ids without a name, are never cut, because people copy them. So the table can still
    be too wide.
    """
    if table_width(columns, GAP) <= width:
        return columns, GAP
    steps: list[Callable[[Columns], Columns]] = [
        _without_empty,
        _with_short_digests,
        _with_short_times,
        _without_id,
    ]
    steps += [_without_minor] * len(_MINOR)
    for step in steps:
        if table_width(columns, NARROW_GAP) > width:
            columns = step(columns)
    widths = [max(map(len, column)) for column in columns]
    for place, (heading, *cells) in enumerate(columns):
        if heading == "IMAGE":  # its registry and path go before anything else is cut
            least = max([len(heading), *(len(cell.rpartition("/")[2]) + 2 for cell in cells)])
            excess = max(table_width(columns, NARROW_GAP) - width, 0)
            widths[place] = min(widths[place], max(least, widths[place] - excess))
    while sum(widths) + NARROW_GAP * (len(widths) - 1) > width:
        long = [
            place
            for place, (heading, *_) in enumerate(columns)
            if place and heading not in _UNCUT and not heading.endswith("ID")
            if widths[place] > max(len(heading), CELL_MIN)
        ]
        if not long:
            break
        widths[max(long, key=widths.__getitem__)] -= 1
    return [_cut(column, most) for column, most in zip(columns, widths, strict=True)], NARROW_GAP


def _without_empty(columns: Columns) -> Columns:
    return [column for column in columns if any(column[1:]) or len(column) == 1] or columns


def _with_short_digests(columns: Columns) -> Columns:
    return [
        [_DIGEST.sub(r"@\1", cell) for cell in column] if column[0] == "IMAGE" else column
        for column in columns
    ]


def _with_short_times(columns: Columns) -> Columns:
    def short(cell: str) -> str:
        return _SPAN.sub(lambda span: "".join(filter(None, span.groups())), cell)

    return [list(map(short, column)) if column[0] in _TIMES else column for column in columns]


def _without_id(columns: Columns) -> Columns:
    """Leave out the ids if the names tell the rows apart, or belong to tasks with one history."""
    names = next((column[1:] for column in columns if column[0] in _NAMES), None)
    is_history = any(column[0] == "CURRENT STATE" for column in columns)
    if names is None or not (is_history or len(set(names)) == len(names)):
        return columns
    return [column for column in columns if column[0] not in _IDS]


def _without_minor(columns: Columns) -> Columns:
    headings = [column[0] for column in columns]
    if "REVISION" in headings:  # a history needs its times
        return columns
    least = next((heading for heading in _MINOR if heading in headings), None)
    return [column for column in columns if column[0] != least]


def _cut(column: Sequence[str], most: int) -> list[str]:
    cut = _cut_image if column[0] == "IMAGE" else _cut_text
    return [cut(cell, most) for cell in column]


def _cut_text(text: str, most: int) -> str:
    return text if len(text) <= most else f"{text[: most - 1]}…"


def _cut_image(image: str, most: int) -> str:
    """Give up the path of an image first. Its tag, or the start of its digest, goes last."""
    parts = image.split("/")
    shorter = (f"…/{'/'.join(parts[start:])}" for start in range(1, len(parts)))
    for text in (image, *shorter, parts[-1]):
        if len(text) <= most:
            return text
    name, mark, version = parts[-1].partition("@" if "@" in image else ":")
    if mark == "@":
        version = version[: max(most - len(name) - 1, _DIGITS_MIN)]
    end = _cut_text(mark + version, most - 2)
    return _cut_text(name, most - len(end)) + end
