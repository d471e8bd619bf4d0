"""Reads and rewrites the specs of services for a move. No function changes its arguments."""

import copy
import re
from collections import Counter
from collections.abc import Iterable, Mapping

from cli.client.hosts import DEFAULT_HOST
from cli.migrate.state import RECORD, STOPPED, Json, OriginalPlacement, TaskLocation, spec_labels
from common.model.extension_labels import (
    AUTOSCALE,
    BACKUP,
    PUBLISH_AT,
    PUBLISH_OVER,
    VOLUMES,
)

# Stops a global service. In Docker, it also keeps `service scale` from starting a second database.
NOWHERE = "node.id==stopped-by-shoal-migrate"
NO_ADDRESS = "0.0.0.0/32"  # as the value of PUBLISH_AT, it leaves the ports to Docker
DOCKER_SOCKETS = ("/var/run/docker.sock", "/run/docker.sock")
SHOAL_SOCKET = DEFAULT_HOST.removeprefix("unix://")
_REMOTE = ("nfs", "nfs4", "cifs", "smb3", "ceph")
_TEMPLATE = re.compile(r"\{\{\s*\.([\w.]+)\s*\}\}")


def container_spec(spec: Json) -> Json:
    found: Json = spec["TaskTemplate"].get("ContainerSpec") or {}
    return found


def networks(spec: Json) -> list[Json]:
    return spec["TaskTemplate"].get("Networks") or spec.get("Networks") or []


def constraints(spec: Json) -> list[str]:
    return (spec["TaskTemplate"].get("Placement") or {}).get("Constraints") or []


def referenced_objects(spec: Json) -> list[tuple[str, str]]:
    """Return kind and name of the networks, configs and secrets that a service uses."""
    found = [("network", network["Target"]) for network in networks(spec)]
    for kind in ("Config", "Secret"):
        found += [
            (kind.lower(), ref[f"{kind}Name"]) for ref in container_spec(spec).get(f"{kind}s") or ()
        ]
    return found


def replicas(spec: Json) -> int | None:
    """Return the number of replicas; None for a global service or a job."""
    mode = spec.get("Mode") or {"Replicated": {}}
    return int(mode["Replicated"].get("Replicas", 1)) if "Replicated" in mode else None


def is_job(spec: Json) -> bool:
    return bool({"ReplicatedJob", "GlobalJob"} & (spec.get("Mode") or {}).keys())


def ports(spec: Json, mode: str = "ingress") -> list[Json]:
    found = (spec.get("EndpointSpec") or {}).get("Ports") or ()
    return [port for port in found if (port.get("PublishMode") or "ingress") == mode]


def persistent_mounts(spec: Json) -> list[Json]:
    """Return the mounts with files that outlive a task: named volumes, and writable binds."""

    def has_data(mount: Json) -> bool:
        if mount.get("Type") == "bind":
            return not mount.get("ReadOnly") and mount["Source"] not in (
                *DOCKER_SOCKETS,
                SHOAL_SOCKET,
            )
        is_memory = _driver(mount)[1].get("type") == "tmpfs"
        return bool(mount.get("Source")) and not is_memory

    return list(filter(has_data, container_spec(spec).get("Mounts") or ()))


def writable_mount_sources(mounts: Iterable[Json]) -> frozenset[str]:
    """Return the sources of the writable mounts."""
    return frozenset(m["Source"] for m in mounts if m.get("Source") and not m.get("ReadOnly"))


def _driver(mount: Json) -> tuple[str, dict[str, str]]:
    config = (mount.get("VolumeOptions") or {}).get("DriverConfig") or {}
    return config.get("Name") or "local", config.get("Options") or {}


def _is_remote(mount: Json) -> bool:
    driver, options = _driver(mount)
    return driver != "local" or options.get("type") in _REMOTE


def auto_created_volumes(spec: Json) -> list[str]:
    """Return the volumes that a node creates empty if it lacks them. Names may be templates."""
    return [
        mount["Source"]
        for mount in persistent_mounts(spec)
        if mount.get("Type") != "bind" and _driver(mount) == ("local", {})
    ]


