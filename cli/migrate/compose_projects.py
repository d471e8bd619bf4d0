"""Shows the compose projects of this machine's Docker as services that can move.

The containers name their compose files, from which the specs come. A container's labels cannot
change, so a move marks it by a new name, which also has its restart policy: that is set to "no",
or the database would start with the next boot.
"""

import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from cli.client.client import Client
from cli.client.errors import ApiError, ignore_not_found
from cli.migrate import specs
from cli.migrate.state import (
    ClusterInventory,
    DockerService,
    Json,
    MigrationState,
    OriginalPlacement,
    StackObject,
    Task,
    TaskLocation,
    spec_labels,
)
from common.compose import project, stack_spec
from common.docker.image_reference import parse
from common.errors import Invalid
from common.model.extension_labels import DEPENDS_ON, STACK

PROJECT = "com.docker.compose.project"
_SERVICE = "com.docker.compose.service"
_MARKED = re.compile(r"/?(.+)\.in-shoal\.([a-z-]+)\.(\d+)")
_RESTARTS = (
    "has no `restart:`, so Shoal starts it again whenever it ends; if it is meant to run once, let "
    "it end before the move"
)


def stop_container(docker: Client, container: Json) -> None:
    """Mark a container, and stop it for good. Safe to repeat."""
    path = f"/containers/{container['Id']}"
    if not _MARKED.fullmatch(container["Name"]):
        policy = container["HostConfig"]["RestartPolicy"]
        mark = f".in-shoal.{policy['Name'] or 'no'}.{policy['MaximumRetryCount']}"
        docker.post(f"{path}/rename", name=container["Name"].lstrip("/") + mark)
    docker.post(f"{path}/update", {"RestartPolicy": {"Name": "no"}})
    docker.call("POST", f"{path}/stop", patient=True)


def start_container(docker: Client, container: Json) -> None:
    """Undo `stop_container`. Safe to repeat."""
    path, marked = f"/containers/{container['Id']}", _MARKED.fullmatch(container["Name"])
    if marked:
        policy = {"Name": marked[2], "MaximumRetryCount": int(marked[3])}
        docker.post(f"{path}/update", {"RestartPolicy": policy})
    docker.post(f"{path}/start")
    if marked:
        docker.post(f"{path}/rename", name=marked[1])


