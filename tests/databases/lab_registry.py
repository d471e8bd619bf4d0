"""A registry with the lab's stand-ins, which runs on the switch, so it outlasts each machine."""

import contextlib
import json
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

from lab import stand_ins
from lab.api import wait_until
from lab.cluster import Cluster
from lab.switch import outside
from tests.support import registry

PORT = 5000


class LabRegistry:
    """Machines pull from `host`. Images are pushed to a twin on loopback, with the same files."""

    def __init__(self, host: str, twin: registry.Registry) -> None:
        self.host = host
        self._twin = twin

    def push(self, recipe: stand_ins.Recipe, build: int) -> None:
        """Point the tag of `recipe` at an image with the file /build, which has `build`."""
        with tarfile.open(stand_ins.cached(recipe, stand_ins.cache_directory())) as archive:
            [manifest] = json.load(archive.extractfile("manifest.json"))
            config = json.load(archive.extractfile(manifest["Config"]))
            layers = [archive.extractfile(name).read() for name in manifest["Layers"]]
        layers.append(registry.layer({"build": str(build).encode()}))
        image = registry.TestImage(*layers, architecture=config["architecture"], **config["config"])
        self._twin.push(image, *recipe.name.split(":"))


@contextlib.contextmanager
def running(cluster: Cluster, directory: Path) -> Iterator[LabRegistry]:
    host = f"{cluster.switch.address.ip}:{PORT}"
    with registry.running(directory) as twin:
        config = json.loads((directory / "config.yml").read_text())
        config["http"]["addr"] = host
        (directory / "lab.yml").write_text(json.dumps(config))
        command = cluster.switch.enter([str(registry.BINARY), "serve", str(directory / "lab.yml")])
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            ask = ["curl", "--noproxy", "*", "-fsS", f"http://{host}/v2/"]
            wait_until(lambda: bool(outside(cluster.switch, ask)), "the registry answers", 60)
            yield LabRegistry(host, twin)
        finally:
            process.terminate()
            process.wait()
