"""Compares several network paths, with the same client and server, in short turns."""

import statistics
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from bench.network.report import Report, figure
from bench.network.tools import DEADLINE_S, Place, output, program, running

PORT, SINK = 80, 81  # ports of the server: one answers requests, the other only reads data
_AGAIN = "the same again"
_SOURCE = "network_ways.c"
_WORDS = {"rate": "connections/s", "turn": "turns/s", "pour": "TCP throughput"}
_UNITS = {"rate": (1.0, "/s"), "turn": (1.0, "/s"), "pour": (8e-9, "Gbit/s")}


class Size(NamedTuple):
    rounds: int
    milliseconds: int = 25  # duration of a turn

    @property
    def seconds(self) -> float:
        """Return the total duration of one path's turns."""
        return self.rounds * self.milliseconds / 1000


class Way(NamedTuple):
    """A network path from a namespace to an address, with the ports that lead to PORT and SINK."""

    netns: str
    address: str
    port: int = PORT
    sink: int = SINK

    def word(self, kind: str) -> str:
        return f"{self.netns},{self.address},{self.sink if kind == 'pour' else self.port}"


class Found(NamedTuple):
    """Results of one network path, with a value for each round.

    Depending on the measurement, they count connections, round trips or bytes.
    """

    rates: list[float]  # per second
    thrift: list[float]  # per second of CPU time


@asynccontextmanager
async def server(*places: str) -> AsyncIterator[int]:
    """Run a server that listens in the network namespaces `places`. Yield its process id."""
    words = (program(_SOURCE), "serve", str(PORT), str(SINK), *places)
    async with running(Place("/proc/self/ns/net"), *words, ready="ready") as pid:
        yield pid


async def compare(
    ways: Mapping[str, Way],
    kinds: Mapping[str, Mapping[str, float]],
    size: Size,
    pids: Sequence[int],
    report: Report,
) -> None:
    """Compare all paths with the first one, which is measured twice to show the noise.

    The keys of `kinds` are the measurements: rate (new connections), turn (round trips) or pour
    (throughput). The values are their goals, by the names of the paths. The CPU time is that of the
    client and of the processes `pids`.
    """
    base, first = next(iter(ways.items()))
    everything = {base: first, _AGAIN: first} | dict(ways)
    for kind, goals in kinds.items():
        found = await _measure(everything, kind, size, pids)
        scale, unit = _UNITS[kind]
        plain = found.pop(base)
        for name, one in found.items():
            low, middle, high = _quartiles(one.rates, plain.rates)
            thrift = _quartiles(one.thrift, plain.thrift)[1]
            usual = f"{figure(statistics.median(one.rates) * scale)} {unit}"
            note = f"{low:.2f} to {high:.2f}; by CPU time {thrift:.2f}; {usual}"
            report.ratio(f"{name}: {_WORDS[kind]} / {base}", middle, goals.get(name), note)


async def _measure(
    ways: Mapping[str, Way], kind: str, size: Size, pids: Sequence[int]
) -> dict[str, Found]:
    words = [program(_SOURCE), kind, str(size.rounds), str(size.milliseconds)]
    words += [",".join(map(str, pids)), *(way.word(kind) for way in ways.values())]
    deadline = DEADLINE_S + 3 * size.seconds * len(ways)
    printed = await output(Place("/proc/self/ns/net"), *words, deadline=deadline)
    lines = [[float(word) for word in line.split()] for line in printed.splitlines()]
    pairs = zip(lines[::2], lines[1::2], strict=True)
    return {name: Found(*pair) for name, pair in zip(ways, pairs, strict=True)}


def _quartiles(figures: Sequence[float], base: Sequence[float]) -> list[float]:
    """Return the quartiles of the ratios of `figures` to `base` in all rounds."""
    ratios = [one / other for one, other in zip(figures, base, strict=True)]
    return statistics.quantiles(ratios, n=4)