@dataclass
class _Files:
    """What the compose files of a project say."""

    services: dict[str, Json] = field(default_factory=dict)
    parts: list[StackObject] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class ComposeProjects:
    """Reads the containers each time, and the files of each project once."""

    def __init__(self, docker: Client, shoal: Client, node: str) -> None:
        self._docker = docker
        self._shoal = shoal
        self._node = node
        self._files: dict[str, _Files] = {}
        self._images: dict[tuple[Client, str], Json] = {}  # by daemon, and id or name

    def add_to_state(self, world: MigrationState) -> MigrationState:
        """Return `world` with the projects, and a task for each container outside the swarm."""
        groups: dict[tuple[str, str], list[Json]] = defaultdict(list)
        tasks, staying = [], []
        for container in self._containers():
            own = spec_labels(container["Config"])
            # `docker run` inherits the project and the service from an image that Compose built.
            if PROJECT in own and own.get("com.docker.compose.oneoff") == "False":
                groups[own[PROJECT], f"{own[PROJECT]}_{own[_SERVICE]}"].append(container)
            else:
                tasks.append(self._task(f"container {container['Name'][1:]}", 0, container))
                staying.append(container)
        olds, parts = dict(world.old), dict(world.old_parts)
        problems: dict[str, list[str]] = {}
        notes: dict[str, list[str]] = {}
        live = {name for (_, name), found in groups.items() if any(map(_takes_part, found))}
        shown = {name for name, service in groups if service in live or service in world.new}
        for (name, service), found in sorted(groups.items()):
            if name not in shown:  # its files may be long gone
                continue
            if name not in self._files:
                newest = max(
                    (c for (p, _), cs in groups.items() if p == name for c in cs), key=_age
                )
                self._files[name] = _read(name, spec_labels(newest["Config"]))
            files = self._files[name]
            mine = problems.setdefault(name, list(files.problems))
            notes.setdefault(name, list(files.notes))
            parts = {(part.kind, part.name): part for part in files.parts} | parts
            mine += (
                f"{service}: is stopped, but starts with Docker's next start: run `docker start "
                f"{one['Name'][1:]}`, or `docker update --restart=no {one['Name'][1:]}`"
                for one in filter(_wakes_up, found)
            )
            found = list(filter(_takes_part, found)) or found
            tasks += [self._task(service, slot, one) for slot, one in enumerate(found, 1)]
            notes[name] += (n for n in _left_behind(found[0], staying) if n not in notes[name])
            if service in olds:
                mine.append(f"{service}: is both in the swarm and in a compose project: remove one")
            elif service in files.services:
                old = self._old(name, files.services[service], found, live)
                lost = _mismatches(old.spec, found[0], self._variables(found[0]["Image"]))
                why = (*lost, *self._other_image(found[0]), *_unfinished(files, found))
                olds[service] = replace(old, mismatches=why)
                if found[0]["State"]["Running"] and "RestartPolicy" not in old.spec["TaskTemplate"]:
                    notes[name].append(f"{service}: {_RESTARTS}")
                if service in live:
                    mine += (f"{service}: {text}" for text in _changed_mounts(old.spec, found[0]))
            elif service in live and not files.problems:
                mine.append(f"{service}: is not in the compose file: remove its container")
        return replace(
            world,
            docker=ClusterInventory(world.docker.nodes, (*world.docker.tasks, *tasks)),
            old=olds,
            old_parts=parts,
            problems=problems,
            notes=notes,
        )

    def _containers(self) -> Iterator[Json]:
        for listed in sorted(self._docker.get("/containers/json", all=True), key=lambda c: c["Id"]):
            if "com.docker.swarm.task.id" not in spec_labels(listed):
                try:
                    yield self._docker.get(f"/containers/{listed['Id']}/json")
                except ApiError as error:
                    if error.status != 404:
                        raise

    def _image(self, daemon: Client, name: str) -> Json:
        if (daemon, name) not in self._images:
            self._images[daemon, name] = (
                ignore_not_found(lambda: daemon.get(f"/images/{name}/json")) or {}
            )
        return self._images[daemon, name]

    def _pinned(self, container: Json) -> str:
        """Return a name under which Shoal runs exactly the image of `container`."""
        name: str = container["Config"]["Image"]
        copy = self._image(self._shoal, container["Image"])
        if not copy or "@" in name:
            return name
        # For a tag that came from a registry, a task would pull the newest version.
        with contextlib.suppress(Invalid):  # the name is an id
            for known in map(parse, copy.get("RepoDigests") or ()):
                if known.repository == parse(name).repository:
                    return f"{name}@{known.digest}"
        return name if self._image(self._shoal, name).get("Id") == copy["Id"] else str(copy["Id"])

    def _variables(self, image: str) -> list[str]:
        return (self._image(self._docker, image).get("Config") or {}).get("Env") or []

    def _other_image(self, container: Json) -> Iterator[str]:
        """Yield a line if a move would change the version, which a database may not survive."""
        name, id = container["Config"]["Image"], container["Image"]
        if self._image(self._docker, name).get("Id", id) != id:
            yield (
                f"{name} is no longer the image that it runs: run `docker tag {id} {name}` and "
                "`shoal migrate node`, or update it with `docker compose up -d --force-recreate`"
            )
        elif not self._image(self._shoal, id):
            yield f"image {name}, as it runs now, was not taken over: run `shoal migrate node`"

    def _task(self, service: str, slot: int, container: Json) -> Task:
        state = container["State"]
        health = (state.get("Health") or {}).get("Status", "healthy")
        if not state["Running"]:
            word = "failed" if state["ExitCode"] else "complete"
        else:
            # matches text: Docker's states of health
            word = "running" if health == "healthy" and not state["Restarting"] else "starting"
        files = specs.writable_mount_sources(_mounts(container))
        return Task(
            service, slot, self._node, word, state["Running"], error=state["Error"], files=files
        )

    def _old(self, name: str, given: Json, containers: list[Json], live: set[str]) -> DockerService:
        template, own = given["TaskTemplate"], {STACK: name}
        box = template["ContainerSpec"]
        box = box | {"Image": self._pinned(containers[0]), "Labels": spec_labels(box) | own}
        own = own | spec_labels(given)
        waits = own.pop(DEPENDS_ON, "").split(",")  # nothing can wait for what is left out
        if waits := [w for w in waits if {w.split(":")[0], f"{name}_{w.split(':')[0]}"} & live]:
            own[DEPENDS_ON] = ",".join(waits)
        spec = given | {"Labels": own, "TaskTemplate": template | {"ContainerSpec": box}}
        spec["Mode"] = {"Replicated": {"Replicas": len(containers)}}
        marked = [bool(_MARKED.fullmatch(one["Name"])) for one in containers]
        places = tuple(TaskLocation(slot + 1, self._node) for slot in range(len(containers)))
        return DockerService(
            name=given["Name"],
            stack=name,
            spec=specs.convert_for_shoal(spec, {}, []),
            record=OriginalPlacement(places) if any(marked) else None,
            is_stopped=all(marked) and all(map(_is_stopped, containers)),
            containers=tuple(containers),
        )


