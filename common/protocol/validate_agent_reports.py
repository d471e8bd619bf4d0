"""Checks what agents report, before it is written to the Raft log or sent to other nodes.

An attacker may control a node, and its reports must not harm other nodes. For example, an invalid
address would break the networks of all nodes, and an object that is too large for a Raft entry
would end the leader's term.
"""

import ipaddress

import msgspec

from common.errors import Invalid
from common.ids import is_id
from common.model.base import ZERO_TIME
from common.model.task import TaskState, TaskStatus
from common.protocol.dispatcher import Hello
from common.protocol.node_resources import REPORTED_TASKS_MAX, ResourceReport
from common.protocol.overlay_probes import SENDERS_MAX, PathReport
from common.protocol.shortages import ENTRIES_MAX, ShortageReport

SHORTAGE_BYTES_MAX = 8 * 1024  # enough for the longest path
HELLO_BYTES_MAX = 256 * 1024
STATUS_BYTES_MAX = 1024 * 1024  # maximum size of a task's status; enough for 10,000 published ports

_TIME_MAX = ZERO_TIME.replace(year=9999)
_encoder = msgspec.msgpack.Encoder()


def check_hello(said: Hello) -> None:
    """Raise Invalid if an agent's hello message is too large, or has an invalid address."""
    described = msgspec.structs.replace(said, volume_report=None, resources=None)
    if len(_encoder.encode(described)) > HELLO_BYTES_MAX:
        raise Invalid(f"the node's description has more than {HELLO_BYTES_MAX} bytes")
    for address in (said.address, *said.description.addresses4):
        if not is_ipv4(address):
            raise Invalid(f"the node's address {address[:80]!r} is not an IPv4 address")
    for address in said.description.addresses6:
        if not _is_ipv6(address):
            raise Invalid(f"the node's address {address[:80]!r} is not an IPv6 address")


def check_data_path_report(report: PathReport) -> None:
    """Raise Invalid if a value in an agent's report about its paths is impossible."""
    if not (
        all(0 <= size <= 65535 for size in (report.mtu, *report.lost.values()))
        and all(0 <= time < 2**40 for time in (report.began, report.ended))
        and 0 <= report.conntrack_full < 2**32
        and len(report.refused) <= SENDERS_MAX
        and all(map(is_ipv4, report.refused))
    ):
        raise Invalid("the node's report has an impossible size, time or address")


def is_valid_resource_report(report: ResourceReport) -> bool:
    """Whether all sizes in `report` are possible, and it has no more than a node would send."""
    sizes = [report.memory_total, report.memory_available, report.disk_total, report.disk_available]
    sizes.append(report.swap_free)
    for task in report.tasks:
        sizes += task.used, task.peak, task.start_peak, task.image_size
    return (
        len(report.tasks) <= REPORTED_TASKS_MAX
        and all(0 <= size < 2**60 for size in sizes)
        and all(len(task.task_id) + len(task.service_id) <= 256 for task in report.tasks)
    )


def is_valid_shortage_report(report: ShortageReport) -> bool:
    """Whether all times and numbers in `report` are possible, and it is not too large."""
    times = [report.sent_at]
    for entry in report.shortages:
        times += entry.first_at, entry.latest.at
    return (
        max(len(report.shortages), len(report.growth)) <= ENTRIES_MAX
        and all(time.tzinfo is not None for time in times)
        and all(is_id(entry.id) and 0 < entry.count < 2**60 for entry in report.shortages)
        and all(len(_encoder.encode(entry)) <= SHORTAGE_BYTES_MAX for entry in report.shortages)
        and all(0 <= growth.before < growth.now and growth.span_s > 0 for growth in report.growth)
    )


def is_valid_agent_status(status: TaskStatus) -> bool:
    """Whether this status is valid, and has a state that agents may report.

    Some states are set only by managers.
    """
    return (
        TaskState.ACCEPTED <= status.state <= TaskState.REJECTED
        and status.timestamp.tzinfo is not None
        and ZERO_TIME <= status.timestamp < _TIME_MAX
        and is_ipv4(status.node_address)
        and len(_encoder.encode(status)) <= STATUS_BYTES_MAX
    )


def is_ipv4(text: str) -> bool:
    """Whether `text` is an IPv4 address or empty."""
    try:
        return not text or bool(ipaddress.IPv4Address(text))
    except ValueError:
        return False


def _is_ipv6(text: str) -> bool:
    try:
        return not ipaddress.IPv6Address(text).scope_id
    except ValueError:
        return False
