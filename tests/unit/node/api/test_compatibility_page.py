"""Checks that docs/compatibility.md lists each unsupported request of Docker's reference."""

import contextlib
import re
from types import SimpleNamespace
from typing import Any, cast

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from common.config import DaemonConfig
from common.errors import NotSupported
from node.api.app import make_app
from tests.support.paths import ROOT

REQUESTS = (ROOT / "tests/data/docker/requests.txt").read_text().splitlines()
ROW = re.compile(r"^\| `([A-Z]+ /[^`]*)` \| (yes|no) \|", re.MULTILINE)
LISTED = dict(ROW.findall((ROOT / "docs/compatibility.md").read_text()))


def test_the_page_lists_only_requests_of_dockers_api_reference() -> None:
    assert set(LISTED) - set(REQUESTS) == set()


@pytest.mark.parametrize("prefix", ["", "/v1.56"])
async def test_the_page_says_correctly_which_requests_are_supported(
    prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request counts as unsupported if its answer always has status 501.

    A request that the page does not list has to be supported.
    """
    # They need a connection and a daemon.
    for wrapper in ("with_authorization", "with_authentication", "with_audit_log"):
        monkeypatch.setattr(f"node.api.app.{wrapper}", lambda _, __, handler, **___: handler)
    app = make_app(cast(Any, SimpleNamespace(config=DaemonConfig())))
    differing = []
    for line in REQUESTS:
        method, _, path = line.partition(" ")
        request = make_mocked_request(method, prefix + re.sub(r"\{\w+\}", "x", path), app=app)
        found = await app.router.resolve(request)
        assert found.http_exception is None, f"{line} is not answered at all"
        if await _refuses(found.handler, request) != (LISTED.get(line) == "no"):
            differing.append(line)
    assert differing == [], "change docs/compatibility.md for these"


async def _refuses(handler: Any, request: web.Request) -> bool:
    """Whether a handler always returns 501. Without a daemon, other handlers fail differently."""
    with contextlib.suppress(Exception):
        try:
            await handler(request)
        except NotSupported:
            return True
    return False
