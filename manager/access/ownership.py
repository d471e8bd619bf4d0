"""Says to which stack a stored object belongs, and which callers may refer to it."""

from common.errors import Forbidden
from common.model.access import Caller
from common.model.base import Object
from common.model.deployment import Deployment
from common.model.extension_labels import BACKUP_OF, STACK
from common.model.service import Service
from common.model.stack import Stack
from common.model.task import Task
from common.model.volume import VolumeHome, VolumeRecord
from manager.specs.sight import is_open_to, labels_of, stack_of_service
from manager.store.view import View
from manager.volume_rules import users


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


def may_use(view: View, caller: Caller, object: Object, stack: str) -> bool:
    """Whether `caller` may let a service of `stack` use `object`."""
    if BACKUP_OF in labels_of(object):
        return False  # as the template of another backup, such a job would pass its volumes on
    return caller.has_stack(stack_of(view, object)) or is_open_to(object, (stack,))


def refusal(caller: Caller, what: str, remedy: str = "") -> Forbidden:
    """Return the error for something that only an admin may do."""
    text = f"{caller.name} may not {what}: that needs the role admin"
    return Forbidden(f"{text}; {remedy}" if remedy else text)
