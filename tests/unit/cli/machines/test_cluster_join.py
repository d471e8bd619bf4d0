"""How `node add` waits for the cluster."""

import pytest

from cli.client import retry
from cli.client.client import Client
from cli.client.errors import ApiError, CliError, NoResponse
from cli.machines import cluster_join
from common.reason_codes import Reason
from tests.unit.cli.fake_clock import FakeClock

M1, M2 = "unix:///m1", "unix:///m2"


class Managers(Client):
    """Each of `hosts` gives its answer, or raises it, after `delay_s`."""

    delay_s = 0

    def __init__(self, clock, answers):
        self.notes = []
        super().__init__(M1, lambda line: self.notes.append((round(clock.now_s), line)))
        self.clock = clock
        self.answers = answers
        self.hosts = list(answers)
        self.may_move = []  # for each request

    def call(self, *_, **__):
        self.may_move.append(retry.this_thread.can_fail_over)
        self.clock.sleep(self.delay_s)
        if isinstance(answer := self.answers[self.host], Exception):
            raise answer
        return answer

    def fail_over(self):
        self.host = self.hosts[-1]


@pytest.fixture
def clock(monkeypatch):
    made = FakeClock()
    for module in (retry, cluster_join):
        monkeypatch.setattr(module, "time", made)
    return made


def test_the_wait_for_a_leader_is_named_and_lasts_two_minutes(clock):
    managers = Managers(clock, {M1: ApiError(503, "no leader", Reason.NO_LEADER)})
    with pytest.raises(ApiError, match="no leader"):
        cluster_join.fetch_nodes(managers)
    assert managers.notes == [(3, f"Waiting for the manager at {M1} to find a leader")]
    assert round(clock.now_s) == cluster_join.WAIT_S


def test_the_wait_for_a_vote_does_not_blame_the_daemon(clock):
    managers = Managers(clock, {M1: {"ID": "n2", "Spec": {"Role": "manager"}, "Status": {}}})
    with pytest.raises(CliError, match="gets no vote"):
        cluster_join.promote(managers, "n2")
    assert managers.notes == [(3, "Waiting for n2 to get a vote as a manager")]


def test_a_lost_manager_is_left_for_the_next(clock):
    managers = Managers(clock, {M1: NoResponse("lost"), M2: [{"ID": "n1"}]})
    assert list(cluster_join.fetch_nodes(managers)) == ["n1"]
    assert managers.may_move == [True, True]


def test_the_loss_of_the_only_manager_is_a_quick_error(clock):
    managers = Managers(clock, {M1: NoResponse("lost")})
    with pytest.raises(NoResponse):
        cluster_join.fetch_nodes(managers)
    assert managers.may_move == [False]


def test_a_slow_machine_gets_three_tries(clock):
    managers = Managers(clock, {M1: ApiError(409, "busy")})
    managers.delay_s = 2 * cluster_join.WAIT_S
    with pytest.raises(ApiError):
        cluster_join.fetch_nodes(managers)
    assert len(managers.may_move) == 3
