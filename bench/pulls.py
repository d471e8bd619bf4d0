"""Measures pulls of a large image: `python -m bench.pulls [--peer docker] [--rounds N]`.

Needs root, docker-registry and, for the comparison, Debian's docker.io. The image has 10 layers of
30 MB with files from this machine's /usr. Each engine is a private daemon in its own network
namespace, where a registry serves the same directory on loopback. The engines take turns. `cold`
pulls the whole image, `one layer` only the topmost layer. The time is that from the request until
everything is unpacked, and the CPU time is that of the engine's own processes.
"""

import argparse
import json
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench.containers import procs
from bench.containers.http import Dockerd, Failed, HttpEngine, Shoald
from tests.support import registry as registries
from tests.support.registry import TestImage, layer
from worker.images.store import manifest as manifests

LAYERS, LAYER_BYTES = 10, 30_000_000
PORT = 5000
NAME = f"127.0.0.1:{PORT}/large"


def files(size: int) -> Iterator[dict[str, bytes]]:
    """Yield groups of files from /usr, each with at least `size` bytes in total."""
    chosen: dict[str, bytes] = {}
    for path in sorted(Path("/usr").rglob("*")):
        if path.is_symlink() or not path.is_file() or path.stat().st_size > size // 4:
            continue
        chosen[str(path).lstrip("/")] = path.read_bytes()
        if sum(map(len, chosen.values())) >= size:
            yield chosen
            chosen = {}


class Place:
    """An engine, with a registry in the same network namespace."""

    def __init__(self, engine: HttpEngine, config: Path) -> None:
        self.engine = engine
        engine.launch()
        argv = [str(registries.BINARY), "serve", str(config)]
        log = config.with_name(f"{engine.name}-registry.log")
        self._registry = engine._space.run(argv, log, config.parent, {})

    def pull(self, tag: str) -> tuple[float, float]:
        """Pull the image. Return the seconds that this took, and the engine's CPU seconds."""
        before, start = procs.cpu_s(self.engine.processes()), time.monotonic()
        said = self.engine.api.ask("POST", f"/images/create?fromImage={NAME}&tag={tag}", b"")
        took = time.monotonic() - start
        if b'"error"' in said or b"Status:" not in said:
            raise Failed(f"{self.engine.name}: {said.splitlines()[-1].decode()}")
        return took, procs.cpu_s(self.engine.processes()) - before

    def forget(self) -> None:
        for tag in ("1", "2"):
            self.engine.api.ask("DELETE", f"/images/{NAME}:{tag}?force=1")

    def close(self) -> None:
        self._registry.kill()
        self._registry.wait()
        self.engine.close()


def fill(directory: Path) -> Path:
    """Store two images in a registry's directory. Only their top layers differ.

    Return the path of the registry's configuration file.
    """
    packed = [layer(found) for _, found in zip(range(LAYERS + 1), files(LAYER_BYTES), strict=False)]
    architecture = manifests.parse_platform().architecture
    with registries.running(directory) as registry:
        for tag, top in (("1", LAYERS - 1), ("2", LAYERS)):
            layers = [*packed[: LAYERS - 1], packed[top]]
            registry.push(TestImage(*layers, architecture=architecture), "large", tag)
    config = directory / "config.yml"
    settings = json.loads(config.read_text())
    settings["http"]["addr"] = f"127.0.0.1:{PORT}"
    config.write_text(json.dumps(settings))
    return config


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--peer", default="", choices=["", "docker"], help="measure Docker, too")
    parser.add_argument("--rounds", type=int, default=5, help="pulls of each kind (default: 5)")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pulls-", dir="/var/tmp") as name:
        base = Path(name)
        (base / "registry").mkdir()
        config = fill(base / "registry")
        places = [Place(Shoald("shoal", base / "shoal"), config)]
        try:
            if asked.peer:
                places.append(Place(Dockerd("docker", base / "docker"), config))
            measure(places, asked.rounds)
        finally:
            for place in places:
                place.close()


def measure(places: list[Place], rounds: int) -> None:
    found: dict[tuple[str, str], list[tuple[float, float]]] = {}
    for _ in range(rounds):
        for place in places:
            for what, tag in (("cold", "1"), ("one layer", "2")):
                found.setdefault((place.engine.name, what), []).append(place.pull(tag))
            place.forget()
    print(f"{'':10}{'':12}{'time':>8}{'best':>8}{'CPU':>8}")
    for (engine, what), times in found.items():
        clock, cpu = (sorted(column) for column in zip(*times, strict=True))
        middle = statistics.median(clock), clock[0], statistics.median(cpu)
        print(f"{engine:10}{what:12}" + "".join(f"{value:7.2f}s" for value in middle))


if __name__ == "__main__":
    main()
