"""Finds the names of all stacks, and the objects that are not being removed."""

from typing import TypeVar

from common.model import extension_labels
from common.model.network import Network
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.stack_run import is_one_off_run
from manager.store.view import View

StackObject = Service | Network | Secret | Config
P = TypeVar("P", bound=StackObject)
KINDS: tuple[type[StackObject], ...] = (Service, Network, Secret, Config)


def stack_names(view: View) -> set[str]:
    """Return the names of all stacks that have a service, network, secret or config.

    Objects that are being removed do not count. If only its `Stack` object is left, a stack does
    not count: Docker's client removes all objects except this one. If an object belongs to no
    stack, the result also contains "".
    """
    return {
        each.spec.labels.get(extension_labels.STACK, "")
        for kind in KINDS
        for each in undeleted_objects(view, kind)
    }


def has_objects(view: View, name: str) -> bool:
    """Whether `stack_names` has `name`. This reads no object of another stack."""
    parts = (part for kind in KINDS for part in view.find(kind, stack=name))
    return not all(map(is_being_removed, parts))


def is_being_removed(part: StackObject) -> bool:
    """Whether the object is being removed, or is an old version of a secret or config."""
    if isinstance(part, Service | Network):
        return part.pending_delete
    return bool(part.needed_by)


def undeleted_objects(view: View, kind: type[P]) -> list[P]:
    return [each for each in view.find(kind) if not is_being_removed(each)]


def stack_objects(view: View, name: str, kind: type[P]) -> list[P]:
    """Return the objects of this kind in the stack `name`, oldest first. Runs are left out."""
    return [
        each
        for each in view.find(kind, stack=name)
        if not is_being_removed(each) and not (isinstance(each, Service) and is_one_off_run(each))
    ]
