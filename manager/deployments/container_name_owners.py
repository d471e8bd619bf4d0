"""Stores the decisions of `manager/queries/container_names.py` in the networks."""

import datetime as dt
from collections.abc import Iterable

from common.compose.stack_labels import CONTAINER_NAME
from common.model.cluster import Cluster
from common.model.network import Network
from common.model.service import Service
from common.model.stack import Stack
from manager.control.chunked_iteration import for_each_in_chunks
from manager.queries.container_names import decide_owners
from manager.store.node_version_checks import cluster_supports
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds

NETWORKS_PER_PASS = 20


class ContainerNameOwners:
    """Loop of the leader that writes `Network.container_names`."""

    kinds: Kinds = frozenset({Cluster, Service, Stack})
    wake_at: dt.datetime | None = None

    def __init__(self) -> None:
        self._watched: set[str] = set()  # ids of the networks on which names are claimed or owned
        self._dirty: set[str] = set()
        self._before: dict[str, list[Service]] = {}  # by network id; see `decide_owners`

    def load_state(self, view: View) -> Iterable[None]:
        self._watched = {network.id for network in view.all(Network) if network.container_names}
        self._dirty = set(self._watched)
        return for_each_in_chunks(view.all(Service), self._note_service)

    def on_event(self, event: Event) -> None:
        if not isinstance(event.object, Service):
            self._dirty |= self._watched
        for service in (event.old, event.object):
            if isinstance(service, Service):
                self._note_service(service)
        if isinstance(event.old, Service) and CONTAINER_NAME in event.old.spec.labels:
            for attachment in event.old.spec.task_template.networks:
                self._before.setdefault(attachment.target, []).append(event.old)

    def _note_service(self, service: Service) -> None:
        for attachment in service.spec.task_template.networks:
            if CONTAINER_NAME in service.spec.labels or attachment.target in self._watched:
                self._watched.add(attachment.target)
                self._dirty.add(attachment.target)

    @property
    def is_dirty(self) -> bool:
        return bool(self._dirty)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        for network_id in sorted(self._dirty)[:NETWORKS_PER_PASS]:
            self._dirty.remove(network_id)
            before = self._before.pop(network_id, [])
            network = tx.get(Network, network_id)
            if network is None:
                self._watched.discard(network_id)
            elif cluster_supports(tx, "container_names"):
                owners = decide_owners(tx, network, before)
                if owners != network.container_names:
                    tx.change(network, container_names=owners)
