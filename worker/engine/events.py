"""Publishes events about containers and other objects, for `docker events`."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import Any

from common.clock import Clock
from common.docker import image_reference
from common.docker.list_filters import id_matches
from common.errors import Invalid
from worker.engine.model.container import Container

_KEPT = 1024  # number of past events that are kept for clients that use `since` or `until`
# A client that is this many events behind is disconnected, so that it notices the gap.
_BEHIND = 4096
_KINDS = ("container", "image", "network", "volume", "service", "node", "secret", "config")

Filters = dict[str, list[str]]
Event = dict[str, Any]


class EventBus:
    """Distributes the events of one daemon to clients, without waiting for slow clients."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._past: deque[Event] = deque(maxlen=_KEPT)
        self._subscribers: set[asyncio.Queue[Event | None]] = set()
        self.published = 0

    @property
    def subscriber_count(self) -> int:
        """The number of clients that currently follow the events."""
        return len(self._subscribers)

    def publish(
        self, kind: str, action: str, actor_id: str, attributes: dict[str, str] | None = None
    ) -> None:
        """Publish an event of this node. `kind` is container, image, network, volume …"""
        self.publish_with_scope(
            kind, action, {"ID": actor_id, "Attributes": dict(attributes or {})}, "local"
        )

    def publish_container_event(
        self, container: Container, action: str, extra: dict[str, str] | None = None
    ) -> None:
        """Publish an event of a container, with its name, image and labels."""
        attributes = {
            **(container.config.labels or {}),
            "image": container.config.image,
            "name": container.name,
            **(extra or {}),
        }
        self.publish("container", action, container.id, attributes)

    def publish_with_scope(self, kind: str, action: str, actor: dict[str, Any], scope: str) -> None:
        """Publish an event. `scope` is `local` for this node, or `swarm` for the cluster."""
        now_ns = int(self._clock.now().timestamp() * 1_000_000) * 1000
        event: Event = {
            "Type": kind,
            "Action": action,
            "Actor": actor,
            "scope": scope,
            "time": now_ns // 1_000_000_000,
            "timeNano": now_ns,
        }
        self._past.append(event)
        self.published += 1
        for queue in list(self._subscribers):
            if queue.full():
                self._subscribers.discard(queue)
                queue.get_nowait()
                queue.put_nowait(None)
            else:
                queue.put_nowait(event)

    async def subscribe(
        self, since_ns: int = 0, until_ns: int = 0, filters: Filters | None = None
    ) -> AsyncIterator[Event]:
        """Yield the events that match `filters`, and end at the time `until_ns`.

        Both times are in nanoseconds since 1970; 0 means no limit. If both are 0, only new events
        are included. The generator ends early if the caller is _BEHIND events behind.
        """
        queue: asyncio.Queue[Event | None] = asyncio.Queue(_BEHIND)
        looks_back = since_ns or until_ns
        past = [event for event in self._past if looks_back and event["timeNano"] >= since_ns]
        self._subscribers.add(queue)
        try:
            for event in past:
                if matches_filters(event, filters or {}) and not 0 < until_ns < event["timeNano"]:
                    yield event
            while True:
                # A timeout around the yield would cancel the caller.
                async with asyncio.timeout(self._remaining(until_ns)):
                    news = await queue.get()
                if news is None or 0 < until_ns < news["timeNano"]:
                    return
                if matches_filters(news, filters or {}):
                    yield news
        except TimeoutError:
            return
        finally:
            self._subscribers.discard(queue)

    def _remaining(self, until_ns: int) -> float | None:
        if not until_ns:
            return None
        return max(until_ns / 1e9 - self._clock.now().timestamp(), 0.0)


def matches_filters(event: Event, filters: Filters) -> bool:
    """Whether an event matches all filters.

    For the filter `label`, all values must match. For each other filter, one value is enough.
    """
    return all(_one(event, name, values) for name, values in filters.items() if values)


def _one(event: Event, name: str, values: list[str]) -> bool:
    attributes = event["Actor"]["Attributes"]
    if name == "event":
        return any(event["Action"].split(":")[0] == v or event["Action"] == v for v in values)
    if name == "type":
        return event["Type"] in values
    if name == "scope":
        return event["scope"] in values
    if name == "label":
        pairs = (value.partition("=") for value in values)
        return all(k in attributes and (not eq or attributes[k] == v) for k, eq, v in pairs)
    return name in _KINDS and any(_is_of(event, name, value) for value in values)


def _is_of(event: Event, kind: str, value: str) -> bool:
    """Whether the event's object is of this `kind`, and has `value` as its name or id.

    The beginning of the id is enough. If `kind` is image, a name without a tag is enough, and
    events of the image's containers match, too.
    """
    is_own: bool = event["Type"] == kind
    if not value or (not is_own and kind != "image"):
        return False
    name = event["Actor"]["Attributes"].get("name" if is_own else "image", "")
    if value == name or (kind == "image" and value == _repository(name)):
        return True
    return is_own and id_matches(value, event["Actor"]["ID"])


def _repository(image: str) -> str:
    try:
        return image_reference.parse(image).familiar_repository
    except Invalid:
        return image
