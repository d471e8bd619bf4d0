"""Finds the service, stack or node that `shoal why` is asked about."""

import contextlib
from typing import NamedTuple

from common.errors import NotFound
from common.model.extension_labels import BACKUP_OF
from common.model.node import Node
from common.model.service import Service
from manager.api.nodes import find_node
from manager.api.services import find_service
from manager.store.view import View


class Subject(NamedTuple):
    """Everything that has one name."""

    services: tuple[Service, ...] = ()
    stack: str = ""
    node_id: str = ""

    @property
    def ids(self) -> set[str]:
        return {self.node_id, *(service.id for service in self.services)} - {""}


def find_subject(view: View, name: str) -> Subject:
    """Return everything that has this name, or else the service or node whose id begins so.

    The jobs that back up a service belong to it. Raises NotFound, or Invalid if several match.
    """
    matches: list[Service | Node] = []
    with contextlib.suppress(NotFound):
        matches.append(find_service(view, name))
    with contextlib.suppress(NotFound):
        matches.append(find_node(view, name))
    members = view.find(Service, stack=name)
    named = [match for match in matches if match.id == name or not match.id.startswith(name)]
    chosen = [*members, *named] or matches[:1]
    if not chosen:
        raise NotFound(f"there is no service, stack or node {name}")
    services = {each.id: each for each in chosen if isinstance(each, Service)}
    names = {service.spec.name for service in services.values()}
    services |= {
        job.id: job for job in view.all(Service) if job.spec.labels.get(BACKUP_OF) in names
    }
    node_id = next((each.id for each in chosen if isinstance(each, Node)), "")
    return Subject(tuple(services.values()), name if members else "", node_id)
