"""Decodes the messages that lack reason codes.

These are statuses that a release before 0.5.0 has stored, the warnings of nodes, the errors of
shims, and the answers of Docker's daemon. This is the only module that may match Shoal's own
English. The patterns describe released texts: see "Reword a message" in CONTRIBUTING.md.
"""

import functools
import re
from collections.abc import Mapping

from common.reason_codes import Reason

# In each table, the first pattern that matches at the start of the text counts.
_TASK_MESSAGES = {
    "waiting for a volume": Reason.VOLUME_IN_USE,
    "waiting until its program listens": Reason.AWAITING_PORT,
    "its program does not listen": Reason.NOT_LISTENING,
    "no longer wanted before it had a node": Reason.NEVER_PLACED,
}
_STOPS = {
    "the run has reached its time limit of ": Reason.TIME_LIMIT,
    "the run was stopped for ": Reason.INTERRUPTED,
}
_WAITS = {
    r"waits for task \S+: ": Reason.TASK_UNPLACED,
    r"waits for service \S+ to stop,": Reason.SECOND_WRITER,
    r"waits for (a choice: |its volumes |\S+, which .* has its volume)": Reason.VOLUME_HOME,
    r"waits for volume \S+, until ": Reason.VOLUME_IN_USE,
    "waits for volume ": Reason.VOLUME_MOVING,
    "waits for the command ": Reason.BACKUP_HOOK,
    "waits for .*does not exist": Reason.DEPENDENCY_MISSING,
    r"waits for .*\(completed\)": Reason.DEPENDENCY_INCOMPLETE,
    "waits for (the update of )?service ": Reason.DEPENDENCY,
    "waits for ": Reason.VOLUME_HOME,
    "waits until service |waiting for the earlier task ": Reason.PREDECESSOR_STOPPING,
}
# After "task: ", a text ends with what the container has printed.
_TASK_ERRORS = _WAITS | {
    "no free address in network ": Reason.NETWORK_FULL,
    r"task: (non-zero exit \(\d+\)|container failed): out of memory": Reason.OUT_OF_MEMORY,
    "task: unhealthy": Reason.UNHEALTHY,
    '.*exec: "': Reason.BAD_COMMAND,
    "task: ": Reason.CRASHED,
    ".*(address already in use|port is already allocated)": Reason.PORT_TAKEN,
    ".*has no program haproxy": Reason.HAPROXY_MISSING,
    ".*bind source path": Reason.BIND_SOURCE_MISSING,
    ".*no node can send the shared image": Reason.SHARED_IMAGE_LOST,
    ".*cannot reach registry": Reason.REGISTRY_UNREACHABLE,
    ".*registry .*: too many requests": Reason.REGISTRY_RATE_LIMITED,
    # These words do not count as parts of an image's name.
    r"(.* )?(unauthorized|authentication|denied):?( |$)(?<!permission denied)"
    "(?<!permission denied )": Reason.REGISTRY_DENIED,
    ".*(no such image|manifest unknown)|(?=.*not found).*(image|manifest)": Reason.IMAGE_MISSING,
}
_UNFIT = (
    r"missing plugin on|service_rights does not allow|missing network configuration on"
    r"|unsupported platform on|no WireGuard in the kernel|release too old for"
    r"|volume \S+ (does not exist|has no member|is being deleted|is not created|has availability)"
    r"|\d+ nodes? not available|scheduling constraints not satisfied on|node \S+ does not exist"
    r"|insufficient resources on .*too little even without other tasks"
)
_SUBJECT = (
    r"no free address in network (\S+):|a choice: its volume (\S+)|volume (\S+) is gone from"
    r"|same program on its volume ([^\s;]+)|start at the home of volume (\S+)"
)
_UPDATES = {f"(update|rollback) (?:{text})": reason for text, reason in _WAITS.items()} | {
    "rebalancing ended early": Reason.REBALANCING_FAILED,
    "(update|rollback) (paused|rolled back) due to ": Reason.TASK_FAILED,
}
_NODES = {
    "the node left the cluster": Reason.NODE_LEFT,
    "(.*; )?this manager works only as a worker": Reason.MANAGER_PAUSED,
    "(.*; )?a disk is full": Reason.DISK_FULL,
    "two machines have one identity": Reason.NODE_CLONED,
}
_CERTIFICATES = {
    r".*\(status 52[56]\)$": Reason.CDN_NEEDS_TLS,
    r".*\(status 52[123]\)$": Reason.CDN_CANNOT_CONNECT,
    "the name .* refuses the challenge": Reason.CHALLENGE_REFUSED,
    "the name .* redirects the challenge": Reason.CHALLENGE_REDIRECTED,
    "the name ": Reason.WRONG_ADDRESS,
    "the authority's rate limit": Reason.RATE_LIMITED,
}
# Docker Engine, from which `shoal migrate` reads, has some of these texts, too.
_API_ERRORS = {
    "404 .*page not found|409 .*has an earlier release": Reason.UNKNOWN_ROUTE,
    ".*out of sequence": Reason.OUT_OF_SEQUENCE,
    ".*already part of": Reason.ALREADY_MEMBER,
    "503 .*leader": Reason.NO_LEADER,
    ".*does not answer in time": Reason.PEER_TIMEOUT,
    "403 .*--with-registry-auth": Reason.LOGIN_REQUIRED,
    ".*archive (lacks|has 0 images|contains no image)": Reason.ARCHIVE_INCOMPLETE,
}


