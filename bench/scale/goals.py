"""Judges the rows that `bench.scale --whole` prints."""

import re
from collections.abc import Iterator, Mapping, Sequence

GROWTH_MAX = 12  # times the CPU time, at ten times the size
STALL_MAX_MS = 100  # a fifth of the shortest election timeout


def misses(rows: Mapping[str, str], operations: Sequence[str]) -> Iterator[str]:
    """Yield each goal that is missed. `rows` has the printed lines by the names of their sizes."""
    for name, row in rows.items():
        for operation, (_, stall_ms) in zip(operations, cells(row), strict=True):
            if stall_ms > STALL_MAX_MS:
                yield f"{name}, {operation}: a callback takes {stall_ms} ms, over {STALL_MAX_MS}"
        if (tenfold := f"{name}0") not in rows:
            continue
        columns = zip(operations, cells(row), cells(rows[tenfold]), strict=True)
        for operation, (usual_ms, _), (large_ms, _) in columns:
            if large_ms > GROWTH_MAX * usual_ms:
                yield f"{tenfold}, {operation}: {large_ms} ms, over {GROWTH_MAX} times {usual_ms}"


def cells(row: str) -> list[tuple[int, int]]:
    return [(int(cpu), int(stall)) for cpu, stall in re.findall(r"(\d+)/(\d+)", row)]
