"""Reads what the services of the stack see, from the node's disk and the store."""

import os
from pathlib import Path

from common.compose.env_store import stored_env_values
from common.model import project_mounts
from common.model.secret import Secret
from common.model.service import Service
from common.model.stack import Stack
from common.model.stack_inputs import PROJECT
from common.model.task import ContainerSpec
from manager.store.view import View
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.shim import Process
from tests.support.finders.project_finder.facts import Production
from tests.support.finders.project_finder.project import MOUNT_AT, PASSED

_SERVICE_OF_IMAGE = {"web": "web", "postgres": "db", "worker": "worker"}


class Observer:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._copies: dict[tuple[Process, str], dict[str, str]] = {}  # by process and target
        cluster.on_start = self._read_copies

    def _read_copies(self, process: Process) -> None:
        """Read them at the start, because they are deleted with the task."""
        for point in process.record.mounts:
            if not point.name:
                self._copies[process, point.destination] = _read_files(point.source)

    def look(self) -> Production:
        seen = Production(sent=self._sent())
        for container in self._cluster.started:
            for point in container.record.mounts:
                if point.name and point.name not in seen.volumes:
                    files = _read_files(str(Path(point.source, point.subpath)))
                    seen.volumes[point.name] = _named(MOUNT_AT[point.destination], files)
        for service, container in self._containers().items():
            seen.images[service] = container.image
            for point in container.record.mounts:
                mount = MOUNT_AT[point.destination]
                volume = seen.mounted[mount] = point.name or f"copy of {mount}"
                if not point.name:
                    seen.volumes[volume] = _named(mount, self._copies[container, point.destination])
            if service == "web":
                seen.env = {name: value for name, value in container.env.items() if value}
        return seen

    def _sent(self) -> dict[tuple[str, str], str]:
        view = self._cluster.view()
        sent = {}
        for service in view.all(Service):
            spec = service.spec.task_template.container_spec
            assert spec is not None
            volumes = {mount.target: mount.source for mount in spec.mounts}
            archives = _archives_of(spec, view)
            for mount in project_mounts.from_spec(spec):
                for file in project_mounts.unpack([archives[name] for name in mount.secrets]):
                    name = f"{MOUNT_AT[mount.target]}/{file.path}".removesuffix("/")
                    if file.data is not None:
                        sent[volumes.get(mount.target, ""), name] = file.data.decode()
        return sent

    def _containers(self) -> dict[str, Process]:
        """Return the running container of each service, or else the one that ran last."""
        view = self._cluster.view()
        started = [each for each in self._cluster.started if view.find(Service, name=each.service)]
        started.sort(key=lambda container: container.is_running)
        return {_SERVICE_OF_IMAGE[each.image.partition(":")[0]]: each for each in started}

    def path_of(self, name: str) -> Path | None:
        """Return where the file `name` of a running service is on the node."""
        mount, _, rest = name.partition("/")
        for container in self._containers().values():
            for point in container.record.mounts:
                if MOUNT_AT[point.destination] == mount and container.is_running:
                    return Path(point.source, point.subpath, rest)
        return None

    def is_only_in_project_file(self, name: str) -> bool:
        """Whether a variable is stored for ${NAME}, although services get it through env_file:."""
        stacks = self._cluster.view().all(Stack)
        files = (stored_env_values(stack.inputs)[PROJECT] for stack in stacks if stack.inputs)
        return any(name in file for file in files) and name not in self.stored_values()

    def stored_values(self) -> dict[str, str]:
        """Return the stored variables, each from the file through which the services get it."""
        (stack,) = self._cluster.view().all(Stack)
        assert stack.inputs is not None
        files = stored_env_values(stack.inputs)
        values = {name: text for name, text in files.pop(PROJECT).items() if name not in PASSED}
        for file in files.values():
            values |= {name: text for name, text in file.items() if name in PASSED}
        return values


def _named(mount: str, files: dict[str, str]) -> dict[str, str]:
    return {mount + path: text for path, text in files.items()}


def _read_files(top: str) -> dict[str, str]:
    """Return the texts below `top`, by paths that begin with a slash. A single file's is empty."""
    if os.path.isfile(top):
        return {"": Path(top).read_text()}
    paths = (f"{directory}/{name}" for directory, _, names in os.walk(top) for name in names)
    return {path.removeprefix(top): Path(path).read_text() for path in sorted(paths)}


def _archives_of(spec: ContainerSpec, view: View) -> dict[str, bytes]:
    archives = {}
    for reference in spec.secrets:
        secret = view.get(Secret, reference.secret_id)
        assert secret is not None
        assert reference.file is not None
        archives[reference.file.name.removeprefix(project_mounts.ARCHIVES)] = secret.spec.data
    return archives
