"""Writes objects of all kinds to a cluster through its API, and reads what is stored there."""

import base64
import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lab import images
from lab.api import wait_until
from lab.machine import Machine
from tests.support.fakes import fake_csi

_ACCESS = {"Scope": "multi", "Sharing": "all", "MountVolume": {}}


@contextlib.contextmanager
def storage_plugin(machine: Machine, directory: Path) -> Iterator[None]:
    """Run the storage plugin `fake` on `machine`, which cluster volumes need."""
    socket = machine.run_dir / "csi" / "fake.sock"
    command = [sys.executable, "-P", fake_csi.__file__, str(socket), str(directory)]
    with machine.popen(command) as plugin:
        try:
            yield
        finally:
            plugin.kill()


def _has_plugin(manager: Machine) -> bool:
    return any(node["Description"].get("CSIInfo") for node in manager.api.get("/nodes"))


def write(machine: Machine, name: str) -> None:
    """Create one object of each kind through the API of `machine`, and change an existing one.

    Names begin with `name`. Each service has at most one task.
    """
    wait_until(lambda: _has_plugin(machine), "the cluster knows a storage plugin", 30)
    api = machine.api
    data, newer_data = (base64.b64encode(text.encode()).decode() for text in (name, name * 2))
    secret = {"Name": f"{name}-secret", "Data": data, "Labels": {"team": "shop"}}
    secret_id = api.post("/secrets/create", secret)["ID"]
    api.post(f"/secrets/{secret_id}/versions", secret | {"Data": newer_data})
    api.post("/configs/create", {"Name": f"{name}-config", "Data": data})
    network = {"Name": f"{name}-network", "Driver": "overlay", "Attachable": True}
    api.post("/networks/create", network)
    volume = {
        "Name": f"{name}-volume",
        "Driver": "fake",
        "ClusterVolumeSpec": {"AccessMode": _ACCESS},
    }
    api.post("/volumes/create", volume)
    service = _service(f"{name}-replicated", f"{name}-network")
    api.post("/services/create", service | {"Mode": {"Replicated": {"Replicas": 1}}})
    job = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
    api.post("/services/create", _service(f"{name}-job", f"{name}-network", "true") | {"Mode": job})
    everywhere = _service(f"{name}-global", f"{name}-network")
    everywhere["TaskTemplate"]["Placement"] = {"Constraints": ["node.labels.no == 1"]}
    api.post("/services/create", everywhere | {"Mode": {"Global": {}}})
    stack = {
        "Name": f"{name}-stack",
        "Services": [_service(f"{name}-stack_web", f"{name}-stack_net")],
        "Networks": [{"Name": f"{name}-stack_net", "Driver": "overlay"}],
        "Source": "services: {}",
    }
    api.post(f"/shoal/stacks/{name}-stack", stack)
    _change_labels(machine, name)


def _service(name: str, network: str, *command: str) -> dict[str, Any]:
    container = {
        "Image": images.web_name(1),
        "Command": command or ("sleep", "100000"),
        "StopSignal": "SIGKILL",
        "Healthcheck": {"Test": ["NONE"]},
    }
    task = {"ContainerSpec": container, "Networks": [{"Target": network}]}
    return {"Name": name, "Labels": {"made": "here"}, "TaskTemplate": task}


def _change_labels(machine: Machine, value: str) -> None:
    """Change a label of the cluster, of each node and of each service."""
    api = machine.api
    cluster = api.get("/swarm")
    cluster["Spec"]["Labels"] = cluster["Spec"].get("Labels", {}) | {"written": value}
    api.post("/swarm/update", cluster["Spec"], version=cluster["Version"]["Index"])
    for kind in ("nodes", "services"):
        for found in api.get(f"/{kind}"):
            found["Spec"]["Labels"] = (found["Spec"].get("Labels") or {}) | {"written": value}
            version = found["Version"]["Index"]
            api.post(f"/{kind}/{found['ID']}/update", found["Spec"], version=version)


def stored(machine: Machine) -> dict[str, Any]:
    """Return the specs of all objects in the cluster that users created, by kind and id."""
    api = machine.api
    found = {
        "cluster": {"Spec": api.get("/swarm")["Spec"], "Tokens": api.get("/swarm")["JoinTokens"]}
    }
    for kind in ("nodes", "services", "secrets", "configs"):
        found |= {f"{kind} {one['ID']}": one["Spec"] for one in api.get(f"/{kind}")}
    for one in api.get("/networks", filters={"scope": ["swarm"]}):
        found[f"networks {one['Id']}"] = {key: one[key] for key in ("Name", "Driver", "IPAM")}
    for one in api.get("/volumes")["Volumes"] or ():
        if "ClusterVolume" in one:
            found[f"volumes {one['ClusterVolume']['ID']}"] = one["ClusterVolume"]["Spec"]
    found |= {f"stacks {one['Name']}": one for one in api.get("/shoal/stacks")}
    return found
