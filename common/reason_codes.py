"""Reason codes: what a message says, for programs. Decisions read these, and never the message.

The code is set where the message is written. Statuses store it in `reason_code`, and the API sends
that of an error in a header, so the texts stay as Docker's clients know them. The names are stored
and sent in lower case: add new ones, but rename none.
"""

import enum
from typing import NamedTuple

HEADER = "Shoal-Reason"


class Reason(enum.StrEnum):
    NONE = ""
    OTHER = enum.auto()  # an error on which no decision depends

    # A task or an update waits before scheduling.
    DEPENDENCY = enum.auto()  # for another service to start, be healthy, or be updated
    DEPENDENCY_INCOMPLETE = enum.auto()  # for a job, such as a migration
    DEPENDENCY_MISSING = enum.auto()
    BACKUP_HOOK = enum.auto()
    VOLUME_MOVING = enum.auto()  # or being restored
    NETWORK_FULL = enum.auto()

    # The scheduler has found no node.
    NO_ROOM = enum.auto()  # stopping the task that this one replaces may help
    CROWDED_OUT = enum.auto()  # no room even without the task that this one replaces
    NODES_FULL = enum.auto()  # other tasks are giving up the memory for a second copy
    NO_ROOM_FOR_TWO = enum.auto()  # it has memory only if the task that it replaces stops first
    NODES_UNFIT = enum.auto()  # each node lacks something, whatever runs on it
    NO_NEIGHBOR = enum.auto()  # the nodes are unfit, or not near a required other service
    VOLUME_HOME = enum.auto()  # the node with its volumes is unavailable, or has to be chosen
    SECOND_WRITER = enum.auto()  # another service runs the same program on its volume
    PREDECESSOR_STOPPING = enum.auto()  # an earlier task still has its port or volume

    # A task waits on its node.
    VOLUME_IN_USE = enum.auto()
    AWAITING_DISK = enum.auto()  # only in statuses that nodes of 0.6.0 have left
    AWAITING_OWNER = enum.auto()  # it is a sidecar, and the container with its network is not up
    AWAITING_FILES = enum.auto()  # its node starts it again, on other files
    AWAITING_PORT = enum.auto()
    NOT_LISTENING = enum.auto()  # AWAITING_PORT for too long
    AWAITING_RESPONSE = enum.auto()  # it answers with errors, unlike the tasks that run
    BAD_RESPONSE = enum.auto()  # AWAITING_RESPONSE for too long
    AWAITING_HEALTH = enum.auto()  # it has data, and has not passed its health check yet
    NEVER_HEALTHY = enum.auto()  # AWAITING_HEALTH for too long; it is left running

    # A task is in state RUNNING.
    HEALTHY = enum.auto()  # it has passed a health check
    RESTARTING = enum.auto()  # its node has started it again, and it is not up yet
    FAILING_CHECK = enum.auto()  # it is stateful and unhealthy, and gets time to recover
    CHECK_IGNORED = enum.auto()  # it is a worker that has never passed its image's check
    BOOTING = enum.auto()  # it is a worker that has been using the CPU since its start
    BUSY = enum.auto()  # it never stopped BOOTING, so it is at work; this stays after a shutdown
    # The task needed a file lock that another program held when AWAITING_PORT timed out.
    LOCKED_OUT = enum.auto()

    # A task could not start.
    BAD_COMMAND = enum.auto()
    PORT_TAKEN = enum.auto()
    HAPROXY_MISSING = enum.auto()
    BIND_SOURCE_MISSING = enum.auto()
    SHARED_IMAGE_LOST = enum.auto()
    REGISTRY_UNREACHABLE = enum.auto()
    REGISTRY_DENIED = enum.auto()
    REGISTRY_RATE_LIMITED = enum.auto()
    IMAGE_MISSING = enum.auto()

    # A task has ended.
    CRASHED = enum.auto()
    OUT_OF_MEMORY = enum.auto()
    DISK_EVICTED = enum.auto()  # its node has stopped it, because it was filling the disk
    UNHEALTHY = enum.auto()
    TIME_LIMIT = enum.auto()
    INTERRUPTED = enum.auto()
    NEVER_PLACED = enum.auto()

    # Updates
    GROUP_TURN = enum.auto()  # another member of its group is being replaced
    GROUP_MAJORITY = enum.auto()  # its group cannot spare another member
    NODE_SILENT = enum.auto()  # the old task keeps running while a node misses heartbeats
    NODE_DOWN = enum.auto()  # a replica there may still run, or has yet to be replaced or restarted
    TASK_UNPLACED = enum.auto()
    TASK_FAILED = enum.auto()  # so the update is paused, or being rolled back
    REBALANCING_FAILED = enum.auto()

    # Nodes
    NODE_LEFT = enum.auto()
    NODE_RECONNECTING = enum.auto()  # it was ready until an election, so it is not booting
    NODE_STOPPING = enum.auto()  # it shuts down or leaves, and its containers still run
    NODE_CLONED = enum.auto()
    DISK_FULL = enum.auto()
    MANAGER_PAUSED = enum.auto()  # its disk is full, too

    # Problems
    NO_ANSWER = enum.auto()  # at a route or port, although the tasks run
    MEMORY_LEAK = enum.auto()  # a warning that alerts report
    MEMBER_LOST = enum.auto()  # the same
    BAD_RELEASE = enum.auto()  # alerts also tell its remedy

    # Certificates
    WRONG_ADDRESS = enum.auto()  # the name does not lead to this cluster
    CHALLENGE_REFUSED = enum.auto()
    CHALLENGE_REDIRECTED = enum.auto()
    CDN_NEEDS_TLS = enum.auto()
    CDN_CANNOT_CONNECT = enum.auto()
    RATE_LIMITED = enum.auto()

    # Errors of requests
    NO_LEADER = enum.auto()
    UNKNOWN_ROUTE = enum.auto()  # to the daemon, or to the leader to which it forwards
    OUT_OF_SEQUENCE = enum.auto()
    ALREADY_MEMBER = enum.auto()
    PEER_TIMEOUT = enum.auto()
    LOGIN_REQUIRED = enum.auto()
    ARCHIVE_INCOMPLETE = enum.auto()
    DOCKERFILE_SYNTAX = enum.auto()


