"""Tests the calls of URLs, with a server on loopback, and which URLs are accepted."""

import asyncio
import random

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from common.config import HttpProxyConfig
from common.errors import Conflict, Invalid
from common.ids import IdGenerator
from common.model.alert import Alert, AlertCreate
from manager.alerts import webhook
from manager.api.alerts import Alerts
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store

pytestmark = pytest.mark.real_time


@pytest.fixture
async def server():
    async def handle(request):
        found.requests.append((request, await request.read()))
        if "hang" in request.path:
            await asyncio.Event().wait()
        if "cut" in request.path:
            request.transport.write(f"nonsense {request.path}\r\n\r\n".encode())
        status = int(request.query.get("status", 204))
        return web.Response(
            status=status, text=request.path, headers={"Location": "/other", **request.query}
        )

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handle)
    async with TestServer(app) as found:
        found.requests = []
        yield found


async def call(url, text="text", **more):
    return (
        await webhook.call(HttpProxyConfig(), Alert(id="a", name="a", url=url, **more), text)
    ).error


async def test_a_message_is_text_for_each_receiver(server):
    text = "<!channel> @everyone ``` @all {{.x}}"
    assert await call(f"http://me:pw@127.0.0.1:{server.port}/a%2Fb?k=%7E", text) == ""
    [(request, _)] = server.requests
    assert (request.method, request.raw_path) == ("POST", "/a%2Fb?k=%7E")
    assert request.headers["Authorization"] == "Basic bWU6cHc="
    body = await request.json()
    assert (body["message"], request.headers["X-Message"]) == (text, "{{.message}}")
    assert (body["text"].count("`"), "<" in body["text"]) == (6, False)
    assert (body["content"], body["allowed_mentions"]) == (body["text"], {"parse": []})


async def test_a_heartbeat_has_no_body(server):
    assert await call(f"http://127.0.0.1:{server.port}/ping", is_heartbeat=True) == ""
    assert [(request.method, raw) for request, raw in server.requests] == [("GET", b"")]


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("http://{}/secret?status=307", "HTTP 307 Temporary Redirect, and redirects are not"),
        ("http://{}/secret?status=404", "HTTP 404 Not Found"),
        ("http://{}/secret?status=599", "HTTP 599"),
        ("http://{}/secret/hang", "no answer within"),
        ("http://{}/secret/cut", "no valid answer"),
        ("https://{}/secret", "TLS handshake"),
    ],
)
async def test_an_error_has_no_part_of_the_url(server, monkeypatch, url, words):
    if "hang" in url:
        monkeypatch.setattr(webhook, "TIMEOUT_S", 0.1)
    error = await call(url.format(f"127.0.0.1:{server.port}"))
    assert words in error
    assert "secret" not in error
    assert len(server.requests) <= 1


async def test_a_closed_port_is_named_as_the_cause(server):
    url = f"http://127.0.0.1:{server.port}/secret"
    await server.close()
    assert await call(url) == "cannot connect: Connection refused"


async def alerts_in(**cluster):
    store = memory_store()
    await store.update(lambda tx: tx.put(build.cluster(**cluster)))
    return Alerts(store, IdGenerator(random.Random(1)))


@pytest.mark.parametrize(
    "url",
    [
        *("", "secret", "chat.test/secret", "ftp://chat.test/secret", "https:///secret"),
        *("https://chat.test:x/secret", "https://chat.test:0/secret", "https://[::1/secret"),
        *("https://chat.test/secret\r\nX: 1", "https://chat.test/secret ü", "https://a/#secret"),
        "https://chat.test/" + "secret" * 1000,
    ],
)
async def test_a_wrong_url_is_refused_but_not_repeated(url):
    alerts = await alerts_in()
    with pytest.raises(Invalid) as refused:
        await alerts.add(AlertCreate(url=url))
    assert ("secret" in str(refused.value), alerts.list()) == (False, [])


async def test_alerts_are_shown_without_their_secrets():
    alerts = await alerts_in()
    for number in (1, 2):
        await alerts.add(AlertCreate(url=f"https://me:secret@chat.test:8443/secret{number}"))
    with pytest.raises(Conflict, match="alert alert-2 already has this URL"):
        await alerts.add(AlertCreate(url="https://me:secret@chat.test:8443/secret2"))
    shown = [(one.name, one.host) for one in alerts.list()]
    assert shown == [("alert-1", "chat.test:8443"), ("alert-2", "chat.test:8443")]


@pytest.mark.parametrize(
    ("value", "seconds"),
    [("120", 120), ("9" * 500, 3600), ("soon", 0), ("1+Jan+2030+00:01:00+GMT", 60)],
)
async def test_retry_after_is_read(server, value, seconds):
    query = f"status=429&Retry-After={value}&Date=1+Jan+2030+00:00:00+GMT"
    alert = Alert(id="a", name="a", url=f"http://127.0.0.1:{server.port}/?{query}")
    assert (await webhook.call(HttpProxyConfig(), alert, "text")).retry_after_s == seconds


def test_only_teams_gets_a_card():
    [card] = webhook.build_payload("db is down", "x.environment.api.powerplatform.com")[
        "attachments"
    ]
    assert card["content"]["body"][0]["inlines"][0]["text"] == "db is down"
    assert "attachments" not in webhook.build_payload("db is down", "chat.test")
