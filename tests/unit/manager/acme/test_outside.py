"""Tries the lookup, the probe and visits on loopback, with servers that misbehave.

`tests/integration/routes/test_cdn.py` has the modes of a CDN before real proxies.
"""

import contextlib
from types import SimpleNamespace

import pytest
from yarl import URL

from common import legacy_messages
from common.model.certificates import PROBE_PATH
from common.reason_codes import Cause
from manager.acme import dns_lookup, https_checks, redirect_follower
from manager.acme.challenge_probe import evaluate_replies, probe_host
from manager.acme.dns_lookup import DnsLookupError, resolve_host
from manager.acme.redirect_follower import FinalResponse
from manager.acme.remedies import suggest_remedy
from manager.routes.listing import ServiceRoute
from tests.support.fakes.internet import server_context, serving, serving_dns
from tests.support.ports import free_port

pytestmark = pytest.mark.real_time

APP, WWW = "app.test", "www.app.test"
OURS = 200, "answer", {}


@pytest.fixture
def net(tmp_path, monkeypatch):
    """`pages` has the answers by URL, `asked` the URLs that were requested."""
    made = SimpleNamespace(records={APP: ["127.0.0.1"], WWW: APP}, pages={}, asked=[])

    def answer(request):
        url = f"http{'s' * request.is_secure}://{request.headers['Host']}{request.path}"
        made.asked.append(url)
        page = made.pages.get(url, (404, "", {}))
        return page(request) if callable(page) else page

    with contextlib.ExitStack() as stack:
        for scheme, context in ("http", None), ("https", server_context(tmp_path, "other.test")):
            port = stack.enter_context(serving(answer, context))
            monkeypatch.setitem(redirect_follower.PORTS, scheme, port)
        monkeypatch.setattr(dns_lookup, "PORT", stack.enter_context(serving_dns(made.records)))
        monkeypatch.setattr(dns_lookup, "RESOLV_CONF", tmp_path / "resolv.conf")
        dns_lookup.RESOLV_CONF.write_text("search test\nnameserver 127.0.0.1 # ours\n")
        yield made


def to(url, status=301):
    return status, "", {"Location": url}


async def test_a_lookup_follows_aliases_and_puts_ipv4_first(net):
    net.records[APP] = ["2001:db8::1", "203.0.113.2", "203.0.113.1"]
    assert await resolve_host(WWW) == ["203.0.113.1", "203.0.113.2", "2001:db8::1"]


@pytest.mark.parametrize(
    ("records", "first"),
    [
        (["2001:db8::1", "203.0.113.2", "203.0.113.1"], "203.0.113.1"),
        (["2001:db8::2", "2001:db8::1"], "2001:db8::1"),
        ([], None),
    ],
)
async def test_a_visit_takes_the_first_address_from_a_server_that_answers(net, records, first):
    net.records[APP] = records
    dns_lookup.RESOLV_CONF.write_text("nameserver 127.0.0.2\nnameserver 127.0.0.1\n")
    assert await dns_lookup.first_address(WWW, dns_lookup.NameServers()) == first


@pytest.mark.parametrize("host", ["localhost", "app"])
async def test_neither_the_hosts_file_nor_a_search_domain_gives_an_address(net, host):
    expected = "the name has no address in DNS (it has no A or AAAA record)"
    assert (await probe_host(host, "answer")).text == expected


async def test_a_lookup_skips_the_stub_of_systemd_and_dead_servers(net, tmp_path, monkeypatch):
    monkeypatch.setattr(dns_lookup, "BEHIND_STUB", tmp_path / "behind")
    dns_lookup.RESOLV_CONF.write_text("nameserver 127.0.0.53\n")
    dns_lookup.BEHIND_STUB.write_text("nameserver 127.0.0.2\nnameserver nonsense\n")
    with pytest.raises(DnsLookupError, match=r"fails at 127\.0\.0\.2, nonsense"):
        await resolve_host(APP)
    dns_lookup.BEHIND_STUB.write_text("nameserver 127.0.0.2\nnameserver 127.0.0.1\n")
    assert await resolve_host(APP) == ["127.0.0.1"]


