"""Says to which stack a stored object belongs, and which callers may refer to it."""

from common.errors import Forbidden
from common.model.access import Caller
from common.model.base import Object
from common.model.deployment import Deployment
from common.model.extension_labels import BACKUP_OF, OPEN_TO, STACK
from common.model.network import Network
from common.model.secret import Config, Secret
from common.model.service import Service, ServiceSpec
from common.model.stack import Stack
from common.model.task import Task
from common.model.volume import ClusterVolume, VolumeHome, VolumeRecord
from manager.store.view import View
from manager.volume_rules import users


def labels_of(object: Object) -> dict[str, str]:
    match object:
        case Service() | Network() | Secret() | Config():
            return object.spec.labels
        case ClusterVolume():
            return object.labels
    return {}


def stack_of(view: View, object: Object) -> str:
    """Return the name of the object's stack, or "" if it belongs to none."""
    if isinstance(object, Stack):
        return object.spec.name
    if isinstance(object, Deployment):
        return object.stack
    if isinstance(object, VolumeRecord):
        return users.stack_with(view, object)
    if isinstance(object, Task | VolumeHome):
        service = view.get(Service, object.service_id)
        return "" if service is None else stack_of(view, service)
    if isinstance(object, Service):
        return stack_of_service(object.spec)
    return labels_of(object).get(STACK, "")


def stack_of_service(spec: ServiceSpec) -> str:
    """Return the stack of a service, or of a job that the cluster has created for backups.

    Only the containers of such a job have the stack's label, so that no deployment prunes the job.
    """
    container = spec.task_template.container_spec
    if BACKUP_OF in spec.labels and container is not None:
        return container.labels.get(STACK, "")
    return spec.labels.get(STACK, "")


def is_open_to(object: Object, stacks: tuple[str, ...]) -> bool:
    """Whether the label shoal.open_to lets services of one of `stacks` use `object`."""
    named = {name.strip() for name in labels_of(object).get(OPEN_TO, "").split(",")} - {""}
    return "*" in named or not named.isdisjoint(stacks)


def may_use(view: View, caller: Caller, object: Object, stack: str) -> bool:
    """Whether `caller` may let a service of `stack` use `object`."""
    if BACKUP_OF in labels_of(object):
        return False  # as the template of another backup, such a job would pass its volumes on
    return caller.has_stack(stack_of(view, object)) or is_open_to(object, (stack,))


def refusal(caller: Caller, what: str, remedy: str = "") -> Forbidden:
    """Return the error for something that only an admin may do."""
    text = f"{caller.name} may not {what}: that needs the role admin"
    return Forbidden(f"{text}; {remedy}" if remedy else text)