def _age(container: Json) -> str:
    return str(container["Created"])


def _takes_part(container: Json) -> bool:
    return bool(container["State"]["Running"] or _MARKED.fullmatch(container["Name"]))


def _left_behind(container: Json, staying: list[Json]) -> Iterator[str]:
    """Yield a line for each of `staying` that shares a network with `container`."""

    def networks(one: Json) -> set[str]:
        names = (one.get("NetworkSettings") or {}).get("Networks") or ()
        return set(names) - {"host", "bridge", "none"} if one["State"]["Running"] else set()

    for other in staying:
        for name in sorted(networks(container) & networks(other)):
            yield (
                f"network {name}: does not reach container {other['Name'][1:]}, which stays in "
                "Docker; to move it, too, first add it to the compose file"
            )


def _unfinished(files: _Files, containers: list[Json]) -> Iterator[str]:
    """Yield a line for each running container whose end another service waits for."""
    waits = ",".join(spec_labels(spec).get(DEPENDS_ON, "") for spec in files.services.values())
    for one in containers:
        own = spec_labels(one["Config"])
        conditions = {f"{start}{own[_SERVICE]}:completed" for start in ("", f"{own[PROJECT]}_")}
        if one["State"]["Running"] and conditions.intersection(waits.split(",")):
            yield f"is meant to run once, and has not ended: run `docker wait {one['Name'][1:]}`"


def _wakes_up(container: Json) -> bool:
    """Whether a container that a move leaves out would run again after the next boot."""
    policy = container["HostConfig"]["RestartPolicy"]["Name"]
    has_failed = policy == "on-failure" and container["State"]["ExitCode"] != 0
    return not _takes_part(container) and (policy == "always" or has_failed)


def _is_stopped(container: Json) -> bool:
    policy = container["HostConfig"]["RestartPolicy"]["Name"]
    return not container["State"]["Running"] and policy in ("", "no")


def _mounts(container: Json) -> list[Json]:
    """Return the mounts of a container as those of a service."""
    return [
        {
            "Type": mount["Type"],
            "Source": mount.get("Name") or mount["Source"],
            "Target": mount["Destination"],
            "ReadOnly": not mount["RW"],
        }
        for mount in container["Mounts"] or ()
        if mount["Type"] != "tmpfs"
    ]


