"""Asks nodes for their CPU and memory use in the last hour, or their traffic, and adds them up."""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from typing import TypeVar
from urllib.parse import quote

import msgspec

from common.errors import ShoalError
from common.model.node import Node, NodeState
from common.protocol.usage_history import (
    LENGTH,
    OF_ROUTES,
    PATH,
    STEP_S,
    RouteTraffic,
    UsageSeries,
)
from common.wire import rpc

log = logging.getLogger(__name__)

T = TypeVar("T")

AT_ONCE = 32  # maximum number of nodes that are asked at the same time
ANSWER_S = 3.0


async def usage_in_last_hour(
    client: rpc.Client, nodes: Iterable[Node], service_id: str = ""
) -> dict[str, UsageSeries]:
    """Return node id -> CPU and memory use in the last hour, of the node or of one service there.

    Nodes that are down or do not answer in time are left out.
    """
    query = f"?service={quote(service_id, safe='')}" if service_id else ""
    return await _ask_all(client, nodes, query, UsageSeries)


async def route_counters(
    client: rpc.Client, nodes: Iterable[Node]
) -> dict[str, list[RouteTraffic]]:
    """Return the counters of each proxy that answers, by node id."""
    return await _ask_all(client, nodes, f"?{OF_ROUTES}=1", list[RouteTraffic])


async def route_traffic(client: rpc.Client, nodes: Iterable[Node]) -> list[RouteTraffic]:
    """Return the traffic of each route, over those of `nodes` that answer."""
    routes: dict[str, list[RouteTraffic]] = {}
    for found in (await route_counters(client, nodes)).values():
        for one in found:
            routes.setdefault(one.route, []).append(one)
    return [
        RouteTraffic(
            route=route,
            requests=(requests := sum(one.requests for one in parts)),
            errors=sum(one.errors for one in parts),
            latency_s=sum(one.latency_s * one.requests for one in parts) / (requests or 1),
        )
        for route, parts in routes.items()
    ]


async def _ask_all(
    client: rpc.Client, nodes: Iterable[Node], query: str, kind: type[T]
) -> dict[str, T]:
    limit = asyncio.Semaphore(AT_ONCE)

    async def ask(node: Node) -> tuple[str, T] | None:
        async with limit:
            try:
                answer = await client.call(
                    node.listener, "GET", PATH + query, host=node.id, timeout_s=ANSWER_S
                )
                return node.id, msgspec.msgpack.decode(answer, type=kind)
            except (
                ShoalError,
                TimeoutError,
                msgspec.MsgspecError,
                UnicodeError,
                RecursionError,
            ) as error:
                log.debug("cannot get the usage of node %s: %s", node.id, error)
                return None

    able = [node for node in nodes if node.listener and node.status.state is not NodeState.DOWN]
    found = await asyncio.gather(*map(ask, able))
    return dict(one for one in found if one is not None)


def sum_usage(series: Sequence[UsageSeries]) -> UsageSeries:
    """Add up the CPU and memory use of a service on several nodes.

    The series of two nodes may end at different times.
    """
    last = max((one.last for one in series), default=0)
    return UsageSeries(
        last=last,
        step_s=series[0].step_s if series else STEP_S,
        cpus=_sum([(last - one.last, one.cpus) for one in series]),
        memory=_sum([(last - one.last, one.memory) for one in series]),
    )


def _sum(parts: Sequence[tuple[int, Sequence[float | None]]]) -> tuple[float | None, ...]:
    """Add up the values of several series.

    `parts` has two items for each series: how many steps the series ends before the newest one, and
    its values. A sum is None if no series has a value for that time.
    """
    sums: list[float | None] = [None] * LENGTH
    for behind, values in parts:
        for place, value in enumerate(values[behind:]):
            if value is not None and place < LENGTH:
                sums[place] = round((sums[place] or 0.0) + value, 4)
    return tuple(sums)
