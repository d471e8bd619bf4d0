"""How long to wait for tasks that keep failing or cannot start."""

import enum

from common.reason_codes import DEPENDENCIES, NODE_WAITS, Reason

ATTEMPTS = 3  # a slot must fail at least this often
LONG_ATTEMPTS = 2  # the same if its tasks run for a while first
REJECTED_S = 5.0  # seconds for which nodes must have rejected the tasks of a slot
# Seconds for which the tasks of a slot must have crashed while no other task was starting. An app
# may crash until its database accepts connections, which is some time after the database's start.
CRASHING_S = 20.0
# The same while other tasks are starting. There is a limit, as they may wait for the crashing one.
CRASHING_MAX_S = 60.0
# Seconds for which tasks must have been without a node or an address. The stop grace period is
# added, because old tasks may still hold what the new ones need. They may have the previous
# spec, so its period counts if it is longer.
BLOCKED_S = 20.0
_TAKE_THEIR_TIME = (
    *NODE_WAITS,
    Reason.BACKUP_HOOK,
    Reason.GROUP_TURN,
    Reason.VOLUME_MOVING,
    Reason.VOLUME_IN_USE,
    Reason.PREDECESSOR_STOPPING,
)


class TaskActivity(enum.IntEnum):
    """What the tasks of a service are doing. The higher, the more can still change by itself."""

    IDLE = 0  # done, or waiting for another service
    BLOCKED = 1  # waiting for a node, a port or an address
    TRYING = 2  # restarting after a failure, or waiting for something that takes its time
    STARTING = 3  # a first attempt is not healthy yet, or a job runs
    PULLING = 4


def classify_waiting_task(
    reason: Reason, text: str, *, has_cluster_volume: bool
) -> tuple[TaskActivity, str]:
    """Return the activity of a task that waits, and `text` if the wait may be in vain."""
    if reason in (Reason.VOLUME_HOME, Reason.SECOND_WRITER, Reason.DEPENDENCY_MISSING):
        return TaskActivity.BLOCKED, text
    if reason in DEPENDENCIES:
        return TaskActivity.IDLE, text
    # A storage plugin may still be creating the volume.
    if reason in _TAKE_THEIR_TIME or has_cluster_volume:
        return TaskActivity.TRYING, ""
    return TaskActivity.BLOCKED, text
