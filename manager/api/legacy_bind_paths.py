"""Keeps a command of release 0.4.0 or earlier from starting a stack without its data.

Such a command does not read what has become of `./data`, and binds the path of its own checkout.
"""

from collections.abc import Iterable

from common.compose.stack_labels import PATHS, decode_mount_decisions
from common.errors import Conflict
from common.model.mounts import Mount
from common.model.project_mounts import RELEASE
from common.model.service import Service, ServiceSpec
from common.model.stack import Stack, StackSpec
from manager.queries.stacks import stack_objects
from manager.store.view import View


def check_binds_keep_data(view: View, spec: StackSpec) -> None:
    """Raise Conflict if `spec` ignores the stored paths, and puts a bind mount in place of one."""
    stored = next(iter(view.find(Stack, name=spec.name)), None)
    if (
        stored is None
        or PATHS in spec.labels
        or not (decided := decode_mount_decisions(stored.spec.labels))
    ):
        return
    paths = {one.source: path for path, one in sorted(decided.items(), reverse=True) if one.source}
    deployed = _mounts(service.spec for service in stack_objects(view, spec.name, Service))
    for place, new in _mounts(spec.services).items():
        old = deployed.get(place, new).source
        if new.type == "bind" and not new.read_only and old != new.source and old in paths:
            raise Conflict(
                f"service {place[0]} has the data of {paths[old]} in {old}, and would start "
                f"without it on {new.source}; deploy with shoal {RELEASE} or later"
            )


def _mounts(specs: Iterable[ServiceSpec]) -> dict[tuple[str, str], Mount]:
    return {
        (spec.name, mount.target): mount
        for spec in specs
        if spec.task_template.container_spec is not None
        for mount in spec.task_template.container_spec.mounts
    }
