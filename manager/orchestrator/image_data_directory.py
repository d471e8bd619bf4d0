"""Remembers what a service's image says about its database. Does no I/O.

Only nodes see an image's settings, and they report them with each task. `Service.image_env` has
those that the spec does not show, for the rules and the clients that read only the service.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from common.model.service import Service
from common.model.task import Task
from common.volumes.image_settings import DIRECTORY_VARIABLES, PROGRAM, reported_settings
from common.volumes.service_kind import classify_spec, stored_settings
from manager.control.chunked_iteration import by_age


def with_image_data_directory(service: Service, tasks: Sequence[Task]) -> Service:
    """Return `service` with what the newest of its `tasks` that has a container has reported."""
    container = service.spec.task_template.container_spec
    has_mounts = container is not None and bool(container.mounts)
    if not (has_mounts or service.image_env or any(task.status.image_env for task in tasks)):
        return service
    created = (task for task in tasks if task.status.container_status is not None)
    newest = max(created, key=by_age, default=None)
    if newest is None:
        return service
    reported = reported_settings(newest)
    env = tuple(entry for entry in reported.env if entry.partition("=")[0] in DIRECTORY_VARIABLES)
    # Each write changes the service's version, so the rest is kept only where it decides.
    database = classify_spec(service.spec, reported).database
    shown = classify_spec(service.spec, stored_settings(env))
    if shown.is_presumed or shown.database != database:
        env = reported.env or (f"{PROGRAM}=",)
    return service if env == service.image_env else replace(service, image_env=env)
