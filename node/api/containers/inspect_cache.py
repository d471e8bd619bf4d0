"""Caches the latest answers of GET /containers/{id}/json until their containers change.

Some tools ask for the same containers every few seconds.
"""

from collections.abc import Callable
from typing import Any

from common.model.base import to_json
from node.api.server.api_versions import CONTAINER, Version
from worker.engine.model.container import Container

CACHED_MAX = 64  # cache size in responses, which take about 3 kB each


class InspectCache:
    def __init__(self, inspect: Callable[[Container], dict[str, Any]]) -> None:
        self._inspect = inspect
        # The last entry is the most recently used one.
        self._answers: dict[tuple[str, Version], tuple[object, bytes]] = {}

    def json(self, container: Container, version: Version) -> bytes:
        """Return the container's JSON for a client with this API version."""
        key, data = (container.id, version), container.inspect_cache_key()
        answer = self._answers.pop(key, None)
        if answer is None or answer[0] != data:
            answer = data, to_json(CONTAINER.adapt_to_version(version, self._inspect(container)))
        self._answers[key] = answer
        if len(self._answers) > CACHED_MAX:
            del self._answers[next(iter(self._answers))]
        return answer[1]
