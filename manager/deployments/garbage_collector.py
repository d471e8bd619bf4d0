"""Deletes old versions of secrets and configs that no service needs, and empty stacks.

There are few secrets and configs, and deleting them is not urgent. So each pass checks them all, at
most a minute after a change. An empty stack is retired at once: a new one of its name would
otherwise get its deployments and variables. See `removed_stacks.py` for what stays of it.
"""

import datetime as dt
from collections.abc import Iterable

from common.model.deployment import Deployment
from common.model.network import Network
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.stack import Stack
from common.model.volume import VolumeRecord
from manager.deployments import removed_stacks
from manager.deployments.history import deployments_using
from manager.orchestrator import secret_versions
from manager.queries import stacks
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds

# Wait this long after a change, so that one pass can handle several changes.
PAUSE = dt.timedelta(seconds=5)
# Check this often while old versions of secrets or configs exist, because the last task that uses
# an old version can end without a change of its service.
PERIOD = dt.timedelta(minutes=1)


class GarbageCollector:
    """Loop of the leader that deletes old versions of secrets and configs, and empty stacks."""

    kinds: Kinds = frozenset({Service, Network, Secret, Config, Stack, Deployment, VolumeRecord})

    def __init__(self) -> None:
        self._stirred = False
        # True: an object was removed that may have been the last one of its stack.
        self._parts_left = False
        self._look_at: dt.datetime | None = None

    def load_state(self, view: View) -> Iterable[None]:
        self._stirred = self._parts_left = True
        self._look_at = None
        return ()

    def on_event(self, event: Event) -> None:
        self._stirred = True
        part = event.object
        if isinstance(part, Service | Network | Secret | Config):
            gone = event.action == "remove" or stacks.is_being_removed(part)
            self._parts_left = self._parts_left or gone

    @property
    def is_dirty(self) -> bool:
        return self._parts_left or (self._stirred and self._look_at is None)

    @property
    def wake_at(self) -> dt.datetime | None:
        return self._look_at

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        if self._parts_left:
            self._parts_left = False
            _delete_stacks(tx)
        if self._look_at is None or now < self._look_at:
            self._look_at = self._look_at or now + PAUSE
            return
        self._stirred = False
        _delete_stacks(tx)
        removed_stacks.delete_without_volumes(tx)
        kept = _delete_files(tx)
        self._look_at = now + PERIOD if kept else None


def _delete_files(tx: Tx) -> bool:
    """Delete old versions of secrets and configs that no service needs.

    Return whether a service still needs some old versions.
    """
    found: list[Secret | Config] = [*tx.find(Secret), *tx.find(Config)]
    earlier = [file for file in found if file.needed_by]
    unneeded = [
        file
        for file in earlier
        if not secret_versions.is_version_needed(tx, file, deployments_using)
    ]
    for file in unneeded:
        tx.delete(type(file), file.id)
    return len(unneeded) < len(earlier)


def _delete_stacks(tx: Tx) -> None:
    for stack in tx.find(Stack):
        if not stacks.has_objects(tx, stack.spec.name):
            removed_stacks.retire_if_empty(tx, stack.spec.name)
        else:  # Docker's client may have taken a removed stack's name
            removed_stacks.forget_history(tx, stack.spec.name)