@pytest.mark.parametrize(
    ("page", "cause", "advice"),
    [
        (OURS, "", ""),
        ((200, "answer\r\n", {}), "", ""),
        (to(f"https://{APP}{PROBE_PATH}"), "", ""),
        (to(f"https://{WWW}:443{PROBE_PATH}", 308), "", ""),
        ((200, "another cluster's answer", {}), "which is not this cluster", "A and AAAA"),
        ((200, "answer" + "x" * 100_000, {}), "which is not this cluster", "A and AAAA"),
        ((404, "answer", {}), "which is not this cluster", "A and AAAA"),
        (to(f"https://{APP}{PROBE_PATH}", 303), "which is not this cluster", "A and AAAA"),
        (to(PROBE_PATH), "challenge endlessly", "from the CDN's redirects"),
        (to("/login?state=1"), f"challenge to http://{APP}/login", "from the CDN's redirects"),
        (to(f"http://{APP}:81{PROBE_PATH}"), f"{APP}:81{PROBE_PATH}", "from the CDN's redirects"),
        (to(f"http://none.test{PROBE_PATH}"), f"{PROBE_PATH}, where nothing answers", "redirects"),
        ((403, "", {}), "refuses the challenge (status 403)", "bot checks"),
        ((522, "", {}), "cannot reach the cluster (status 522)", "open their ports"),
        ((526, "", {}), "certificate for that (status 526)", "Always Use HTTPS"),
    ],
)
async def test_the_probe_goes_where_the_authority_goes(net, page, cause, advice):
    net.pages |= {f"https://{host}{PROBE_PATH}": OURS for host in (APP, WWW)}
    net.pages[f"http://{APP}{PROBE_PATH}"] = page
    found = await probe_host(APP, "answer")
    assert found.text.endswith(cause)
    assert legacy_messages.certificate_reason(found.text) is found.reason
    assert found.text.startswith("the name leads to 127.0.0.1, ") == bool(cause)
    assert advice in str(suggest_remedy(APP, found))
    assert all(url.endswith(PROBE_PATH) for url in net.asked)


async def test_the_probe_names_a_closed_port(net, monkeypatch):
    monkeypatch.setitem(redirect_follower.PORTS, "http", free_port())
    assert (await probe_host(APP, "answer")).text.endswith(
        "127.0.0.1, where nothing answers on port 80"
    )


def test_a_silent_address_does_not_stop_an_order_but_a_stranger_does():
    def judge(*statuses):
        replies = (FinalResponse(URL(f"http://{APP}"), status, b"answer") for status in statuses)
        return evaluate_replies(dict(zip("abc", replies, strict=False)), "answer").text

    assert judge(200, 0, 522) == ""
    assert "leads to c, which is not" in judge(200, 0, 404)
    assert "leads to a, b, where nothing answers" in judge(0, 0)


def test_a_cdn_is_recognized_in_the_words_of_the_authority():
    said = f"the authority could not verify the name: 192.0.2.1: Invalid response from {APP}: "
    assert "Always Use HTTPS" in str(suggest_remedy(APP, Cause(text=said + "526")))
    assert (
        str(suggest_remedy(APP, Cause(text=said + "404")))
        == f"fix the cause, then: shoal certificate renew {APP}"
    )


def wants_cookie(request):
    has_it = request.headers["Cookie"] == "seen=1"
    return OURS if has_it else (302, "", {"Location": "/", "Set-Cookie": "seen=1; Path=/"})


@pytest.mark.parametrize(
    ("page", "said"),
    [
        (OURS, ""),
        ((503, "", {}), ""),
        (wants_cookie, ""),
        (to("/login"), ""),
        (to("https://elsewhere.test/"), ""),
        (to("https://[/"), ""),
        (to(f"https://{APP}/", 308), "Flexible"),
        (to(f"https://{APP}/"), "X-Forwarded-Proto"),
        (to(f"https://{WWW}/"), f"https://{APP} and https://{WWW} redirect to each other"),
        ((521, "", {}), "cannot reach the cluster"),
        ((525, "", {}), "gets no certificate"),
    ],
)
async def test_a_visit_finds_only_what_keeps_all_visitors_out(net, page, said):
    net.records["elsewhere.test"] = APP
    net.pages |= {f"https://{APP}/": page, f"https://{WWW}/": to(f"https://{APP}/")}
    route = ServiceRoute(host=APP, path="", port=80, service=None, cert="")
    found = await https_checks.visit(route, {APP, WWW}, dns_lookup.NameServers())
    assert said in f"{found.reason} {found.remedy!s}" if said else found is None
    assert set(net.asked) <= net.pages.keys()


@pytest.mark.parametrize(("redirected", "is_endless"), [(1, False), (2, True)])
async def test_two_requests_suffice_to_find_a_loop(net, redirected, is_endless):
    url = f"https://{APP}/"
    net.pages[url] = lambda _: to(url, 308) if len(net.asked) <= redirected else OURS
    reply = await redirect_follower.follow_redirects(
        "HEAD", URL(url), "127.0.0.1", 60, lambda _: True
    )
    assert (reply.is_endless, len(net.asked)) == (is_endless, 2)
