"""The time limit and the notice of the loop in which commands wait for managers."""

import pytest

from cli.client import retry
from cli.client.errors import ApiError, CliError, ConnectionLost
from cli.client.retry import ManagerRetry
from common.reason_codes import Reason
from tests.unit.cli.fake_clock import FakeClock


class RotatingClient:
    hosts = ("m1", "m2", "m3")
    host = "m1"
    note = print

    def fail_over(self):
        self.host = self.hosts[self.hosts.index(self.host) - 1]


def test_after_the_time_limit_each_host_is_asked_only_once():
    def ask():
        assert client.host not in asked
        asked.add(client.host)
        raise CliError("no leader")

    client = RotatingClient()
    asked = set()
    with pytest.raises(CliError):
        ManagerRetry(client, lambda _: True, limit_s=-1, pause_s=0).call(ask)
    assert asked == set(client.hosts)


@pytest.mark.parametrize(
    ("error", "notice"),
    [
        pytest.param(
            ApiError(503, "no leader", Reason.NO_LEADER),
            (5.25, "Waiting for the manager at m1 to find a leader"),
            id="the first slow refusal is named",
        ),
        pytest.param(
            ConnectionLost("no answer"),
            (10.5, "Waiting for the daemon at m3 to answer"),
            id="the first silence is left to the watchdog",
        ),
    ],
)
def test_managers_that_fail_in_turn_bring_a_notice_and_an_end(monkeypatch, error, notice):
    def ask():
        clock.sleep(5)
        assert clock.now_s < retry.SILENCE_S + 15
        raise error

    clock, client, notes = FakeClock(), RotatingClient(), []
    monkeypatch.setattr(retry, "time", clock)
    client.note = lambda line: notes.append((clock.now_s, line))
    with pytest.raises(type(error)):
        ManagerRetry(client, lambda _: True).call(ask)
    assert notes == [notice]
