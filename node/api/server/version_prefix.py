"""Handles paths with an API version, such as `/v1.43/info`, like the same paths without it.

Separate routes for these paths would be slow. aiohttp can look up only paths with a fixed
beginning, and tries all other routes one after another.
"""

import re
from collections.abc import Iterator
from typing import Any, cast

from aiohttp import web
from yarl import URL

_VERSION = re.compile(r"/v([0-9]{1,4}\.[0-9]{1,4})(/.*)")


class _RoutingRequest:
    """The parts of a request that aiohttp's router uses."""

    def __init__(self, method: str, path: str) -> None:
        self.method = method
        self.rel_url = URL.build(path=path, encoded=True)


class VersionPrefixResource(web.AbstractResource):
    """Serves all routes of `router` below a version prefix.

    Handlers find the version in `match_info["api_version"]`.
    """

    def __init__(self, router: web.UrlDispatcher) -> None:
        super().__init__()
        self._router = router
        self._prefix = ""  # path under which this application is mounted in another one

    @property
    def canonical(self) -> str:
        return f"{self._prefix}/v{{api_version}}"

    async def resolve(
        self, request: web.Request
    ) -> tuple[web.UrlMappingMatchInfo | None, set[str]]:
        match = _VERSION.fullmatch(request.rel_url.raw_path.removeprefix(self._prefix))
        if match is None or isinstance(request, _RoutingRequest):  # the path has no version, or two
            return None, set()
        bare = cast(web.Request, _RoutingRequest(request.method, self._prefix + match[2]))
        found = await self._router.resolve(bare)
        if isinstance(found.http_exception, web.HTTPMethodNotAllowed):
            return None, found.http_exception.allowed_methods
        if found.http_exception is not None:
            return None, set()
        found["api_version"] = match[1]
        return found, set()

    def add_prefix(self, prefix: str) -> None:
        self._prefix = prefix + self._prefix

    def raw_match(self, path: str) -> bool:
        return False

    def url_for(self, **parts: str) -> URL:
        raise NotImplementedError("use the route without the version")

    def get_info(self) -> Any:
        return {"prefix": self.canonical}

    def __len__(self) -> int:
        return 0

    def __iter__(self) -> Iterator[web.AbstractRoute]:
        return iter(())
