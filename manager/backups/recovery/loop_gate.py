"""Keeps control loops from acting until a restored cluster has its volumes back.

Otherwise, tasks could start on empty volumes, and updates and deployments would take the wait for
a failure, and roll back.
"""

import datetime as dt
from collections.abc import Iterable

from common.model.backups import BackupPlan
from manager.control.loop import Loop
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds


class RecoveryGate:
    """A loop that observes as `loop` does, but writes nothing while the cluster is recovering."""

    def __init__(self, loop: Loop, *, in_drills: bool = False) -> None:
        """With `in_drills`, it never acts in a drill."""
        self._in_drills = in_drills
        self._loop = loop
        self._is_held = False
        own: Kinds | None = getattr(loop, "kinds", None)
        self.kinds = own and own | {BackupPlan}

    def _holds(self, plan: BackupPlan) -> bool:
        return plan.is_recovering or (self._in_drills and plan.is_drill)

    def load_state(self, view: View) -> Iterable[None]:
        self._is_held = any(map(self._holds, view.all(BackupPlan)))
        return self._loop.load_state(view)

    def on_event(self, event: Event) -> None:
        if type(plan := event.object) is BackupPlan:
            self._is_held = self._holds(plan) and event.action != "remove"
        else:
            self._loop.on_event(event)

    @property
    def is_dirty(self) -> bool:
        return not self._is_held and self._loop.is_dirty

    @property
    def wake_at(self) -> dt.datetime | None:
        return None if self._is_held else self._loop.wake_at

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        self._loop.reconcile(tx, now)
