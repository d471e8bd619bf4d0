"""Tells the user how to go back to the files from before a change, and how to remove them."""

import shlex
from collections.abc import Iterable, Mapping

from common.model.node import Node
from manager.store.view import View
from manager.volume_rules.nodes import name_of


def about_copies(view: View, node: Node, first: str, copies: Mapping[str, str]) -> list[str]:
    """Return the notes about the `copies` that `node` keeps, by their volumes.

    `first` is the volume by which `set-home` finds all of them.
    """
    if not copies or view.get(Node, node.id) is None:
        return []
    renamed = (copy for volume, copy in copies.items() if copy != volume)
    flags = (word for copy in renamed for word in ("--copy", copy))
    undo = shlex.join(("shoal", "volume", "set-home", *flags, first, _typed(view, node)))
    return [
        f"to undo this, and go on with the files from before: {undo}",
        f"these stay on {name_of(node)}; when you do not need them any more: "
        f"{removal(view, node, copies.values())}",
    ]


def removal(view: View, node: Node, volumes: Iterable[str]) -> str:
    """Return the command that removes `volumes` from `node`."""
    return shlex.join(("shoal", "volume", "rm", "--node", _typed(view, node), *volumes))


def _typed(view: View, node: Node) -> str:
    """Return the name of `node`, or its id if another node has that name, too."""
    name = name_of(node)
    return node.id if any(one.id != node.id for one in view.find(Node, name=name.lower())) else name
