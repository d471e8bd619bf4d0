"""A registry on a lab's switch, where it outlasts the reboots of the machines."""

import json
import threading

from lab.api import wait_until
from lab.cluster import SUBNET, Cluster
from lab.namespaces import LabError
from tests.support.registry import BINARY, TestImage, digest

REGISTRY = f"{SUBNET[-2]}:5000"


class SwitchRegistry:
    """Runs docker-registry until the switch ends.

    Only the lab can reach it, so images are written straight into its storage.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._switch = cluster.switch
        self._directory = cluster.directory / "registry"
        self._lock = threading.Lock()

    def start(self) -> None:
        if BINARY is None:
            raise LabError("the life cycles need a registry: apt-get install docker-registry")
        config = {
            "version": 0.1,
            "log": {"level": "error", "accesslog": {"disabled": True}},
            "storage": {"filesystem": {"rootdirectory": str(self._directory)}},
            "http": {"addr": REGISTRY, "secret": "x"},
        }
        self._directory.mkdir()
        file = self._directory / "config.yml"
        file.write_text(json.dumps(config))
        start = 'setsid --fork "$0" serve "$1" >"$1.log" 2>&1'
        self._switch.run(["sh", "-c", start, BINARY, str(file)])
        ask = ["busybox", "wget", "-Y", "off", "-qO-", f"http://{REGISTRY}/v2/"]
        wait_until(lambda: bool(self._switch.run(ask)), "the registry answers", 60, 0.2)

    def push(self, image: TestImage, repository: str, tag: str) -> None:
        manifest = digest(image.manifest)
        for name, data in (image.blobs | {manifest: image.manifest}).items():
            hexadecimal = name.removeprefix("sha256:")
            self._write(f"blobs/sha256/{hexadecimal[:2]}/{hexadecimal}/data", data)
            kind = "_manifests/revisions" if name == manifest else "_layers"
            link = f"repositories/{repository}/{kind}/sha256/{hexadecimal}/link"
            self._write(link, name.encode())
        link = f"repositories/{repository}/_manifests/tags/{tag}/current/link"
        self._write(link, manifest.encode())

    def _write(self, name: str, data: bytes) -> None:
        path = self._directory / "docker/registry/v2" / name
        with self._lock:  # projects share their layers, and one of them may be pulling
            if not path.exists() or path.read_bytes() != data:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(data)
