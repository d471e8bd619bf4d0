"""The record of a row, and the promises that hold in every row."""

import collections
from collections.abc import Collection
from dataclasses import dataclass, field

BUILD = "a build or backup"
STALLED_S = 5.0  # a longer wait for the database, the proxy or the daemon


@dataclass
class Series:
    """The results of one kind of request."""

    count: int = 0
    errors: list[str] = field(default_factory=list)
    slowest_s: float = 0.0


@dataclass
class Record:
    """What happened in one row."""

    requests: Series = field(default_factory=Series)  # of a visitor to the shop
    commits: Series = field(default_factory=Series)  # of a client of the database
    proxy: Series = field(default_factory=Series)
    daemon: Series = field(default_factory=Series)
    database_restarts: int = 0  # with crash recoveries
    killed: collections.Counter[str] = field(default_factory=collections.Counter)  # processes
    has_kills: bool = False  # unlike `killed`, this is known during the row
    leaders: set[str] = field(default_factory=set)
    offenders: list[str] = field(default_factory=list)  # services that the row has chosen
    unmet: list[str] = field(default_factory=list)  # promises of this row alone
    notes: list[str] = field(default_factory=list)
    outputs: list[str] = field(default_factory=list)  # of commands

    @property
    def is_disruptive(self) -> bool:
        """Whether the row may have left harm that the next one would be blamed for."""
        return bool(self.database_restarts or self.daemon.errors or len(self.leaders) > 1)

    def expect(self, holds: object, otherwise: str) -> None:
        if not holds:
            self.unmet.append(otherwise)


def broken(record: Record, offenders: Collection[str]) -> list[str]:
    """Return the broken promises. Only processes of `offenders` may have been killed."""
    innocent = record.killed.keys() - {*offenders, *record.offenders}
    lines = [f"{name} was killed" for name in sorted(innocent)]
    if record.database_restarts:
        lines.append("the database restarted")
    if len(record.leaders) > 1:
        lines.append(f"the leader changed: {', '.join(sorted(record.leaders))}")
    protected = {"database": record.commits, "proxy": record.proxy, "daemon": record.daemon}
    for name, series in (protected | {"site": record.requests}).items():
        if series.errors:
            lines.append(f"the {name} failed {len(series.errors)} times: {series.errors[0]}")
        if name in protected and series.slowest_s > STALLED_S:
            lines.append(f"the {name} stalled for {series.slowest_s:.1f} s")
    return [*lines, *record.unmet]
