"""Finds when each step of a deployment in `bench.release` has ended, without changing the daemons.

The command notes its imports and requests. The other moments are the times of files and objects.
"""

import datetime as dt
from pathlib import Path

from lab.cluster import Cluster
from lab.machine import Machine

# The program `shoal`, which notes when it begins each import, when it sends each request, and when
# the answer begins
TRACED = """
import sys, time

imports = []

class Finder:
    def find_spec(name, *_):
        imports.append(f"{time.time()} {name}\\n")

sys.meta_path.insert(0, Finder)
from cli.client.connection import Connection
from cli.start import main

def request(self, method, url, *more, send=Connection.request):
    if Finder in sys.meta_path:
        sys.meta_path = [finder for finder in sys.meta_path if finder is not Finder]
        with open("imports", "w") as log:
            log.writelines(imports)
    began, answer = time.time(), send(self, method, url, *more)
    with open("requests", "a") as log:
        log.write(f"{began} {time.time()} {method} {url}\\n")
    return answer

Connection.request = request
main()
"""
# What the command has done when it begins to import a module
_BEFORE_IMPORT = {
    "cli.main": "ssh has started",
    "cli.commands.stacks.stack": "click is imported",
    "cli.commands.stacks.stack_project": "the command line is parsed",
    "common.compose.yaml_scalars": "YAML is imported",
}

Moments = dict[str, float]  # in seconds since 1970


def steps(cluster: Cluster, home: Path, began: float) -> Moments:
    """Return the seconds from `began` to each step of the last deployment from `home`."""
    moments = _of_imports(home) | _of_requests(home) | _of_image(cluster) | _of_tasks(cluster)
    return {name: moment - began for name, moment in moments.items()}


def _of_imports(home: Path) -> Moments:
    lines = map(str.split, (home / "imports").read_text().splitlines())
    times = {name: float(moment) for moment, name in lines}
    moments = {step: times[name] for name, step in _BEFORE_IMPORT.items()}
    moments["Python has started"] = min(times.values())
    moments["all modules are imported"] = max(times.values())
    return moments


def _of_requests(home: Path) -> Moments:
    moments: Moments = {}
    for line in (home / "requests").read_text().splitlines():
        sent, answered, _, url = line.split()
        moments.setdefault("the command has logged in", float(sent))
        moments.setdefault("the history is read", float(answered))
        if "checkOnly" in url:
            moments["the stack is read"] = float(sent)
            moments["the leader has checked it"] = float(answered)
        elif url.startswith("/build?"):
            moments["the sources are read"] = float(sent)
        elif url.startswith("/shoal/images/share"):
            moments["one manager has the image"] = float(sent)
    return moments


def _of_image(cluster: Cluster) -> Moments:
    builder, *others = cluster.machines
    manifest, layer = _new_files(builder)

    def first_copy(name: str) -> float:
        paths = (machine.state_dir / "images/shared/blobs" / name for machine in others)
        return min(_written(path) for path in paths if path.exists())

    return {
        "the layer is written": _written(builder.state_dir / "images/blobs/sha256" / layer),
        "the layer is unpacked": _unpacked(builder, layer),
        "the manifest is written": _written(builder.state_dir / "images/blobs/sha256" / manifest),
        "a second one has the manifest": first_copy(manifest),
        "a second one has the layer": first_copy(layer),
    }


def _new_files(builder: Machine) -> tuple[str, str]:
    """Return the file names of the deployed image's manifest, and of its newest layer."""
    image = builder.api.get("/services/app_web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    ids = builder.api.get(f"/images/{image}/json")["RootFS"]["Layers"]
    layers = (id.removeprefix("sha256:") for id in ids)
    return image.rpartition(":")[2], max(layers, key=lambda layer: _unpacked(builder, layer))


def _of_tasks(cluster: Cluster) -> Moments:
    _, layer = _new_files(cluster.machines[0])
    api, moments = cluster.machines[0].api, {}
    machines = {node["ID"]: node["Description"]["Hostname"] for node in cluster.nodes()}
    tasks = api.get("/tasks", filters={"service": ["app_web"], "desired-state": ["running"]})
    for number, task in enumerate(sorted(tasks, key=lambda task: _parsed(task["CreatedAt"])), 1):
        id = task["Status"]["ContainerStatus"]["ContainerID"]
        machine, created = cluster.machine(machines[task["NodeID"]]), _parsed(task["CreatedAt"])
        container = machine.api.get(f"/containers/{id}/json")
        moments[f"task {number} exists"] = created
        # The node that has built the image has unpacked it before.
        moments[f"task {number} has its files"] = max(created, _unpacked(machine, layer))
        moments[f"task {number} has its image"] = _parsed(container["Created"])
        moments[f"task {number} has started"] = _parsed(container["State"]["StartedAt"])
        moments[f"task {number} is healthy"] = _parsed(task["Status"]["Timestamp"])
    return moments


def _unpacked(machine: Machine, layer: str) -> float:
    return _written(machine.state_dir / "images/layers" / layer / "size")


def _written(path: Path) -> float:
    return path.stat().st_mtime


def _parsed(text: str) -> float:
    return dt.datetime.fromisoformat(text).timestamp()
