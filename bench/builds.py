"""Measures building an image: `python -m bench.builds [--peer docker] [--times N]`.

Needs root and busybox-static. The comparison needs Debian's docker.io, and sends the same requests
to Docker's classic builder. Both engines are private daemons that take turns. The Dockerfile has
ten steps: FROM, ENV, four RUN, three COPY and CMD.

    cold      every step is done
    cached    no step is done, because all results are cached
    edited    a file of the last copy step has changed
    large     one command that writes 5,000 files and 100 MB

The CPU time is that of the engine's own processes, without the commands in the Dockerfile.
"""

import argparse
import io
import json
import statistics
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

from bench.containers import procs
from bench.containers.http import IMAGE, Dockerd, Failed, HttpEngine, Shoald
from lab import images

DOCKERFILE = f"""FROM {IMAGE}
ENV WHERE=/srv
RUN mkdir -p $WHERE && echo one >$WHERE/one
COPY large /srv/large
RUN cat /srv/large >/srv/copy
COPY files /srv/files/
RUN find /srv/files -type f | wc -l >/srv/count
COPY edited /srv/edited
RUN rm /srv/copy
CMD ["cat", "/srv/count"]
"""
LARGE = f"""FROM {IMAGE}
RUN dd if=/dev/urandom of=/large bs=1M count=100 2>/dev/null; \\
    for i in $(seq 50); do mkdir /$i; for j in $(seq 100); do echo $i >/$i/$j; done; done
"""
_FILES, _LARGE = 500, 8 << 20  # number of small files, and size of the large one in bytes


def context(edit: int) -> bytes:
    """Return the build context, a tar file. One of its files contains the number `edit`."""
    files = {f"files/{number}": b"%d" % number * 100 for number in range(_FILES)}
    return packed({"large": bytes(_LARGE), "edited": b"%d" % edit, **files}, DOCKERFILE)


def packed(files: dict[str, bytes], dockerfile: str) -> bytes:
    out = io.BytesIO()
    members = {"Dockerfile": dockerfile.encode(), **files}
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, data in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return out.getvalue()


class Spent(NamedTuple):
    """The time and the CPU time of a build, in seconds."""

    time: float
    cpu: float


def build(engine: HttpEngine, archive: bytes, **query: str) -> Spent:
    """Build an image. Return the time and CPU time of the build. Raises Failed."""
    pids = engine.processes()
    used, begin = procs.cpu_s(pids), time.perf_counter()
    path = f"/build?{urlencode({'t': 'built:1', 'rm': '1', **query})}"
    answer = engine.api.ask("POST", path, archive, "application/x-tar")
    spent = Spent(time.perf_counter() - begin, procs.cpu_s(pids) - used)
    last = json.loads(answer.splitlines()[-1])
    if "Successfully tagged" not in last.get("stream", ""):
        raise Failed(f"{engine.name}: {last}")
    return spent


def measure(engines: list[HttpEngine], times: int) -> Iterator[tuple[str, str, Spent]]:
    """Yield the name of the engine, the name of the row, and the median times."""
    found: dict[tuple[str, str], list[Spent]] = {}
    for turn in range(times + 1):
        for engine in engines:
            rows = {
                "cold": build(engine, context(turn), nocache="1"),
                "cached": build(engine, context(turn)),
                "edited": build(engine, context(-turn - 1)),
                "large": build(engine, packed({}, LARGE), nocache="1"),
            }
            # The first builds only fill the engines' caches.
            for row, spent in rows.items() if turn else ():
                found.setdefault((engine.name, row), []).append(spent)
    for (name, row), each in found.items():
        yield name, row, Spent(*(statistics.median(column) for column in zip(*each, strict=True)))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--peer", choices=["docker"], help="measure Docker, too")
    parser.add_argument("--times", type=int, default=10, help="builds of each kind (default: 10)")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        base = Path(directory)
        archive = images.busybox(base / "image.tar", name=IMAGE).read_bytes()
        engines: list[HttpEngine] = [Shoald("shoal", base / "shoal")]
        if given.peer:
            engines.append(Dockerd("docker", base / "docker"))
        try:
            for engine in engines:
                engine.open(archive)
            for name, row, spent in measure(engines, given.times):
                print(f"{name:<8}{row:<8}{spent.time:7.2f} s{spent.cpu:7.2f} s CPU")
        finally:
            for engine in engines:
                engine.close()


if __name__ == "__main__":
    main()
