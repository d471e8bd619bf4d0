"""Switches the cluster to a new release once all managers have it.

    a manager has an older release         ──► no switch
    all managers have the new release      ──► switch after WAIT
    … and the label shoal.upgrade=finish   ──► switch at once
    … and the label shoal.upgrade=hold     ──► no switch until the label changes

`finish` counts for one upgrade, and is removed with the switch. Releases up to 0.6.0 kept it, so
one that does not name this release (`FINISH_FOR`) is removed without effect.

Before the switch, users can install the previous release again on any node. After the switch, a
manager with an older release refuses to start. Only release 0.1.0 does not refuse.

Data that is older than `FLOOR` goes to that release at once (`raise_to_floor`), before
the leader does anything else. So no other code has to work like an older release.
"""

import datetime as dt
import logging
from collections.abc import Iterable

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.extension_labels import UPGRADE
from common.model.node import Node
from common.release_versions import FLOOR, is_older, next_release
from common.version import VERSION
from manager.store.new_fields import (
    AUTO,
    FINISH,
    FINISH_FOR,
    HOLD,
    NEWEST,
    outdated_managers,
    without_finish,
)
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds
from manager.volume_rules import record_updates

log = logging.getLogger(__name__)

# Time in which the user can stop the upgrade, for example after a mistake.
WAIT = dt.timedelta(minutes=10)


def is_below_floor(view: View) -> bool:
    return any(is_older(cluster.release, FLOOR) for cluster in view.all(Cluster))


def floor_warnings(view: View) -> tuple[str, ...]:
    """Return what to do about a manager of this release in a cluster that is below the floor."""
    return tuple(
        f"this manager has release {VERSION}, but the cluster works as "
        f"{cluster.release}: install release {next_release(cluster.release)} on all managers, "
        "finalize that upgrade, and continue one release at a time. Or install "
        f"{VERSION} on all nodes now; once most managers have it, that cannot be undone"
        for cluster in view.all(Cluster)
        if is_older(cluster.release, FLOOR)
    )


def raise_to_floor(tx: Tx) -> None:
    """Switch a cluster that is below the floor to it. A large one needs several transactions."""
    for cluster in tx.find(Cluster):
        if is_older(cluster.release, FLOOR):
            record_updates.store_inferred_records(tx)
            if not tx.is_full:
                tx.put(replace(cluster, release=FLOOR))


def upgrade_due_at(cluster: Cluster, complete_since: dt.datetime | None) -> dt.datetime | None:
    """Return when to switch `cluster` to the newest release.

    Return None if the upgrade is on hold, if some managers do not have this release yet, or if the
    cluster already uses it. `complete_since` is the time since which all managers have it, or None.
    """
    choice = cluster.spec.labels.get(UPGRADE, AUTO)
    if complete_since is None or choice == HOLD or not is_older(cluster.release, NEWEST):
        return None
    return complete_since if choice == FINISH else complete_since + WAIT


class ClusterUpgrader:
    """Loop of the leader that switches the cluster to a new release."""

    kinds: Kinds = frozenset({Cluster, Node})

    def __init__(self) -> None:
        self._dirty = True
        self._complete_since: dt.datetime | None = None
        self._due_at: dt.datetime | None = None

    def load_state(self, view: View) -> Iterable[None]:
        self._dirty = True
        return ()

    def on_event(self, event: Event) -> None:
        match event.object, event.old:
            case Node() as node, Node() as old if event.action == "update":
                self._dirty |= _manager_release(node) != _manager_release(old)
            case _:
                self._dirty = True

    @property
    def is_dirty(self) -> bool:
        return self._dirty

    @property
    def wake_at(self) -> dt.datetime | None:
        return self._due_at

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        self._dirty, self._due_at = False, None
        for stored in tx.find(Cluster):
            cluster = _without_spent_finish(stored)
            if cluster != stored:
                tx.put(cluster)
            if not is_older(cluster.release, NEWEST):
                return
            if outdated_managers(tx.all(Node)):
                self._complete_since = None
            elif self._complete_since is None or now < self._complete_since:
                self._complete_since = now
            self._due_at = upgrade_due_at(cluster, self._complete_since)
            if self._due_at is not None and self._due_at <= now:
                self._due_at = None
                tx.put(_without_spent_finish(replace(cluster, release=NEWEST)))
                log.info(
                    "all managers have release %s: the cluster uses this release from now on",
                    NEWEST,
                )


def _without_spent_finish(cluster: Cluster) -> Cluster:
    labels = cluster.spec.labels
    if labels.get(FINISH_FOR) == NEWEST and is_older(cluster.release, NEWEST):
        return cluster
    return replace(cluster, spec=replace(cluster.spec, labels=without_finish(labels)))


def _manager_release(node: Node) -> tuple[object, ...]:
    return node.role, node.spec.role, node.description.engine.engine_version
