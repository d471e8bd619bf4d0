"""No operation makes a fault worse, also if it comes at the worst moment."""

import pytest

from tests.support.timed_faults.case import parse_case
from tests.support.timed_faults.play import play

TWO_ELECTIONS = "single none m1 loss:m1@0 blip:m2@2"
OTHER_NODE_HANGS = "stop-first update m3 stall:m2@-5"
REBOOT = "shared none m3 reboot:m1@0"
NO_SPARE_NODE = "one-per-node update m1 cut:m3@-15"


@pytest.mark.parametrize(
    ("line", "outage_s"),
    [
        pytest.param(TWO_ELECTIONS, 22, id="a second election"),
        pytest.param("stop-first drain m3 hang:m1@-5", 3, id="the drained node hangs"),
        pytest.param("shared-grace drain m3 stall:m2@-5", 4, id="a drain with shared files"),
        pytest.param(OTHER_NODE_HANGS, 4, id="another node hangs"),
        pytest.param("volume restart m3 restart:m2@-1", 4, id="another daemon restarts"),
        pytest.param("slow-pair update m3 loss:m1@23", 0, id="the updated replica is lost"),
        pytest.param("slow-pair move m1 crash:m2@-6.2", 0, id="the other replica restarts"),
        pytest.param("slow-pair drain m3 crash:m2@-10", 0, id="it restarts during a drain"),
        pytest.param("start-first drain m3 crash:m3@-1.4", 0, id="a drain after an election"),
        pytest.param(REBOOT, 11, id="a slow stop in a reboot"),
        pytest.param("shared-grace variable m3 cut:m1@-8", 51, id="within the loss grace"),
        pytest.param("shared variable m3 hiccup:m1@-4", 19, id="within the usual grace"),
        pytest.param(NO_SPARE_NODE, 0, id="start-first without a spare node"),
    ],
)
def test_the_outage_is_short_and_the_operation_ends(line, outage_s):
    outcome = play(parse_case(line))
    assert outcome.outage_s <= outage_s, outcome.timeline
    assert outcome.has_settled
    assert not outcome.ends_in_outage
    assert not outcome.missed_wake_ups
    if line.startswith(("shared", "volume")):
        assert not outcome.two_writers_s


@pytest.mark.parametrize(
    "line",
    [
        pytest.param("slow-pair none m3 crash:m2@8.2 loss:m3@11.9", id="a dead manager is named"),
        pytest.param("grace-trio variable m1 hiccup:m3@2.4 hang:m1@-11.8", id="an unheard node"),
    ],
)
def test_a_change_of_leader_brings_no_second_writer(line):
    outcome = play(parse_case(line))
    assert not outcome.two_writers_s
    assert outcome.has_settled
