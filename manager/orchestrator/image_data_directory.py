"""Remembers the data directory that a service's image names. Does no I/O.

Only nodes see an image's variables, and they report them with each task. `Service.image_env` has
the PGDATA among them, for the rules and the clients that read only the service.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from common.model.service import Service
from common.model.task import Task
from common.volumes.image_settings import reported_settings
from manager.control.chunked_iteration import by_age


def with_image_data_directory(service: Service, tasks: Sequence[Task]) -> Service:
    """Return `service` with what the newest of its `tasks` that has a container has reported."""
    if not service.image_env and not any(task.status.image_env for task in tasks):
        return service
    created = [task for task in tasks if task.status.container_status is not None]
    if not created:
        return service
    reported = reported_settings(max(created, key=by_age)).env
    env = tuple(entry for entry in reported if entry.partition("=")[0] == "PGDATA")
    return service if env == service.image_env else replace(service, image_env=env)