@functools.lru_cache(maxsize=256)  # control loops ask again and again
def task_reason(message: str, err: str) -> Reason:
    if reason := _first_match(_STOPS, err) or _TASK_MESSAGES.get(message):
        return reason
    if err.startswith("no suitable node"):
        return _scheduling_reason(err)
    return (_first_match(_TASK_ERRORS, err) or Reason.OTHER) if err else Reason.NONE


def task_blocking_resource(err: str) -> str:
    found = re.search(_SUBJECT, err)
    return "".join(found.groups("")) if found else ""


@functools.lru_cache(maxsize=256)
def update_reason(message: str) -> Reason:
    return _first_match(_UPDATES, message)


@functools.lru_cache(maxsize=256)
def node_reason(message: str) -> Reason:
    """Decode the message of a node's status, or one of its warnings."""
    return _first_match(_NODES, message)


def taken_port(warning: str) -> str:
    """Return the published port, such as "80/tcp", that a node's warning is about; or ""."""
    found = re.match(r"published port (\d+/\w+) is not answered on ", warning)
    return found[1] if found else ""


def has_cause(status: str) -> bool:
    """Whether a service's status in a deployment of release 0.5.0 says why it is not ready."""
    return ": " in status


def certificate_reason(status: str) -> Reason:
    return _first_match(_CERTIFICATES, status)


def error_reason(status: int, message: str) -> Reason:
    return _first_match(_API_ERRORS, f"{status:d} {message}") or Reason.OTHER


def _scheduling_reason(err: str) -> Reason:
    if err.endswith("; stopping the old task would not make enough room"):
        return Reason.CROWDED_OUT
    # After the parentheses, there may be notes about local volumes.
    parts = err.removeprefix("no suitable node (").rpartition(")")[0].split("; ")
    if not (others := [part for part in parts if not re.match(_UNFIT, part)]):
        return Reason.NODES_UNFIT
    # If the neighbor is the service itself, the scheduler's next pass corrects this to NO_ROOM.
    is_far = all(part.startswith("not near service ") for part in others)
    return Reason.NO_NEIGHBOR if is_far else Reason.NO_ROOM


def _first_match(table: Mapping[str, Reason], text: str) -> Reason:
    for pattern, reason in table.items() if text else ():
        if re.match(pattern, text, re.IGNORECASE | re.DOTALL):
            return reason
    return Reason.NONE
