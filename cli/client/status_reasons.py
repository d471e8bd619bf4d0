"""Reads the reason codes of the statuses in the API's answers, also from earlier releases."""

from collections.abc import Mapping
from typing import Any

from common import legacy_messages, reason_codes
from common.reason_codes import Reason


def task_reason_code(task: Mapping[str, Any]) -> Reason:
    status = task["Status"]
    texts = status.get("Message", ""), status.get("Err", "")
    return _code(status) or legacy_messages.task_reason(*texts)


def rollout_reason_code(service: Mapping[str, Any]) -> Reason:
    status = service.get("UpdateStatus") or {}
    return _code(status) or legacy_messages.update_reason(status.get("Message", ""))


def node_reason_code(node: Mapping[str, Any]) -> Reason:
    status = node["Status"]
    return _code(status) or legacy_messages.node_reason(status.get("Message", ""))


def _code(status: Mapping[str, Any]) -> Reason:
    return reason_codes.parse(status.get("ReasonCode", ""))
