"""Finds the names of all stacks, and the objects that are not being removed."""

from typing import TypeVar

from common.model import extension_labels
from common.model.network import Network
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.stack_run import is_run
from manager.store.view import View

Part = Service | Network | Secret | Config
P = TypeVar("P", bound=Part)
KINDS: tuple[type[Part], ...] = (Service, Network, Secret, Config)


def names(view: View) -> set[str]:
    """Return the names of all stacks that have a service, network, secret or config.

    Objects that are being removed do not count. If only its `Stack` object is left, a stack does
    not count: Docker's client removes all objects except this one. If an object belongs to no
    stack, the result also contains "".
    """
    return {
        each.spec.labels.get(extension_labels.STACK, "")
        for kind in KINDS
        for each in living(view, kind)
    }


def is_leaving(part: Part) -> bool:
    """Whether the object is being removed, or is an old version of a secret or config."""
    if isinstance(part, Service | Network):
        return part.pending_delete
    return bool(part.needed_by)


def living(view: View, kind: type[P]) -> list[P]:
    return [each for each in view.find(kind) if not is_leaving(each)]


def of_stack(view: View, name: str, kind: type[P]) -> list[P]:
    """Return the objects of this kind in the stack `name`, oldest first. Runs are left out."""
    return [
        each
        for each in living(view, kind)
        if each.spec.labels.get(extension_labels.STACK) == name
        and not (isinstance(each, Service) and is_run(each))
    ]
