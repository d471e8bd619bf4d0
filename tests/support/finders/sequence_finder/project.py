"""The project that the sequences edit and deploy."""

from collections import Counter
from collections.abc import Collection
from typing import Any

import yaml

from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.registry import Program

# Each has the services that it needs, directly or through others. They come before it.
NEEDS = {"db": (), "migrate": ("db",), "web": ("db", "migrate"), "worker": ("db",)}
FEATURES = ("migrate", "global", "replicas", "mounts", "envfile", "nodes")
VARIABLES = ("LEVEL", "QUEUE", "COLOUR")  # of two services, of the worker, and of web
FILES = ("key", "app.conf", "jobs.conf", "worker.env")
DATA = "/var/lib/postgresql/data"
READ_PATHS = ("/run/secrets/key", "/etc/app.conf", "/etc/jobs.conf", f"{DATA}/rows")


def service_names(features: Collection[str]) -> list[str]:
    return [name for name in NEEDS if name != "migrate" or name in features]


class Project:
    """A checkout, in which each edit counts something up."""

    def __init__(self, cluster: SimulatedCluster, features: Collection[str]) -> None:
        self.services = service_names(features)
        self._cluster = cluster
        self._features = features
        self._edits = Counter[str]()
        self._tags = Counter[str]()
        for service in self.services:
            self.push(service)
        self._write()

    def edit(self, name: str) -> None:
        """Change a service's entry, a variable of .env, or a file."""
        self._edits[name] += 1
        self._write()

    def tag(self, service: str) -> None:
        self._tags[service] += 1
        self.push(service)
        self._write()

    def push(self, service: str) -> None:
        """Move the tag that the file names to a new image."""
        program = Program(exits_after_s=0.1) if service == "migrate" else Program()
        self._cluster.registry.push(self._image(service), program)

    def _image(self, service: str) -> str:
        return f"{'postgres' if service == 'db' else service}:16.{self._tags[service]}"

    def _write(self) -> None:
        tree = {
            "services": self._entries(),
            "volumes": {"data": None},
            "secrets": {"key": {"file": "./key"}},
        }
        files = {name: f"VERSION={self._edits[name]}\n" for name in FILES}
        files[".env"] = "".join(f"{name}=file{self._edits[name]}\n" for name in VARIABLES)
        self._cluster.write(files | {"compose.yaml": yaml.dump(tree, Dumper=yaml.CSafeDumper)})

    def _entries(self) -> dict[str, Any]:
        entries: dict[str, Any] = {
            name: {"image": self._image(name), "environment": {"EDIT": str(self._edits[name])}}
            for name in self.services
        }
        entries["db"]["volumes"] = [f"data:{DATA}"]
        web, worker = entries["web"], entries["worker"]
        for entry, own in ((web, "COLOUR"), (worker, "QUEUE")):
            entry["environment"] |= {"LEVEL": "${LEVEL}", own: f"${{{own}}}"}
            entry["depends_on"] = {"db": {"condition": "service_started"}}
            entry["secrets"] = ["key"]
        if "migrate" in self._features:
            entries["migrate"]["depends_on"] = ["db"]
            web["depends_on"]["migrate"] = {"condition": "service_completed_successfully"}
        if "global" in self._features:
            worker["deploy"] = {"mode": "global"}
        if "sidecar" in self._features:
            for name in entries.keys() & {"worker", "migrate"}:
                entries[name]["network_mode"] = "service:db"
        if "replicas" in self._features:
            web["deploy"] = {"replicas": 2}
        if "mounts" in self._features:
            web["volumes"] = ["./app.conf:/etc/app.conf:ro"]
            worker["volumes"] = [*web["volumes"], "./jobs.conf:/etc/jobs.conf:ro"]
        if "envfile" in self._features:
            worker["env_file"] = "worker.env"
        return entries
