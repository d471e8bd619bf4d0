"""Decides which local volumes of a node no prune may take. Does no I/O."""

from common.model.node import Node
from manager.store.view import View
from manager.volume_rules import records, reports, users


def kept_on(view: View, node_id: str) -> dict[str, str]:
    """Return volume -> service for the copies on a node that the cluster counts on."""
    return {
        record.id: service.spec.name
        for record in records.on_node(view, node_id)
        if (copy := record.on(node_id)) is not None and reports.is_counted_on(view, record, copy)
        for service in users.services_of(view, record.id, view.get(Node, node_id))[:1]
    }
