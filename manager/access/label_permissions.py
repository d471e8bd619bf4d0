"""Lists the labels that `deploy` may set and that `discover` sees, among those that Shoal reads.

Other labels are the users' own, and mean nothing to the cluster.
"""

from collections.abc import Iterator, Mapping
from typing import TypeVar

from msgspec.structs import replace

from common.compose import stack_labels
from common.model import extension_labels as labels
from common.model import project_mounts
from common.model.base import Annotations
from common.model.service import ServiceSpec
from common.protocol import route_options

S = TypeVar("S", ServiceSpec, Annotations)

_SETTINGS = frozenset({
    labels.DEPENDS_ON, labels.LOSS_GRACE, labels.AUTOSCALE, labels.AUTOSCALE_CPU,
    labels.AUTOSCALE_MEMORY, labels.AUTOSCALE_COOLDOWN, labels.SCHEDULE, labels.SCHEDULE_OVERLAP,
    labels.SCHEDULE_HISTORY, labels.NEAR, labels.NEAR_PREFERRED, labels.APART,
    labels.APART_PREFERRED, labels.STRATEGY, labels.PUBLISH_AT, labels.ROUTE,
    labels.REBALANCE, labels.VOLUMES, labels.BACKUP, labels.BACKUP_BY, labels.BACKUP_PAUSE,
    labels.BACKUP_EVERY, labels.NETWORK_OF,
    labels.SOURCES, labels.API, labels.API_STACKS, labels.OPEN_TO, labels.TIME_LIMIT, labels.RUN_OF,
    *route_options.LABELS,
    labels.VOLUMES_WITH, labels.STATEFUL, labels.DATA_VERSION, labels.REPLICATED,
})  # fmt: skip
# `discover` does not see these, because a command can have a password.
_COMMANDS = frozenset({labels.BACKUP_BEFORE, labels.BACKUP_CHECK, labels.BACKUP_RESTORE})
OF_ADMINS = frozenset({
    labels.DEVICES, labels.PRIVILEGED, labels.PUBLISH_OVER, labels.ROUTE_TRUSTED, labels.UPGRADE,
    labels.BACKUP_OF, labels.VOLUME_ID,
})  # fmt: skip
# `stack deploy` writes these on stacks and containers.
_GENERATED = frozenset(
    {project_mounts.LABEL, stack_labels.PATHS, stack_labels.UNTRANSLATED, stack_labels.ON_ONE_NODE}
)

WRITTEN = _SETTINGS | _COMMANDS
_VISIBLE = _SETTINGS | OF_ADMINS


def _listed_as(name: str) -> str:
    """An option for one route needs the same rights as for all."""
    return route_options.split_key(name)[0]


def forbidden_labels(given: Mapping[str, str]) -> Iterator[str]:
    """Yield the names in `given` that `deploy` may not set."""
    ours = (name for name in given if name.startswith(labels.PREFIX))
    return (
        name[:80] for name in ours if _listed_as(name) not in WRITTEN and name not in _GENERATED
    )


def visible_labels(given: dict[str, str]) -> dict[str, str]:
    """Return the labels that `discover` sees."""
    return {
        name: value
        for name, value in given.items()
        if _listed_as(name) in _VISIBLE or not name.startswith(labels.PREFIX)
    }


def without_sources(spec: S) -> S:
    """Return `spec` for `view` and `discover`, who see no build argument.

    With a clone of the project, the digest of the sources would confirm a guessed one.
    """
    if labels.SOURCES not in spec.labels:
        return spec
    others = {name: value for name, value in spec.labels.items() if name != labels.SOURCES}
    return replace(spec, labels=others)
