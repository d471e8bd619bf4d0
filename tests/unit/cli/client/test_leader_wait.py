"""Tests which refusals a command waits out, and for how long."""

import socket
from types import SimpleNamespace

import pytest

from cli.client import leader_wait, retry
from cli.client.client import Client
from cli.client.errors import ApiError, CliError, NoResponse
from cli.deploy import preflight
from cli.flags.resolve_image import resolve_digest
from common.reason_codes import Reason

NO_LEADER = ApiError(503, "no leader", Reason.NO_LEADER)


class Daemon(Client):
    """Raises `error` until the time `back_s` of its own clock."""

    now_s = back_s = 0.0
    error: CliError = NO_LEADER

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds

    def open(self, *_, **__):
        if self.now_s < self.back_s:
            raise self.error
        return SimpleNamespace(read=lambda: b"answer", headers={})

    def fail_over(self):
        self.host = "unix:///other"


@pytest.fixture
def daemon(monkeypatch):
    monkeypatch.setattr(retry, "time", made := Daemon("unix:///none"))
    return made


def test_a_request_waits_a_minute_for_a_leader(daemon):
    with daemon.waiting_for_leader():
        daemon.get("/first")
        daemon.now_s, daemon.back_s = 1000, 1059  # after a long build
        assert daemon.post("/second") == "answer"
        daemon.now_s, daemon.back_s = 2000, 2062
        with pytest.raises(CliError, match=r"no leader \(waited 60 s\)"):
            daemon.post("/third")


def test_the_minute_counts_from_the_first_refusal(daemon):
    def copy_image():
        daemon.now_s = max(daemon.now_s, 300)
        return daemon.post("/shoal/images/share")

    daemon.back_s = 359
    assert leader_wait.retry_while_leaderless(daemon, copy_image, same_manager=True) == "answer"


def test_a_build_and_its_request_wait_one_minute_together(daemon):
    daemon.get("/first")
    daemon.back_s = 62
    with daemon.waiting_for_leader(), pytest.raises(CliError, match="no leader"):
        leader_wait.retry_while_leaderless(
            daemon, lambda: daemon.get("/shoal/build-context"), same_manager=True
        )


def test_the_outer_context_applies_again_after_an_inner_one(daemon):
    with daemon.waiting_for_leader():
        with daemon.waiting_for_leader(same_manager=True):
            daemon.get("/first")
        daemon.back_s = 1
        assert daemon.get("/second") == "answer"


@pytest.mark.parametrize(("same", "host"), [(True, "unix:///none"), (False, "unix:///other")])
def test_only_requests_about_images_stay_on_their_manager(daemon, same, host):
    daemon.get("/first")
    daemon.back_s = 1
    with daemon.waiting_for_leader(same_manager=same):
        daemon.get("/second")
    assert daemon.host == host


@pytest.mark.parametrize(
    "check",
    [
        lambda client: preflight.check(client, {"Stack": {"Name": "shop"}}, may_wait=False),
        lambda client: preflight.fetch_losses(client, {"Stack": {"Name": "shop"}}),
        lambda client: resolve_digest(client, "registry.test/web:1"),
    ],
)
def test_no_check_is_passed_over_for_lack_of_a_leader(daemon, check):
    daemon.back_s = 1
    with pytest.raises(ApiError, match="no leader"):
        check(daemon)

    daemon.now_s = 1
    daemon.get("/first")
    daemon.back_s = 90
    with daemon.waiting_for_leader(), pytest.raises(CliError, match="no leader"):
        check(daemon)


def test_a_lost_manager_is_no_failed_lookup_but_a_slow_answer_is(tmp_path, monkeypatch):
    monkeypatch.setattr("cli.client.client.TIMEOUT_S", 0.05)
    client = Client(f"unix://{tmp_path}/s")
    with socket.create_server(f"{tmp_path}/s", family=socket.AF_UNIX):
        assert isinstance(resolve_digest(client, "registry.test/web:1"), NoResponse)
    with pytest.raises(NoResponse, match="cannot reach the daemon"):
        resolve_digest(client, "registry.test/web:1")


def test_the_first_request_does_not_wait(daemon):
    daemon.back_s = 1
    with daemon.waiting_for_leader(), pytest.raises(ApiError):
        daemon.get("/first")


def test_a_request_outside_the_context_is_not_repeated(daemon):
    with daemon.waiting_for_leader():
        daemon.get("/first")
    daemon.back_s = 1
    with pytest.raises(ApiError):
        daemon.post("/services/create")


@pytest.mark.parametrize(
    "error",
    [
        ApiError(503, "cannot look up leaderboard:1", Reason.OTHER),
        ApiError(404, "no such image"),
        NoResponse("connection closed"),
    ],
)
def test_other_errors_come_at_once(daemon, error):
    daemon.get("/first")
    daemon.error, daemon.back_s = error, 1
    with daemon.waiting_for_leader(), pytest.raises(type(error)):
        daemon.get("/second")
