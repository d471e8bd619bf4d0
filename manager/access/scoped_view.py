"""Shows the store as a caller may see it: without other stacks, and for `discover` without content.

Handlers read through this view, so they cannot reveal what it leaves out.
"""

from collections.abc import Hashable, Iterable, Iterator
from typing import TypeVar, cast

from msgspec.structs import replace

from common.model.access_control import AccessRole, Caller
from common.model.alert import Consumer, Incident, Shortage, ShortageKind
from common.model.backups import (
    CLUSTER,
    REPOSITORY,
    BackupPlan,
    BackupStatus,
    RecoveryKit,
    Repository,
)
from common.model.base import Object
from common.model.certificates import AcmeAccount, Certificate
from common.model.cluster import Cluster
from common.model.deployment import Deployment
from common.model.network import Network
from common.model.node import Node
from common.model.secret import Config, Secret
from common.model.service import RouteMaintenance, Service, ServiceBaseline, ServiceSize
from common.model.stack import Stack
from common.model.task import Task
from common.model.volume import ClusterVolume, VolumeHome, VolumeRecord
from manager.access import field_permissions
from manager.access.label_permissions import without_sources
from manager.access.stack_ownership import object_stack
from manager.queries.visibility import is_open_to_stacks
from manager.store.view import View

O = TypeVar("O", bound=Object)  # noqa: E741 - the stored kind, as usual for a type variable

# Kinds of the whole cluster. No route below admin lists the last three, or shows their keys.
_SHARED = (Node, Cluster, AcmeAccount, Certificate)
_VOLUMES = (ClusterVolume, VolumeHome, VolumeRecord)
_OF_STACKS = (
    Service,
    Task,
    Network,
    Secret,
    Config,
    Stack,
    Deployment,
    RouteMaintenance,
    *_VOLUMES,
)
_USABLE = (Network, Secret, Config, ClusterVolume)
_HIDDEN = Consumer(name="another workload")


class ScopedView(View):
    """The objects of a view that one caller may see. Kinds that are not named above are hidden."""

    def __init__(self, whole: View, caller: Caller) -> None:
        super().__init__(whole._tables, whole.version)
        self._whole = whole
        self._caller = caller

    def redact(self, object: O) -> O | None:
        """Return `object` as the caller sees it, or None if it is hidden."""
        caller = self._caller
        is_outline = caller.role is AccessRole.DISCOVER
        if isinstance(object, _SHARED):
            return (
                field_permissions.redact_fields(object)
                if is_outline and isinstance(object, Node)
                else object
            )
        if is_outline and type(object) not in field_permissions.VISIBLE:
            return None
        if isinstance(object, BackupPlan):
            repository = Repository(address=object.kit.repository.address, password="")
            return replace(object, kit=RecoveryKit(repository=repository, state_key=""))
        if isinstance(object, BackupStatus):
            is_shown = object.id in (CLUSTER, REPOSITORY) or self.get(VolumeRecord, object.id)
            own = {id: paths for id, paths in object.layer_data.items() if self.get(Service, id)}
            return replace(object, layer_data=own) if is_shown else None
        if isinstance(object, Incident) and object.shortage is not None:
            return cast("O | None", _redact_shortage(object, object.shortage, caller))
        if isinstance(object, ServiceSize | ServiceBaseline):
            return object if self.get(Service, object.id) else None
        if isinstance(object, Incident):
            return object if object.stack is None or caller.can_access_stack(object.stack) else None
        if not isinstance(object, _OF_STACKS):
            return None
        if not caller.can_access_stack(object_stack(self._whole, object)) and not (
            isinstance(object, _USABLE) and is_open_to_stacks(object, caller.stacks)
        ):
            return None
        shown = object if caller.role is AccessRole.DEPLOY else _without_sources(object)
        return cast("O", field_permissions.redact_fields(shown) if is_outline else shown)

    def get(self, kind: type[O], id: str) -> O | None:
        found = self._whole.get(kind, id)
        return None if found is None else self.redact(found)

    def find(self, kind: type[O], **by: Hashable) -> list[O]:
        return list(self._among(self._whole.find(kind, **by)))

    def all(self, kind: type[O]) -> Iterator[O]:
        return self._among(self._whole.all(kind))

    def count(self, kind: type[Object], **by: Hashable) -> int:
        """Without `by`, hidden objects count too: that number only estimates the work."""
        return len(self.find(kind, **by)) if by else self._whole.count(kind)

    def _among(self, objects: Iterable[O]) -> Iterator[O]:
        return (found for found in map(self.redact, objects) if found is not None)


def _without_sources(object: Object) -> Object:
    """The compressed specs of revisions and deployments are left to those who unpack them."""
    if isinstance(object, Task):
        return replace(object, service_annotations=without_sources(object.service_annotations))
    if isinstance(object, Service):
        previous = object.previous_spec and without_sources(object.previous_spec)
        return replace(object, spec=without_sources(object.spec), previous_spec=previous)
    return object


def _redact_shortage(incident: Incident, shortage: Shortage, caller: Caller) -> Incident | None:
    """Show that a node was short of something, but not which hidden workloads had a part in it."""

    def is_hidden(consumer: Consumer | None) -> bool:
        return consumer is not None and not caller.can_access_stack(consumer.stack)

    if is_hidden(shortage.victim):
        if shortage.kind is ShortageKind.TASK_MEMORY:
            return None
        shortage = replace(shortage, victim=_HIDDEN, process="", detail="")
        incident = replace(incident, subject=incident.node_id, name=incident.node_name, stack=None)
    if is_hidden(shortage.grower):
        shortage = replace(shortage, grower=_HIDDEN)
    return replace(incident, shortage=shortage)
