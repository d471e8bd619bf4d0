"""Reads the reason codes of the statuses in the API's answers.

Docker's daemon sends no codes, and statuses that were stored before release 0.5.0 have none.
"""

from collections.abc import Mapping
from typing import Any

from common import legacy_messages, reason_codes
from common.reason_codes import Reason


def task_reason_code(task: Mapping[str, Any]) -> Reason:
    status = task["Status"]
    texts = status.get("Message", ""), status.get("Err", "")
    return _code(status) or legacy_messages.task_reason(*texts)


def node_reason_code(node: Mapping[str, Any]) -> Reason:
    status = node["Status"]
    return _code(status) or legacy_messages.node_reason(status.get("Message", ""))


def _code(status: Mapping[str, Any]) -> Reason:
    return reason_codes.parse(status.get("ReasonCode", ""))
