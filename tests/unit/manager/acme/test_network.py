"""Tries the ACME client on servers on loopback that misbehave.

`tests/integration/routes/test_certificates.py` has the orders that succeed.
"""

import datetime as dt
import email.utils
import ssl

import pytest
from msgspec.structs import replace

from common.crypto import der
from common.model.certificates import ACCOUNT_ID, AcmeAccount, AcmeOrder
from manager.acme import acme_session
from manager.acme.acme_session import AcmeSession
from manager.acme.authority_protocol import Advised, Failure
from tests.support.certificates import Authority
from tests.support.fakes.internet import serving


@pytest.fixture
def converse(tmp_path):
    """Return a function that takes a step with an authority that has the given answers."""
    Authority().issue(tmp_path, "authority")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    answers = {}

    def answer(request):
        path = request.path
        names = {name: f"{base}/{name}" for name in ("newNonce", "newAccount", "newOrder")}
        usual = 200, names if path == "/dir" else {}, {}
        status, body, headers = answers.get(path, usual)
        return status, body, {"Replay-Nonce": "bm9uY2U", "Location": f"{base}/account", **headers}

    def step(given, method, *arguments, **changes):
        answers.update(given)
        return AcmeSession(account=replace(account, **changes), proxy="").run_step(
            method, *arguments
        )

    with serving(answer, context) as port:
        base = step.base = f"https://127.0.0.1:{port}"
        roots = (tmp_path / "ca.pem").read_text()
        account = AcmeAccount(id=ACCOUNT_ID, directory=f"{base}/dir", directory_ca=roots)
        yield step


def problem(status, kind, detail="no", **headers):
    body = {"type": f"urn:ietf:params:acme:error:{kind}", "detail": detail}
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return status, body, named


@pytest.mark.parametrize(
    ("answer", "text", "is_final", "pause_s"),
    [
        (problem(429, "rateLimited", "too many", Retry_After="7200"), "too many", False, 7200),
        (problem(429, "rateLimited", Retry_After="soon"), "rate limit", False, 3600),
        ((429, "<html>", {}), "rate limit", False, 3600),
        (problem(503, "serverInternal", Retry_After="30"), "answers: no", False, 30),
        (problem(409, "conflict", "it is replaced"), "answers: it is replaced", True, 0),
        ((409, "<html>", {}), "answers: HTTP status 409", True, 0),
        (problem(400, "badNonce"), "answers: no", False, 0),
        (problem(400, "rejectedIdentifier", "a\n\x1b[2Jb" + "c" * 9999), "a  [2Jb", True, 0),
        ((200, "<html>", {}), "does not answer as ACME asks", False, 0),
    ],
)
def test_a_refused_order_says_why_and_for_how_long(converse, answer, text, is_final, pause_s):
    found = converse({"/newOrder": answer}, AcmeSession.place_order, "app.test")
    assert text in found.text
    assert len(found.text) <= acme_session.TEXT_MAX
    assert (found.is_final, found.pause_s) == (is_final, pause_s)


def test_retry_after_may_be_a_date(converse):
    date = email.utils.format_datetime(dt.datetime.now(dt.UTC) + dt.timedelta(days=2), usegmt=True)
    answers = {"/newOrder": problem(429, "rateLimited", Retry_After=date)}
    assert round((converse(answers, AcmeSession.place_order, "app.test")).pause_s / 86400) == 2


def test_an_authority_with_an_unknown_root_is_not_trusted(converse):
    assert "--authority-ca" in (converse({}, AcmeSession.register, directory_ca="")).text


def test_an_authority_that_needs_an_external_account_is_refused(converse):
    answers = {"/dir": (200, {"meta": {"externalAccountRequired": True}}, {})}
    assert "external account" in (converse(answers, AcmeSession.register)).text


@pytest.mark.parametrize(("host", "key"), [("app.test", "key.pem"), ("localhost", "b/key.pem")])
def test_a_certificate_for_another_name_or_key_is_refused(converse, tmp_path, host, key):
    Authority().issue(tmp_path / "b", "b")
    answers = {
        "/order": (200, {"status": "valid", "certificate": f"{converse.base}/pem"}, {}),
        "/pem": (200, (tmp_path / "cert.pem").read_text(), {}),
    }
    now = dt.datetime.now(dt.UTC)
    order = AcmeOrder(url=f"{converse.base}/order", key=(tmp_path / key).read_text(), placed_at=now)
    assert converse(answers, AcmeSession.advance_order, host, order) == Failure(
        "the authority has sent a certificate for another name or key", is_final=True
    )


def test_the_authoritys_time_for_a_renewal_is_read(converse, tmp_path, monkeypatch):
    # The test's certificate lacks the extension from which the library makes the path.
    monkeypatch.setattr("acme.client._renewal_info_path_component", lambda _: "id")
    chain = (tmp_path / "cert.pem").read_text()
    assert converse({}, AcmeSession.get_renewal_info, chain) == Advised(None)
    window = {"start": "2030-01-02T00:00:00Z", "end": "2030-01-02T01:00:00Z"}
    answers = {
        "/dir": (200, {"renewalInfo": f"{converse.base}/info"}, {}),
        "/info/id": (200, {"suggestedWindow": window}, {}),
    }
    found = converse(answers, AcmeSession.get_renewal_info, chain)
    assert found.renew_at.astimezone(dt.UTC).date() == dt.date(2030, 1, 2)


def test_the_lifetime_of_an_own_certificate_is_read_in_both_forms_of_time(tmp_path):
    Authority().issue(tmp_path, "own")
    start, end = der.validity_period(
        (tmp_path / "key.pem").read_bytes() + (tmp_path / "cert.pem").read_bytes()
    )
    assert (start, (end - start).days) == (dt.datetime(2020, 1, 1, tzinfo=dt.UTC), 36500)
