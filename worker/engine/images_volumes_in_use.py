"""Tells which containers use an image or a volume, so that it is not removed under them."""

from common.errors import Invalid, NotFound
from worker.engine.container_create import ContainerCreator
from worker.engine.container_table import ContainerTable
from worker.engine.model.container import Container, required_image_ids, uses_volume
from worker.engine.model.protocols import Images


class ImagesAndVolumesInUse:
    """Looks up the users of images and volumes among the containers of one engine."""

    def __init__(
        self, *, containers: ContainerTable, images: Images, creation: ContainerCreator
    ) -> None:
        self._containers = containers
        self._images = images
        self._creation = creation

    def used_images(self) -> set[str]:
        """Return the ids of the images of all containers, including those being created."""
        made = [required_image_ids(container.record) for container in self._containers]
        return set().union(*made, *(one.images for one in self._creation.in_use.values()))

    def image_users(self, image_id: str) -> list[str]:
        """Return the ids of the containers that use an image, running containers first.

        Containers that only mount the image, or that are just being created, also count. So do
        corrupt containers that may need the image.
        """
        found = [c for c in self._containers if self._may_use(c, image_id)]
        made = [c.id for c in sorted(found, key=lambda c: not c.has_process)]
        return made + [id for id, m in self._creation.in_use.items() if image_id in m.images]

    def _may_use(self, container: Container, image_id: str) -> bool:
        """Whether the container may need the image.

        If the container is corrupt and its own image is missing, it may need any image.
        """
        if image_id in required_image_ids(container.record) or not container.is_corrupt:
            return image_id in required_image_ids(container.record)
        try:
            self._images.get(container.image_id)
        except (NotFound, Invalid):
            return True
        return False

    def has_running_container(self, image_id: str) -> bool:
        """Whether a container that uses the image is running or being created."""
        users = self.image_users(image_id)
        return any(
            id in self._creation.in_use or self._containers.find(id).has_process for id in users
        )

    def containers_with_volume(self, name: str) -> tuple[str, ...]:
        """Return the names of the containers that use volume `name`, without those of tasks."""
        users = (c for c in self._containers if uses_volume(c.record, name))
        return tuple(sorted(c.record.name for c in users if not c.task_id))

    def running_with_volume(self, name: str) -> tuple[str, ...]:
        """Return the names of the running, paused and restarting containers with volume `name`."""
        return tuple(
            c.record.name for c in self._containers.running() if uses_volume(c.record, name)
        )

    def volume_users(self, name: str) -> list[str]:
        made = [c.id for c in self._containers if uses_volume(c.record, name)]
        return made + [id for id, m in self._creation.in_use.items() if name in m.volumes]