# The subject of OUT_OF_MEMORY, if the task has not reached a limit of its own
NODE_MEMORY = "memory of the node"
DEPENDENCIES = (Reason.DEPENDENCY, Reason.DEPENDENCY_INCOMPLETE, Reason.DEPENDENCY_MISSING)
# Why an update replaces no task yet
GROUP_WAITS = (Reason.GROUP_TURN, Reason.GROUP_MAJORITY)
NODE_WAITS = (Reason.NODE_SILENT, Reason.NODE_DOWN)
UPDATE_HELD = (*DEPENDENCIES, *GROUP_WAITS, *NODE_WAITS, Reason.BACKUP_HOOK, Reason.VOLUME_MOVING)
START_OVERDUE = (Reason.NOT_LISTENING, Reason.BAD_RESPONSE)
# A task that may be setting up its data, so that nothing stops it unasked
START_FAILED = (*START_OVERDUE, Reason.NEVER_HEALTHY)  # though the task has not ended
STARTING_WITH_DATA = (Reason.AWAITING_HEALTH, Reason.NEVER_HEALTHY)
RUN_STOPPED = (Reason.TIME_LIMIT, Reason.INTERRUPTED)
WAITS_FOR_ROOM = (Reason.NODES_FULL, Reason.NO_ROOM_FOR_TWO)
NO_SUITABLE_NODE = (
    *WAITS_FOR_ROOM,
    Reason.NO_ROOM,
    Reason.CROWDED_OUT,
    Reason.NODES_UNFIT,
    Reason.NO_NEIGHBOR,
)
# The API sends only these. Another code could tell a hidden object from a missing one.
API_ERRORS = (
    Reason.NO_LEADER,
    Reason.UNKNOWN_ROUTE,
    Reason.OUT_OF_SEQUENCE,
    Reason.ALREADY_MEMBER,
    Reason.PEER_TIMEOUT,
    Reason.LOGIN_REQUIRED,
)

_BY_CODE = {reason.value: reason for reason in Reason}


def parse(code: str) -> Reason:
    """Return the reason with this code, or NONE if only a later release knows it."""
    return _BY_CODE.get(code, Reason.NONE)


class Cause(NamedTuple):
    """A message with its code. `subject` is the volume or network that is in the way, if any."""

    reason: Reason = Reason.NONE
    text: str = ""
    subject: str = ""

    def __bool__(self) -> bool:
        return bool(self.text)


NO_CAUSE = Cause()
