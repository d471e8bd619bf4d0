"""Finds an object by its id, its name, or the start of its id."""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TypeVar

from common.errors import Conflict, Invalid, NotFound
from common.model.base import Object
from common.model.network import Network
from common.model.node import Node, NodeState, Role
from common.model.service import Service
from common.reason_codes import Reason
from manager.queries import visibility
from manager.store.view import View

O = TypeVar("O", bound=Object)  # noqa: E741 - the stored kind, as usual for a type variable

PREFIX_MIN = 1
# If there are at most this many objects, a wrong name is compared with all their names to suggest a
# similar one. Each comparison takes about 20 µs.
COMPARED_MAX = 500
_MATCHES_LISTED = 5


def resolve(what: str, ref: str, objects: Iterable[O], names: Callable[[O], Iterable[str]]) -> O:
    """Return the object whose id or name is `ref`, or whose id starts with `ref`.

    A full id has priority over a name, and a name over the start of an id. `what` is the kind of
    object, for error messages. Raises NotFound, or Invalid if several objects match.
    """
    known = list(objects)
    for found in (
        [item for item in known if item.id == ref],
        [item for item in known if ref and ref.lower() in (n.lower() for n in names(item))],
        [item for item in known if len(ref) >= PREFIX_MIN and item.id.startswith(ref)],
    ):
        if len(found) > 1:
            raise Invalid(f"{what} {ref} is ambiguous ({len(found)} matches){_ways(found)}")
        if found:
            return found[0]
    every = [name for item in known for name in names(item)] if len(known) <= COMPARED_MAX else []
    raise not_found(what, ref, every)


def _ways(found: Sequence[Object]) -> str:
    """Return how to tell the objects apart. Nodes are the only ones that can share a name."""
    nodes = [each for each in found if isinstance(each, Node)]
    if not nodes or len(nodes) > _MATCHES_LISTED:
        return "; use the full id"
    states = ", ".join(f"{node.id} is {node.status.state.value}" for node in nodes)
    text = f": {states}; write the id in its place"
    down = [node.id for node in nodes if node.status.state is NodeState.DOWN]
    if len(down) != len(nodes) - 1 or len({node.description.hostname for node in nodes}) > 1:
        return text
    managers = [n.id for n in nodes if n.id in down and Role.MANAGER in (n.role, n.spec.role)]
    demote = f"shoal node demote {' '.join(managers)}; then: " if managers else ""
    return (
        f"{text}. If the machine has joined again, remove its old entry: {demote}"
        f"shoal node rm {' '.join(down)}"
    )


def version_conflict(what: str, version: int) -> Conflict:
    """Return the error for a change that is based on an old version of `what`.

    The message does not contain the current version, which has no number yet while it is being
    written.
    """
    return Conflict(
        f"update out of sequence: {what} is no longer at version {version}; "
        "read it again and repeat the change",
        reason=Reason.OUT_OF_SEQUENCE,
    )


def check_version(what: str, object: Service | Node, seen: int) -> None:
    """Raise Conflict unless `object` already had its current spec at the version `seen`.

    Changes of other fields, such as the status, do not matter here.
    """
    changed = object.spec_version.index if object.spec_version is not None else 0
    if not changed <= seen <= object.version.index:
        raise version_conflict(what, seen)


class NotFoundWithSuggestion(NotFound):
    """There is an object with a similar name, which the message suggests."""


def not_found(what: str, ref: str, names: Iterable[str]) -> NotFound:
    """Return the error for a missing object. It suggests a similar name, if there is one."""
    from difflib import get_close_matches  # imported only here, because it is rarely needed

    if near := get_close_matches(ref, names, 1):
        text = f"{what} {ref} not found; did you mean {near[0]}?"
        return NotFoundWithSuggestion(text)
    return NotFound(f"{what} {ref} not found")


def find_network(view: View, ref: str, kept: Collection[str] = ()) -> Network:
    """Return the network for `ref`, as `resolve` does. Networks that are being removed are ignored.

    So are those that the sender cannot see, unless their ids are in `kept`. Raises NotFound and
    Invalid.
    """
    live = [
        one
        for one in view.find(Network)
        if not one.pending_delete
        and (
            visibility.may_access_audited(one, kept)
            if ref in (one.id, one.spec.name)
            else visibility.is_visible(one)
        )
    ]
    return resolve("network", ref, live, lambda network: (network.spec.name,))