def _sources(spec: Json) -> dict[str, str]:
    """Return the sources of a service's mounts by their targets, without anonymous volumes."""
    mounts = (
        mount for mount in specs.container_spec(spec).get("Mounts") or () if mount.get("Source")
    )
    return {
        os.path.normpath(mount["Target"]): os.path.normpath(mount["Source"]) for mount in mounts
    }


def _changed_mounts(spec: Json, container: Json) -> Iterator[str]:
    """Yield where a service of `spec` mounts something else than `container`."""
    wanted = _sources(spec)
    for mount in _mounts(container):
        source, target = os.path.normpath(mount["Source"]), mount["Target"]
        if source not in specs.DOCKER_SOCKETS and wanted.get(target, source) != source:
            yield f"has {source} at {target}, unlike its compose file: write that there"
    present = {os.path.normpath(mount["Target"]) for mount in _mounts(container)}
    for mount in specs.persistent_mounts(spec):
        if (target := os.path.normpath(mount["Target"])) not in present:
            yield (
                f"Docker's container lacks {mount['Source']} at {target}, unlike its compose file: "
                "remove the mount there"
            )


def _mismatches(spec: Json, container: Json, of_image: list[str]) -> Iterator[str]:
    """Yield where a service of `spec` would lack files or variables of `container`."""
    covered = set(_sources(spec))
    for kind, base in (("Secrets", "/run/secrets"), ("Configs", "/")):  # Compose mounts them
        names = (one["File"]["Name"] for one in specs.container_spec(spec).get(kind) or ())
        covered |= {os.path.normpath(os.path.join(base, name)) for name in names}
    for mount in container["Mounts"] or ():
        source, target = mount.get("Name") or mount["Source"], mount["Destination"]
        if target in covered or mount["Type"] == "tmpfs":
            continue
        if not re.fullmatch("[0-9a-f]{64}", source):
            yield f"has {source} at {target}, unlike its compose file: write that there"
        elif any(Path(mount["Source"]).glob("*")):
            yield (
                "has files in an anonymous volume: in the compose file, mount a volume at "
                f"{target} with `external: true` and `name: {source}`"
            )
    present = _values(container["Config"]["Env"] or [])
    coming = _values([*of_image, *(specs.container_spec(spec).get("Env") or ())])
    for name in sorted(present.keys() | coming.keys()):
        if present.get(name) != coming.get(name):
            yield (
                f"variable {name} would get another value: set the variables that `docker compose "
                "up` had, or run that again"
            )


def _values(variables: list[str]) -> dict[str, str | None]:
    """Return the last value of each variable. A bare name unsets it."""
    parts = (text.partition("=") for text in variables)
    return {name: value if sign else None for name, sign, value in parts}


def _read(name: str, own: dict[str, str]) -> _Files:
    """Read the files that the labels `own` of a container name."""

    def paths(label: str) -> tuple[Path, ...]:
        return tuple(map(Path, filter(None, own.get(f"{PROJECT}.{label}", "").split(","))))

    directory = Path(own.get(f"{PROJECT}.working_dir", "/"))
    request = project.LoadOptions(directory, paths("config_files"), paths("environment_file"), name)
    if not request.files or project.STDIN in request.files:
        return _Files(problems=[f"{name}: its containers name no file: run `docker compose up`"])
    try:
        found = project.load_project(request, dict(os.environ), Path.read_bytes)
        spec = stack_spec.convert_stack(found, name, ("*",))
    except Invalid as error:
        return _Files(problems=[f"{name}: {line.strip()}" for line in str(error).splitlines()])
    parts = [
        StackObject(kind, part["Name"], part | {"Labels": spec_labels(part) | {STACK: name}})
        for kind in ("network", "config", "secret")
        for part in spec.get(f"{kind.capitalize()}s") or ()
    ]
    services = {service["Name"]: service for service in spec["Services"]}
    return _Files(services, parts, notes=[f"{name}: {note}" for note in found.notes])
