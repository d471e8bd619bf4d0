"""Finds the lines of a container's processes in the output of the command ps. Does no I/O."""

from collections.abc import Collection


def filter_ps_rows(table: str, pids: Collection[int]) -> list[str]:
    """Return the heading of `table`, and the rows whose PID is one of `pids`.

    Raises ValueError if the table has no column PID.
    """
    head, *rows = table.splitlines() or [""]
    if "PID" not in head.split():
        raise ValueError("ps printed no column PID: give it options that do, such as -ef")
    column, wanted = head.split().index("PID"), {str(pid) for pid in pids}
    return [head, *(row for row in rows if wanted.intersection(row.split()[column : column + 1]))]
