"""Warns of the project files that a node has not copied, because the application has its own."""

from collections.abc import Iterator

from common.model.service import Service
from common.model.task import Task
from manager.store.view import View


def skipped_file_warnings(view: View, service: Service) -> Iterator[str]:
    """Yield a warning for each such file of `service`."""
    name, tasks = service.spec.name, view.find(Task, service_id=service.id)
    paths = {path for t in tasks if t.desired_state.to_run for path in t.status.kept_files}
    for path in sorted(paths):
        yield (
            f"{name} keeps its own {path}, which was changed in the volume; to get the "
            f"project's version, delete it there, and run: shoal service update --force {name}"
        )
