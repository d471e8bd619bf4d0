"""Tests how long members wait for a silent leader after a stall."""

import msgspec
import pytest

from manager.raft.message import Heartbeat, Message, encode
from manager.raft.patience import Patience
from manager.raft.pending_work import Role
from tests.support.raft.cores import CONFIG, Cores, core, without

STALL = 3000 // CONFIG.tick_ms
USUAL = range(CONFIG.election_min_ticks, CONFIG.election_max_ticks)


def led_by_a() -> Cores:
    cores = Cores(core("a"), core("b"), core("c"))
    cores.elect("a")
    return cores


def stall(cores: Cores, leader: str, ticks: int = STALL) -> None:
    cores[leader].tick(ticks)
    cores.settle()


def ticks_until_campaign(cores: Cores, member: str) -> int:
    ticks = 0
    while cores[member].role is Role.FOLLOWER:
        cores.tick(member)
        ticks += 1
    return ticks


@pytest.mark.parametrize(
    ("stalled_ms", "more_ms"), [(0, 0), (200, 0), (600, 1200), (3000, 3500), (600_000, 3500)]
)
def test_followers_wait_longer_by_twice_the_stall_but_at_most_eightfold(stalled_ms, more_ms):
    cores = led_by_a()
    for _ in range(3):
        stall(cores, "a", stalled_ms // CONFIG.tick_ms)
    assert ticks_until_campaign(cores, "b") - more_ms // CONFIG.tick_ms in USUAL


@pytest.mark.parametrize("learns_first", [True, False], ids=["message first", "tick first"])
def test_a_leader_that_lost_its_term_in_a_stall_protects_the_next_one(learns_first):
    cores = led_by_a()
    cores.tick("c", CONFIG.lease_ticks)
    cores.tick("b", CONFIG.election_max_ticks)
    cores.settle(without("a"))
    if not learns_first:
        cores["a"].tick(STALL)
    cores.tick("b", CONFIG.heartbeat_ticks)
    cores.settle()
    if learns_first:
        cores["a"].tick(STALL)
    term = cores["b"].term
    for _ in range(STALL):
        cores.tick("a")
        cores.tick("c")
        cores.settle(without("b"))
    assert (cores["a"].term, cores["a"].leader_id) == (term, "b")
    for _ in range(8 * CONFIG.election_max_ticks - STALL):  # "b" is dead, not slow
        cores.tick("a")
        cores.tick("c")
        cores.settle(without("b"))
    assert Role.LEADER in (cores["a"].role, cores["c"].role)


def test_short_stalls_do_not_keep_up_the_patience_of_a_long_one():
    patience, short = Patience(), 400 // CONFIG.tick_ms
    patience.on_stall(STALL, CONFIG)
    for _ in range(2):
        for _ in range(CONFIG.calm_ticks * 3 // 4):
            patience.tick(CONFIG)
        patience.on_stall(short, CONFIG)
    assert patience.ticks == 2 * short


def test_the_stall_of_a_follower_changes_nothing():
    cores = led_by_a()
    cores["b"].tick(STALL)
    assert ticks_until_campaign(cores, "b") + 1 in USUAL


def test_patient_members_take_part_in_a_transfer_at_once():
    cores = led_by_a()
    stall(cores, "a")
    cores["a"].transfer_leadership("b")
    cores.settle()
    assert cores["b"].role is Role.LEADER


def test_patience_ends_after_calm_minutes_and_no_sooner():
    def waits_after(calm: int) -> int:
        cores = led_by_a()
        stall(cores, "a")
        for _ in range(calm // CONFIG.heartbeat_ticks):
            for member in "bca":
                cores.tick(member, CONFIG.heartbeat_ticks)
            cores.settle()
        return ticks_until_campaign(cores, "b")

    assert waits_after(180_000 // CONFIG.tick_ms) > STALL
    assert waits_after(300_000 // CONFIG.tick_ms) in USUAL


def test_heartbeats_pass_between_this_release_and_one_without_patience():
    class Earlier(Message, frozen=True, tag="h"):
        commit: int
        round: int

    sent = msgspec.msgpack.decode(encode("", "", Heartbeat("a", "b", 1, 2, 3, 3000)))[-1]
    earlier = msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=Earlier)
    assert earlier == Earlier("a", "b", 1, 2, 3)
    back = msgspec.msgpack.decode(msgspec.msgpack.encode(earlier), type=Heartbeat)
    assert back == Heartbeat("a", "b", 1, 2, 3, 0)
