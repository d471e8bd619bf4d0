"""Checks when the command accepts an authority's terms in the name of the user."""

import io
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.commands.stacks import stack_deployments
from cli.main import shoal
from cli.waiting import certificates
from cli.waiting.certificates import LETS_ENCRYPT
from tests.unit.cli.fake_clock import FakeClock


class Daemon:
    """Stands for the client. Nothing leaves this process."""

    host = "unix:///none"

    def __init__(self, state="undecided", directory=""):
        self.account, self.sent = {"State": state, "Directory": directory}, []

    def get(self, path, **_):
        state = "valid" if self.sent else "off"
        end = "2999-01-01T00:00:00Z" if self.sent else None
        one = {"Host": "app.test", "Services": ["web"], "State": state, "NotAfter": end}
        return self.account if path == "/shoal/acme" else [one]

    def post(self, path, body=None):
        self.sent.append(body)


@pytest.mark.parametrize(
    ("state", "is_terminal", "answer", "accepts"),
    [
        ("undecided", True, "y\n", True),
        ("undecided", True, "\n", False),
        ("undecided", False, "y\n", False),
        ("off", True, "y\n", False),
    ],
)
def test_a_deployment_accepts_only_after_a_yes(monkeypatch, state, is_terminal, answer, accepts):
    for name, stream in ("stdin", io.StringIO(answer)), ("stderr", io.StringIO()):
        stream.isatty = lambda: is_terminal
        monkeypatch.setattr(f"sys.{name}", stream)
    monkeypatch.setattr(certificates, "SPREAD_S", 0)
    daemon = Daemon(state)
    certificates.report_certificates(daemon, "shop", ["web"])
    assert daemon.sent == [{"Directory": LETS_ENCRYPT, "AcceptTerms": True}] * accepts


@pytest.mark.parametrize(
    ("words", "sent"),
    [
        ((), [("https://own.test/", False)]),
        (("--authority", "https://new.test/"), [("https://new.test/", False)]),
        (("--authority", "https://new.test/", "--accept-terms"), [("https://new.test/", True)]),
        (("--authority", "", "--accept-terms"), []),
    ],
)
def test_enable_keeps_the_authority_unless_another_is_named(monkeypatch, words, sent):
    daemon = Daemon("on", "https://own.test/")
    monkeypatch.setattr(Client, "get", daemon.get)
    monkeypatch.setattr(Client, "post", daemon.post)
    CliRunner().invoke(shoal, ["-H", "unix:///none", "certificate", "enable", *words], input="y\n")
    assert [(body["Directory"], body["AcceptTerms"]) for body in daemon.sent] == sent


def test_enable_switches_the_probe_off(monkeypatch):
    daemon = Daemon("on", "https://own.test/")
    monkeypatch.setattr(Client, "get", daemon.get)
    monkeypatch.setattr(Client, "post", daemon.post)
    CliRunner().invoke(shoal, ["-H", "unix:///none", "certificate", "enable", "--no-probe"])
    assert [body["Probes"] for body in daemon.sent] == [False]


def test_valid_certificates_cost_one_request():
    valid = {"Host": "a.test", "Services": ["web"], "State": "valid"}
    answers = [[valid | {"NotAfter": "2999-01-01T00:00:00Z"}]]
    client = SimpleNamespace(get=lambda *_, **__: answers.pop())
    assert list(certificates.report_certificates(client, "shop", ["web"])) == ["a.test"]


@pytest.mark.parametrize(
    ("order_s", "notes"), [(2, []), (20, ["Waiting for the certificate of a.test"])]
)
def test_only_a_slow_order_is_named(monkeypatch, order_s, notes):
    clock, said = FakeClock(), []
    monkeypatch.setattr(certificates, "time", clock)

    def get(_):
        return [{"Host": "a.test", "State": "ordering" if clock.now_s < order_s else "valid"}]

    certificates.wait_for_certificates(SimpleNamespace(get=get, note=said.append), bool, bool)
    assert said == notes


def test_a_quiet_deployment_warns_if_visitors_cannot_open_the_site(monkeypatch, capsys):
    one = {"Host": "app.test", "Trouble": {"Reason": "it loops", "Remedy": "mend it"}}
    client = SimpleNamespace(host=Daemon.host, get=lambda path, visit: [one] * (visit == "shop"))
    started = {"Deployment": {"State": "running", "Number": 1}, "Parts": []}
    monkeypatch.setattr(stack_deployments, "_wait", lambda *_, **__: {"State": "succeeded"})
    how = SimpleNamespace(is_quiet=True, detach=False, as_json=False)
    stack_deployments.follow_deployment(client, "shop", started, how)
    warning = "WARNING: visitors cannot open https://app.test: it loops; mend it\n"
    assert capsys.readouterr() == ("", warning)
