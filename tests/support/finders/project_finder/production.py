"""Reads what the services of the stack see, from the node's disk and the store."""

from pathlib import Path

from common.compose.env_store import stored_env_values
from common.model import project_mounts
from common.model.service import Service
from common.model.stack import Stack
from common.model.stack_inputs import PROJECT
from common.model.task import TaskState
from tests.support.finders.project_finder.cluster import Cluster
from tests.support.finders.project_finder.facts import Production
from tests.support.finders.project_finder.node import Container, archives_of, read_files
from tests.support.finders.project_finder.project import MOUNT_AT, PASSED

_SERVICE_OF_IMAGE = {"web": "web", "postgres": "db", "worker": "worker"}


class Observer:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def look(self) -> Production:
        seen = Production(sent=self._sent())
        for container in self._cluster.node.started:
            for point in container.record.mounts:
                if point.name and point.name not in seen.volumes:
                    files = read_files(str(Path(point.source, point.subpath)))
                    seen.volumes[point.name] = _named(MOUNT_AT[point.destination], files)
        for service, container in self._containers().items():
            seen.images[service] = container.spec.image
            for point in container.record.mounts:
                mount = MOUNT_AT[point.destination]
                volume = seen.mounted[mount] = point.name or f"copy of {mount}"
                if not point.name:
                    seen.volumes[volume] = _named(mount, container.copies[point.destination])
            if service == "web":
                pairs = (line.partition("=") for line in container.spec.env)
                seen.env = {name: value for name, _, value in pairs if value}
        return seen

    def _sent(self) -> dict[tuple[str, str], str]:
        view = self._cluster.store.view()
        sent = {}
        for service in view.all(Service):
            spec = service.spec.task_template.container_spec
            assert spec is not None
            volumes = {mount.target: mount.source for mount in spec.mounts}
            archives = archives_of(spec, view)
            for mount in project_mounts.from_spec(spec):
                for file in project_mounts.unpack([archives[name] for name in mount.secrets]):
                    name = f"{MOUNT_AT[mount.target]}/{file.path}".removesuffix("/")
                    if file.data is not None:
                        sent[volumes.get(mount.target, ""), name] = file.data.decode()
        return sent

    def _containers(self) -> dict[str, Container]:
        """Return the running container of each service, or else the one that ran last."""
        view = self._cluster.store.view()
        started = [
            each for each in self._cluster.node.started if view.get(Service, each.service_id)
        ]
        started.sort(key=lambda container: container.state is TaskState.RUNNING)
        return {_SERVICE_OF_IMAGE[each.spec.image.partition(":")[0]]: each for each in started}

    def path_of(self, name: str) -> Path | None:
        """Return where the file `name` of a running service is on the node."""
        mount, _, rest = name.partition("/")
        for container in self._containers().values():
            for point in container.record.mounts:
                if MOUNT_AT[point.destination] == mount and container.state is TaskState.RUNNING:
                    return Path(point.source, point.subpath, rest)
        return None

    def is_only_in_project_file(self, name: str) -> bool:
        """Whether a variable is stored for ${NAME}, although services get it through env_file:."""
        stacks = self._cluster.store.view().all(Stack)
        files = (stored_env_values(stack.inputs)[PROJECT] for stack in stacks if stack.inputs)
        return any(name in file for file in files) and name not in self.stored_values()

    def stored_values(self) -> dict[str, str]:
        """Return the stored variables, each from the file through which the services get it."""
        (stack,) = self._cluster.store.view().all(Stack)
        assert stack.inputs is not None
        files = stored_env_values(stack.inputs)
        values = {name: text for name, text in files.pop(PROJECT).items() if name not in PASSED}
        for file in files.values():
            values |= {name: text for name, text in file.items() if name in PASSED}
        return values


def _named(mount: str, files: dict[str, str]) -> dict[str, str]:
    return {mount + path: text for path, text in files.items()}
