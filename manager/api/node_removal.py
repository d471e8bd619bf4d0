"""Says what the removal of a node means for the volumes on it."""

from common.model.node import Node
from common.model.volume import CopyState
from manager.queries import nodes
from manager.specs.local_volumes import HOME
from manager.store.view import View
from manager.volume_rules import records, sharing, users

SHOWN_MAX = 10


def leaving_with(view: View, node: Node) -> list[str]:
    """Return a warning for each volume of a service, and one for all other volumes of `node`."""
    name, warnings, others = nodes.name_of(node), list[str](), list[str]()
    for record in records.on_node(view, node.id):
        copy = record.on(node.id)
        if copy not in records.existing(record) or copy is None or copy.is_lost:
            continue
        services = [s for s in users.services_of(view, record.id) if users.name_of(s) in copy.users]
        if copy.state is not CopyState.USED or not services or len(warnings) >= SHOWN_MAX:
            # A machine that has joined again has reported its volumes under its new id.
            is_back = any(c.hostname == name and c != copy for c in records.existing(record))
            others += [] if is_back and copy.state is CopyState.FOUND else [record.id]
            continue
        waiting = [s for s in services if sharing.policy(view, s) == HOME]
        first = (waiting or services)[0].spec.name
        names = ", ".join(service.spec.name for service in waiting or services)
        outlook = (
            "will wait until that machine joins again, or you restore or give up the files"
            if waiting
            else "will run without them"
        )
        warnings.append(
            f"the files of volume {record.id} stay on {name}: {names} {outlook}; see: shoal why "
            f"{first}"
        )
    if others:
        more = f" and {len(others) - SHOWN_MAX} more" if others[SHOWN_MAX:] else ""
        warnings.append(
            f"these volumes stay on {name}, out of the cluster's reach: "
            f"{', '.join(others[:SHOWN_MAX])}{more}"
        )
    return warnings
