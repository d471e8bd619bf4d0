"""Measures the response times of the HTTP API: `python -m bench.api [--peer docker]`.

Needs root, busybox-static, the docker command and, with `--peer`, dockerd. Both engines are private
daemons in namespaces of their own (bench.containers.http). They take turns, so that other programs
on the machine affect both.

    docker run, exec, ps    wall time of the command, median
    list, inspect, ping     one client on a permanent connection: requests per second, p99
    … by 8                  the same with eight clients at once; the rate is that of all clients
"""

import argparse
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from bench.containers.http import IMAGE, Dockerd, Failed, HttpEngine, Shoald
from bench.containers.setup import archive, enter_own_mounts

CLIENTS = 8


class Size(NamedTuple):
    """How often and how long to measure, and with how many containers."""

    commands: int
    containers: int
    slices: int
    slice_s: float


FULL = Size(20, 100, 5, 1.0)
QUICK = Size(3, 10, 1, 0.3)


class Row(NamedTuple):
    """A row of the table.

    `found` has the measured value of each engine. `more_is_better` is set for rates.
    """

    what: str
    unit: str
    found: dict[str, float]
    more_is_better: bool = False

    def ratio(self, peer: str) -> float:
        """Return how many times better Shoal is than `peer`."""
        ours, theirs = self.found["shoal"], self.found[peer]
        return ours / theirs if self.more_is_better else theirs / ours


def command(engine: HttpEngine, home: Path, *words: str) -> float:
    """Run a docker command, and return how many milliseconds it took. Raises Failed."""
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(home),
        "DOCKER_HOST": f"unix://{engine.socket}",
    }
    begin = time.perf_counter()
    done = subprocess.run(
        ["docker", *words],
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )
    if done.returncode != 0:
        raise Failed(f"{engine.name}: docker {' '.join(words)}: {done.stderr.decode()}")
    return (time.perf_counter() - begin) * 1000


def commands(
    engines: list[HttpEngine], home: Path, count: int, what: str, words: Callable[[str], list[str]]
) -> Row:
    """Measure a docker command.

    `words` takes the name of an engine, and returns the command's arguments for this engine.
    """
    spans: dict[str, list[float]] = {engine.name: [] for engine in engines}
    for turn in range(count + 1):
        for engine in engines:
            span = command(engine, home, *words(engine.name))
            if turn:  # the first run only fills the engines' caches
                spans[engine.name].append(span)
    return Row(what, "ms", {name: statistics.median(each) for name, each in spans.items()})


def asked_until(engine: HttpEngine, path: str, until: float) -> list[float]:
    """Repeat a request until the time `until`. Return the milliseconds that each request took.

    At least one request is sent.
    """
    spans: list[float] = []
    while not spans or time.perf_counter() < until:
        begin = time.perf_counter()
        engine.api.ask("GET", path)
        spans.append((time.perf_counter() - begin) * 1000)
    return spans


def requests(
    engines: list[HttpEngine], size: Size, what: str, path: Callable[[str], str], clients: int
) -> Iterator[Row]:
    spans: dict[str, list[float]] = {engine.name: [] for engine in engines}
    rates: dict[str, list[float]] = {engine.name: [] for engine in engines}
    with ThreadPoolExecutor(clients) as pool:
        for _ in range(size.slices):
            for engine in engines:
                begin = time.perf_counter()
                asked = (engine, path(engine.name), begin + size.slice_s)
                found = list(pool.map(lambda each: asked_until(*each), [asked] * clients))
                count = sum(map(len, found))
                rates[engine.name].append(count / (time.perf_counter() - begin))
                spans[engine.name] += [span for one in found for span in one]
    by = f"{what} by {clients}" if clients > 1 else what
    yield Row(by, "/s", {name: statistics.median(each) for name, each in rates.items()}, True)
    last = {name: sorted(each)[int(len(each) * 0.99)] for name, each in spans.items()}
    yield Row(f"{by}, p99", "ms", last)


def rows(engines: list[HttpEngine], home: Path, size: Size) -> Iterator[Row]:
    yield commands(
        engines,
        home,
        size.commands,
        "docker run --rm … true",
        lambda _: ["run", "--rm", IMAGE, "true"],
    )
    running = {engine.name: _running(engine, size.containers) for engine in engines}
    yield commands(
        engines,
        home,
        size.commands,
        "docker exec … true",
        lambda name: ["exec", running[name][0], "true"],
    )
    yield commands(
        engines, home, size.commands, f"docker ps, {size.containers} containers", lambda _: ["ps"]
    )
    paths: dict[str, Callable[[str], str]] = {
        f"list of {size.containers}": lambda _: "/containers/json",
        "inspect": lambda name: f"/containers/{running[name][0]}/json",
        "ping": lambda _: "/_ping",
    }
    for clients in (1, CLIENTS):
        for what, path in paths.items():
            yield from requests(engines, size, what, path, clients)


def _running(engine: HttpEngine, count: int) -> list[str]:
    found = [engine.create("bridge") for _ in range(count)]
    for reference in found:
        engine.start(reference)
    return found


def measure(peer: str, size: Size, base: Path) -> list[Row]:
    image, _ = archive(base)
    with contextlib.ExitStack() as stack:
        engines: list[HttpEngine] = [Shoald("shoal", base / "shoal")]
        if peer:
            engines.append(Dockerd("docker", base / "docker"))
        for engine in engines:
            stack.callback(engine.close)
        for engine in engines:
            engine.open(image)
        return list(rows(engines, base, size))


def show(found: list[Row], peer: str) -> None:
    print(f"{'':<32}{'shoal':>10}" + (f"{peer:>10}{'better by':>11}" if peer else ""))
    for row in found:
        line = f"{row.what:<32}{row.found['shoal']:>10.1f}"
        if peer:
            line += f"{row.found[peer]:>10.1f}{row.ratio(peer):>10.1f}x"
        print(f"{line} {row.unit}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--peer", default="", choices=["", "docker"], help="measure Docker, too")
    parser.add_argument("--quick", action="store_true", help="measure less, within seconds")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    options = parser.parse_args()
    for program in ("docker", "dockerd") if options.peer else ("docker",):
        if shutil.which(program) is None:
            parser.error(f"{program} is not installed")
    if os.geteuid() != 0:
        parser.error("run it as root, because it creates containers")
    enter_own_mounts()
    try:
        with tempfile.TemporaryDirectory(prefix="shoal-api-", dir="/var/tmp") as directory:
            found = measure(options.peer, QUICK if options.quick else FULL, Path(directory))
    except KeyboardInterrupt:
        sys.exit("stopped; nothing is left behind")
    except (Failed, OSError) as error:
        sys.exit(f"not measured: {error}")
    if options.json:
        print(json.dumps([row._asdict() for row in found], indent=1))
    else:
        show(found, options.peer)


if __name__ == "__main__":
    main()
