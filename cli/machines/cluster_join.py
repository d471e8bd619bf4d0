"""The requests to daemons with which `node add` joins machines. Each is safe to repeat."""

import itertools
import math
import time
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, TypeVar

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse, NoResponse, RetryableError
from cli.client.retry import ManagerRetry
from common.reason_codes import Reason

T = TypeVar("T")

WAIT_S = 120.0  # for an election, a command of an interrupted run, or a new manager's vote
PROBE_S = 20.0  # a new node's neighbours need a moment to learn its address
_TRIES_MIN = 3
_LATE_MAX = 3  # tries of a join that gets no answer


def retry_until_deadline(
    client: Client, attempt: Callable[[], T], deadline_s: float | None = None
) -> T:
    """Repeat `attempt` while it raises RetryableError, or while managers are busy or absent.

    It is tried at least three times, however slow the machines are.
    """
    end_s = time.monotonic() + (WAIT_S if deadline_s is None else deadline_s)
    tries = itertools.count(1)
    has_other_hosts = len(client.hosts) > 1

    def is_retryable(error: Exception) -> bool:
        if next(tries) >= _TRIES_MIN and time.monotonic() > end_s:
            return False
        if isinstance(error, ApiError):
            return error.status in (HTTPStatus.CONFLICT, HTTPStatus.SERVICE_UNAVAILABLE)
        if isinstance(error, NoResponse | MalformedResponse):
            return has_other_hosts
        return isinstance(error, RetryableError)

    retry = ManagerRetry(client, is_retryable, same_manager=not has_other_hosts, limit_s=math.inf)
    return retry.call(attempt)


def fetch_nodes(manager: Client) -> dict[str, Any]:
    """Return the cluster's nodes by id."""
    nodes = retry_until_deadline(manager, lambda: manager.get("/nodes"))
    return {node["ID"]: node for node in nodes}


def hostname(node: Mapping[str, Any]) -> str:
    return str(node.get("Description", {}).get("Hostname") or node["ID"])


def is_voter(node: Mapping[str, Any]) -> bool:
    return bool((node.get("ManagerStatus") or {}).get("Reachability") == "reachable")


def manager_addresses(found: Mapping[str, Any]) -> list[str]:
    """Return HOST:PORT of the reachable managers, the leader first."""
    managers = [node["ManagerStatus"] for node in found.values() if is_voter(node)]
    return [one["Addr"] for one in sorted(managers, key=lambda one: not one.get("Leader"))]


def init_or_join(daemon: Client, path: str, body: Mapping[str, object]) -> str:
    """Create or join a cluster, unless the daemon is in one. Return the id of its node."""
    late = itertools.count(1)
    awaited = f"the daemon at {daemon.host} to enter the cluster"

    def attempt() -> str:
        swarm = daemon.get("/info")["Swarm"]
        if swarm["LocalNodeState"] == "inactive":
            try:
                daemon.call("POST", path, body=body, patient=True)
            except ApiError as error:
                # An interrupted run may have got there first.
                if error.status == HTTPStatus.CONFLICT or error.reason is Reason.ALREADY_MEMBER:
                    raise RetryableError(str(error), awaited=awaited) from error
                # A slow manager may be late for several joins at once. A closed port stays silent.
                if error.reason is Reason.PEER_TIMEOUT and next(late) < _LATE_MAX:
                    raise RetryableError(str(error), awaited=awaited) from error
                raise CliError(str(error)) from error
            swarm = daemon.get("/info")["Swarm"]
        if not swarm["NodeID"]:
            why = swarm["Error"] or f"its daemon is {swarm['LocalNodeState']}"
            raise RetryableError(why, awaited=awaited)
        return str(swarm["NodeID"])

    return retry_until_deadline(daemon, attempt)


def probe_overlay(manager: Client, names: Mapping[str, str], node_ids: Sequence[str]) -> list[str]:
    """Have full-size packets sent between `node_ids` and all nodes. Return who took part.

    Raises CliError unless all packets have arrived. `names` has the nodes' names by id.
    """

    def attempt() -> list[str]:
        found = manager.post("/shoal/network/probe", {"Nodes": list(node_ids)})
        lines = [
            "\n  ".join([one["Text"], *one["Reasons"], f"do: {one['Remedy']}"])
            for one in found["Problems"]
        ]
        if silent := [names.get(id, id) for id in found["Silent"]]:
            lines.append(f"no test packets were sent by {', '.join(silent)}; run there: shoal info")
        if lines:
            raise RetryableError("\n".join(lines), awaited="the test packets to arrive")
        return list(found["Tried"])

    return retry_until_deadline(manager, attempt, PROBE_S)


def promote(manager: Client, node_id: str) -> None:
    """Make a node a manager, and wait until it has a vote."""

    def attempt() -> None:
        node = manager.get(f"/nodes/{node_id}")
        if node["Spec"]["Role"] != "manager":
            spec = node["Spec"] | {"Role": "manager"}
            try:
                manager.post(f"/nodes/{node_id}/update", spec, version=node["Version"]["Index"])
            except ApiError as error:
                if error.reason is not Reason.OUT_OF_SEQUENCE:  # the node has changed meanwhile
                    raise
        if not is_voter(node):
            raise RetryableError(
                f"{hostname(node)} gets no vote as a manager: open 2377/tcp from the other "
                f"managers to {node['Status'].get('Addr')}, or see: shoal why",
                awaited=f"{hostname(node)} to get a vote as a manager",
            )

    retry_until_deadline(manager, attempt)
