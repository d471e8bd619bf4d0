"""Creates a backup of the state of a running manager."""

import datetime as dt
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

from common.model.cluster import Cluster
from common.model.node import Node
from common.state_backups.backup_file import BackupSummary, encode_backup
from common.state_backups.backup_key import parse_backup_key
from common.version import VERSION
from manager.state_backups.encryption_key import current_backup_key
from manager.store.store import Store, View
from manager.store.tables import KINDS

T = TypeVar("T")

# A backup works for `_WORK_S` seconds, and then pauses for `_PAUSE_S` seconds. After each pause, it
# waits up to 5 ms until a busy event loop releases Python's global lock. So with a shorter
# `_WORK_S`, a backup would take much longer, and slow down writes to the store for this time.
_WORK_S = 0.003
_PAUSE_S = 0.0002


def live_backup(
    store: Store, node_id: str, term: int, now: dt.datetime, *, is_current: bool, key: str = ""
) -> Iterator[bytes]:
    """Return the pieces of a backup file with the current state.

    Call this on the event loop. Another thread can then read the pieces, even while the store
    changes. `node_id` is the node of this manager. `is_current` says whether the store contains all
    confirmed changes. Without `key`, the cluster's backup key encrypts the file. Raises the errors
    of `current_backup_key`.
    """
    view = store.view()
    parsed = parse_backup_key(key or current_backup_key(view))
    node = view.get(Node, node_id)
    summary = BackupSummary(
        cluster_id=view.find(Cluster)[0].id,
        made_at=now.isoformat(timespec="seconds"),
        release=VERSION,
        node_id=node_id,
        hostname="" if node is None else node.description.hostname,
        index=view.version,
        term=term,
        is_current=is_current,
        objects=count_objects(view),
    )
    return encode_backup(parsed, summary, throttle(store.snapshot()))


def count_objects(view: View) -> dict[str, int]:
    """Return the number of objects of each kind. Kinds without objects are left out."""
    counts = {kind.name: view.count(kind.type) for kind in KINDS}
    return {name: count for name, count in counts.items() if count}


def throttle(
    pieces: Iterator[T],
    now: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[T]:
    """Yield `pieces`, with short breaks for other threads.

    Python interrupts a busy thread only after 5 ms, which is too late for the event loop.
    """
    began = now()
    for piece in pieces:
        yield piece
        if now() - began > _WORK_S:
            sleep(_PAUSE_S)
            began = now()
