"""Tests paths with and without a version, also if the API is part of another application."""

from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from node.api.server.version_prefix import VersionPrefixResource


async def handler(request: web.Request) -> web.Response:
    return web.Response()


@pytest.fixture(params=["", "/forward"])
def prefix(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def app(prefix: str) -> web.Application:
    app = web.Application()
    app.router.add_get("/info", handler)
    app.router.add_get("/images/{name:.+}/json", handler)
    app.router.register_resource(VersionPrefixResource(app.router))
    if not prefix:
        return app
    outer = web.Application()
    outer.add_subapp(prefix, app)
    return outer


@pytest.mark.parametrize(
    ("method", "path", "found"),
    [
        ("GET", "/info", {}),
        ("GET", "/v1.43/info", {"api_version": "1.43"}),
        ("GET", "/v1.43/images/a%2Fb/c/json", {"api_version": "1.43", "name": "a/b/c"}),
        ("POST", "/v1.43/info", 405),
        ("GET", "/v1.43/nosuch", 404),
        ("GET", "/v1.43/v1.43/info", 404),
        ("GET", "/v1/info", 404),
        ("GET", "/v99999.1/info", 404),
    ],
)
async def test_paths_are_found_with_and_without_an_api_version(
    app: web.Application, prefix: str, method: str, path: str, found: dict[str, str] | int
) -> None:
    match: Any = await app.router.resolve(make_mocked_request(method, prefix + path))
    if isinstance(found, int):
        assert match.http_exception.status == found
    else:
        assert (match.http_exception, dict(match)) == (None, found)
