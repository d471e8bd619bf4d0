"""Keeps the containers of one engine, and finds them by id or name."""

import contextlib
import logging
import random
from collections.abc import Iterator

import msgspec

from common import random_names
from common.errors import Conflict, Invalid, NotFound
from worker.engine.config import container_settings
from worker.engine.model.container import Container, ContainerRecord, ContainerState

_log = logging.getLogger(__name__)


class NameRegistry:
    """The names of containers. A name is already reserved while its container is being created."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._ids: dict[str, str] = {}

    def find(self, name: str) -> str:
        """Return the id of the container with this name, or ""."""
        return self._ids.get(name, "")

    def reserve(self, name: str, container_id: str) -> str:
        """Reserve `name` for a container, and return it. If it is empty, choose a random name.

        Raises Conflict, Invalid.
        """
        chosen = (
            container_settings.check_name(name)
            if name
            else random_names.generate(self._rng, self._ids)
        )
        holder = self._ids.get(chosen, container_id)
        if holder != container_id:
            raise Conflict(
                f'Conflict. The container name "/{chosen}" is already in use by container '
                f'"{holder}". You have to remove (or rename) that container to be able to reuse '
                "that name."
            )
        self._ids[chosen] = container_id
        return chosen

    def release(self, name: str, container_id: str) -> None:
        if self._ids.get(name) == container_id:
            del self._ids[name]


class ContainerTable:
    """All containers that have been created, and not removed yet."""

    def __init__(self, rng: random.Random) -> None:
        self.names = NameRegistry(rng)
        self._by_id: dict[str, Container] = {}

    def __iter__(self) -> Iterator[Container]:
        return iter(self._by_id.values())

    def add(self, container: Container) -> None:
        """Add a new container, which has already taken its name."""
        self._by_id[container.id] = container

    def remove(self, container: Container) -> None:
        del self._by_id[container.id]
        self.names.release(container.name, container.id)
        container.removed = True

    def add_restored(self, record: ContainerRecord, state: ContainerState) -> Container:
        """Add a container of an earlier daemon.

        After disk damage, its name can be invalid, or taken by another container. In this case, it
        gets a new name.
        """
        for name in (record.name, f"{record.name}-{record.id[:12]}", record.id):
            with contextlib.suppress(Conflict, Invalid):
                self.names.reserve(name, record.id)
                break
        if name != record.name:
            _log.warning(
                "container %s is now called %s, because its name was invalid or taken",
                record.id[:12],
                name,
            )
            record = msgspec.structs.replace(record, name=name)
        container = self._by_id[record.id] = Container(record, state)
        return container

    def find(self, ref: str) -> Container:
        """Return the container `ref`. Raises NotFound, or Conflict if several containers match."""
        if ref in self._by_id:
            return self._by_id[ref]
        named = self._by_id.get(self.names.find(ref.removeprefix("/")))
        if named is not None:
            return named
        matches = [c for key, c in self._by_id.items() if ref and key.startswith(ref)]
        if not matches:
            raise NotFound(f"No such container: {ref}")
        if len(matches) > 1:
            raise Conflict(f"multiple containers found with id prefix {ref!r}; give more of it")
        return matches[0]

    def get(self, container_id: str) -> Container | None:
        return self._by_id.get(container_id)

    def oldest_first(self) -> list[Container]:
        """Return all containers, oldest first."""
        return sorted(self, key=lambda container: container.record.created_at)

    def running(self) -> list[Container]:
        """Return the running, paused and restarting containers, oldest first."""
        return [c for c in self.oldest_first() if c.has_process or c.state == "restarting"]