def expand_volume_template(source: str, spec: Json, place: TaskLocation) -> str:
    """Fill in the template in a volume's name. Ids stay, as they differ between the clusters."""
    known = {"Service.Name": spec["Name"], "Node.Hostname": place.node}
    known["Task.Slot"] = str(place.slot or "{{.Task.Slot}}")
    return _TEMPLATE.sub(lambda found: known.get(found[1], found[0]), source)


def volumes_on_nodes(spec: Json, record: OriginalPlacement) -> set[tuple[str, str]]:
    """Return node and name of the volumes that the tasks in `record` had."""
    sources = [mount["Source"] for mount in persistent_mounts(spec) if mount.get("Type") != "bind"]
    return {
        (at.node, expand_volume_template(name, spec, at))
        for at in record.places
        for name in sources
    }


def data_locations(spec: Json, places: Iterable[TaskLocation]) -> set[str]:
    """Name the volumes and directories of tasks at `places`, so that equal files get one name."""
    return {
        expand_volume_template(mount["Source"], spec, at)
        + ("" if _is_remote(mount) else f" on {at.node}")
        for at in places
        for mount in persistent_mounts(spec)
    }


def parallel_run_blocker(spec: Json) -> str:
    """Return what keeps a service from running in both clusters at once, or ""."""
    for mount in persistent_mounts(spec):
        return f"{'directory' if mount.get('Type') == 'bind' else 'volume'} {mount['Source']}"
    if any(port.get("PublishedPort") for port in ports(spec, "host")):
        return "a port with mode=host"
    return "the host's network" if ("network", "host") in referenced_objects(spec) else ""


def convert_for_shoal(spec: Json, names: Mapping[str, str], assigned: list[Json]) -> Json:
    """Return a spec of Docker's as Shoal needs it.

    `names` has the names of Docker's networks and nodes by id, `assigned` the service's ports.
    """
    spec = copy.deepcopy(spec)
    for network in networks(spec):
        network["Target"] = names.get(network["Target"], network["Target"])
    for kind in ("Config", "Secret"):
        for ref in container_spec(spec).get(f"{kind}s") or ():
            ref[f"{kind}ID"] = ""
    for mount in container_spec(spec).get("Mounts") or ():
        if mount.get("Type") == "bind" and mount["Source"] in DOCKER_SOCKETS:
            mount["Source"] = SHOAL_SOCKET
    for index, text in enumerate(found := constraints(spec)):
        if (by_id := re.fullmatch(r"\s*node\.id\s*([=!]=)\s*(\w+)\s*", text)) and by_id[2] in names:
            found[index] = f"node.hostname{by_id[1]}{names[by_id[2]]}"
    given = {(port.get("Protocol"), port.get("PublishedPort")) for port in ports(spec)}
    chosen = [
        port for port in assigned if (port["Protocol"], port.get("PublishedPort")) not in given
    ]
    for port in ports(spec):  # clients know the numbers that Docker has chosen
        same = [one for one in chosen if one | {"PublishedPort": 0} == port | {"PublishedPort": 0}]
        if same and not port.get("PublishedPort"):
            chosen.remove(same[0])
            port["PublishedPort"] = same[0].get("PublishedPort", 0)
    return spec


def pinning_constraints(spec: Json, record: OriginalPlacement, nodes: Iterable[str]) -> list[str]:
    """Return constraints that keep a service on those of `nodes` that have its files."""
    if not replicas(spec) or all(map(_is_remote, persistent_mounts(spec))):
        return []
    if len(record.nodes) == 1:
        return [f"node.hostname=={record.nodes[0]}"]
    return [f"node.hostname!={node}" for node in sorted(nodes) if node not in record.nodes]


