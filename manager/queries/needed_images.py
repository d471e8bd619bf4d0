"""Finds the shared images that the cluster still needs. No stored object lists them."""

from collections.abc import Iterable

from common.docker.image_reference import Reference, is_shared_image, parse
from common.model.deployment import Deployment
from common.model.service import Service
from common.model.task import Task, TaskSpec
from manager.specs import revisions
from manager.store.view import View


class NeededImages:
    """Remembers what it has read in each service, because its revisions are compressed."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[Service, frozenset[str]]] = {}

    def collect(self, view: View, *, with_tasks: bool) -> dict[str, Reference]:
        """Return the images that services, revisions, deployments and tasks name, by digest."""
        self._known = {service.id: self._read(service) for service in view.all(Service)}
        names = _shared(task.spec for task in view.all(Task)) if with_tasks else frozenset()
        names = names.union(*(found for _, found in self._known.values()))
        names = names.union(*(filter(is_shared_image, one.images) for one in view.all(Deployment)))
        return {name.digest: name for name in map(parse, sorted(names)) if name.digest}

    def in_use(self) -> dict[str, Reference]:
        """Return the images in the current specs of the services that `collect` has last read."""
        specs = (
            one.spec.task_template for one, _ in self._known.values() if not one.pending_delete
        )
        return {name.digest: name for name in map(parse, _shared(specs)) if name.digest}

    def _read(self, service: Service) -> tuple[Service, frozenset[str]]:
        known = self._known.get(service.id)
        if known is not None and known[0] is service:
            return known
        specs = [service.previous_spec, *(spec for _, spec in revisions.history(service))]
        return service, _shared(spec.task_template for spec in specs if spec is not None)


def _shared(specs: Iterable[TaskSpec]) -> frozenset[str]:
    images = {spec.container_spec.image for spec in specs if spec.container_spec is not None}
    return frozenset(filter(is_shared_image, images))