def pin_to_nodes(spec: Json, record: OriginalPlacement, nodes: Iterable[str]) -> Json:
    """Return `spec` with its `pinning_constraints`.

    No node gets more tasks than one of them had.
    """
    new = [
        text for text in pinning_constraints(spec, record, nodes) if text not in constraints(spec)
    ]
    spec = _constrained(spec, [*constraints(spec), *new])
    if len(record.nodes) > 1 and replicas(spec) and persistent_mounts(spec):
        most = max(Counter(place.node for place in record.places).values())
        placement = spec["TaskTemplate"].setdefault("Placement", {})
        placement["MaxReplicas"] = min(placement.get("MaxReplicas") or most, most)
    return spec


def running_shoal_spec(
    spec: Json, record: OriginalPlacement, nodes: Iterable[str], *, is_open: bool
) -> Json:
    """Return the spec with which a service runs in Shoal. Docker keeps ports until `is_open`."""
    added = {RECORD: record.to_label()}
    if ports(spec):
        added[PUBLISH_OVER] = "on"
        if not is_open and not ports(spec, "host"):
            added[PUBLISH_AT] = NO_ADDRESS
    if auto_created_volumes(spec) and replicas(spec) == 1:
        added[VOLUMES] = spec_labels(spec).get(VOLUMES, "home")
    return pin_to_nodes(spec, record, nodes) | {"Labels": spec_labels(spec) | added}


def has_closed_ports(spec: Json) -> bool:
    return spec_labels(spec).get(PUBLISH_AT) == NO_ADDRESS


def with_open_ports(spec: Json, original: Json) -> Json:
    """Return `spec` with its ports open where those of `original` are."""
    kept = {name: text for name, text in spec_labels(spec).items() if name != PUBLISH_AT}
    own = {name: text for name, text in spec_labels(original).items() if name == PUBLISH_AT}
    return spec | {"Labels": kept | own}


def stopped_shoal_spec(spec: Json) -> Json:
    """Return `spec` without tasks, and without labels that would make Shoal start some."""
    kept = {
        k: text for k, text in spec_labels(spec).items() if not k.startswith((AUTOSCALE, BACKUP))
    }
    spec = spec | {"Labels": kept | {STOPPED: ""}}
    if replicas(spec) is None:
        return _constrained(spec, [*constraints(spec), NOWHERE])
    return _scaled(spec, 0)


def stopped_docker_spec(spec: Json, record: OriginalPlacement) -> Json:
    """Return `spec` without tasks. `spec_before_stop` undoes that."""
    spec = spec_before_stop(spec)
    added = {STOPPED: str(replicas(spec) or 0), RECORD: record.to_label()}
    spec = _constrained(spec, [*constraints(spec), NOWHERE])
    return _scaled(spec, 0) | {"Labels": spec_labels(spec) | added}


def is_marked_stopped(spec: Json) -> bool:
    return STOPPED in spec_labels(spec)


def spec_before_stop(spec: Json) -> Json:
    """Return the spec that a service of Docker had before it was stopped."""
    if (count := spec_labels(spec).get(STOPPED)) is None:
        return spec
    spec = _constrained(spec, [text for text in constraints(spec) if text != NOWHERE])
    kept = {name: text for name, text in spec_labels(spec).items() if name not in (STOPPED, RECORD)}
    return _scaled(spec, int(count) if count.isdecimal() else 0) | {"Labels": kept}


def with_force_update(spec: Json) -> Json:
    """Return `spec` so that its tasks are replaced."""
    template = spec["TaskTemplate"]
    return spec | {"TaskTemplate": template | {"ForceUpdate": template.get("ForceUpdate", 0) + 1}}


def _scaled(spec: Json, count: int) -> Json:
    return spec if replicas(spec) is None else spec | {"Mode": {"Replicated": {"Replicas": count}}}


def _constrained(spec: Json, texts: list[str]) -> Json:
    spec = copy.deepcopy(spec)
    placement = spec["TaskTemplate"].get("Placement") or {}
    placement.pop("Constraints", None)
    spec["TaskTemplate"]["Placement"] = placement | ({"Constraints": texts} if texts else {})
    return spec
