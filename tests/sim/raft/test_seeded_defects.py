"""Adds one mistake after the other to the Raft code, and checks that the tests of Raft find it.

The simulation finds most mistakes within `BOUND` seeds. `SEEDS` allows more, and with `-rP`, pytest
shows which check found each mistake. For mistakes that random failures rarely trigger, there are
special scenarios, or a script in tests/data/raft whose output then changes.
"""

import os
import random
import re
import sys
from collections.abc import Callable

import pytest

from manager.raft.core import Raft
from manager.raft.errors import EncryptionKeyMissing, LogCorrupted
from manager.raft.log import RaftLog
from manager.raft.message import HardState, Vote, VoteReply
from manager.raft.pending_work import Role
from tests.support.paths import DATA
from tests.support.raft import defects, store_defects
from tests.support.raft.cores import CONFIG, Cores, core, without
from tests.support.raft.defects import Patch
from tests.support.raft.disk import FakeDisk, Platter
from tests.support.raft.runs import in_new_loop, run_in_new_loop, run_store_in_new_loop
from tests.support.raft.script import rewrite
from tests.support.raft.world import Violation

BOUND = max(300, int(os.environ.get("SEEDS", "0")))
SCRIPTS = DATA / "raft"

Defect = Callable[[Patch], None]
Run = Callable[[int], object]

# The seed decides which of these rules is broken first. The test accepts any of them.
SAFETY = (
    "election safety|log matching|leader completeness|state machine|restored another|stale read"
    "|is lost|stores differ|no progress"
)
FILES = f"{LogCorrupted.__name__}|{EncryptionKeyMissing.__name__}|cannot be founded|{SAFETY}"
CLIENTS = "not linearizable"
WATCHES = "^watch|^lost events|stores differ"
RAFT: list[tuple[Defect, str]] = [
    (defects.two_votes_in_a_term, SAFETY),
    (defects.applied_before_commit, SAFETY),
    (defects.no_conflict_check, SAFETY),
    (defects.old_append_cuts_off_newer_entries, SAFETY),
    (defects.acknowledged_before_sync, SAFETY),
    (defects.read_before_own_entry, "stale read"),
    (defects.vote_for_a_shorter_log, SAFETY),
    (defects.snapshot_lacks_its_last_entry, SAFETY),
    (defects.snapshot_encoded_late, SAFETY),
    (defects.applied_while_restoring, "applied to a state that is about to be replaced"),
    (store_defects.heartbeat_commits_missing_entries, SAFETY),
    (store_defects.wiped_member_keeps_its_id, SAFETY),
]
STORE: list[tuple[Defect, str]] = [
    (defects.read_without_quorum, CLIENTS),
    (store_defects.log_is_not_synced, FILES),
    (store_defects.file_names_are_not_synced, FILES),
    (store_defects.read_without_asking, CLIENTS),
    (store_defects.uncertain_write_is_reported_as_failed, CLIENTS),
    (store_defects.transactions_ignore_uncommitted_ones, f"{CLIENTS}|{WATCHES}"),
    (store_defects.refused_because_of_an_uncommitted_write, CLIENTS),
    (store_defects.restore_without_events, WATCHES),
    (store_defects.watch_goes_on_within_a_snapshot, WATCHES),
    (store_defects.one_event_of_an_entry_is_lost, WATCHES),
    (store_defects.apply_uses_the_local_clock, WATCHES),
]
# Seeds that found rare mistakes recently. The search begins there, and then tries all other seeds.
FOUND = {
    "two_votes_in_a_term": 61,
    "no_conflict_check": 25,
    "old_append_cuts_off_newer_entries": 100,
    "acknowledged_before_sync": 98,
    "vote_for_a_shorter_log": 6,
    "snapshot_lacks_its_last_entry": 6,
    "heartbeat_commits_missing_entries": 140,
    "wiped_member_keeps_its_id": 4,
    "refused_because_of_an_uncommitted_write": 44,
}
CASES = [
    pytest.param(defect, run, rule, id=defect.__name__)
    for run, found in ((run_in_new_loop, RAFT), (run_store_in_new_loop, STORE))
    for defect, rule in found
]


@pytest.mark.long_matrix
@pytest.mark.parametrize(("defect", "run", "rule"), CASES)
def test_the_simulation_finds_an_added_defect(
    defect: Defect, run: Run, rule: str, monkeypatch: Patch
) -> None:
    defect(monkeypatch)
    seed, found = _first_found(run, FOUND.get(defect.__name__, 0))
    sys.stdout.write(f"{defect.__name__}: seed {seed}: {found.splitlines()[0]}\n")
    assert re.search(rule, found.splitlines()[0])


def _first_found(run: Run, begin: int) -> tuple[int, str]:
    for seed in (*range(begin, BOUND), *range(begin)):
        try:
            run(seed)
        except Violation as violation:
            return seed, str(violation)
    raise AssertionError(f"not found in {BOUND} seeds")


@pytest.mark.parametrize(
    ("defect", "script", "wrong"),
    [
        # This mistake only does harm in the situation of figure 8 of the Raft paper.
        pytest.param(
            defects.old_terms_entry_committed,
            "figure-8",
            "a leader, term 4, vote a, follows a, members abcde: 1/1m 2/2 | 3/4n",
            id="old_terms_entry_committed",
        ),
        # This mistake causes needless elections, but breaks no rule of safety.
        pytest.param(
            defects.no_pre_vote, "election", "a candidate, term 2, vote a", id="no_pre_vote"
        ),
        pytest.param(
            defects.removed_id_used_again, "membership", "members ac(b)", id="removed_id_used_again"
        ),
        pytest.param(
            store_defects.snapshot_leaves_the_log,
            "snapshot",
            "..4/4 | 5/2",
            id="snapshot_leaves_the_log",
        ),
        pytest.param(
            defects.two_changes_at_once,
            "membership",
            "members a(c): 1/1m 2/2n 3/2m 4/2m |",
            id="two_changes_at_once",
        ),
    ],
)
def test_a_script_of_messages_finds_an_added_defect(
    defect: Defect, script: str, wrong: str, monkeypatch: Patch
) -> None:
    written = (SCRIPTS / f"{script}.txt").read_text()
    assert wrong not in rewrite(written)
    defect(monkeypatch)
    assert wrong in rewrite(written)


# Scenarios for mistakes that only do harm if a member crashes while it syncs its disk


def _two_leaders_of_one_term() -> bool:
    """c votes for a, and crashes while it stores this vote. Then b asks c for its vote."""
    cores = Cores(core("a"), core("b"))
    voter = core("c")
    voter.step(Vote("a", "c", 2, False, 1, 1))
    heard = voter.take_pending_work().messages
    voter = core("c", hard_state=HardState(1, "", 1))
    voter.step(Vote("b", "c", 2, False, 1, 1))
    ready = voter.take_pending_work()
    assert ready.write
    for candidate in "ab":
        cores.tick(candidate, CONFIG.election_max_ticks)
        cores.work()
        cores[candidate].step(VoteReply("c", candidate, 2, True, True))
        cores.work()
        for message in (*heard, *ready.messages, *ready.write.messages):
            cores[candidate].step(message)
    assert cores["b"].role is Role.LEADER
    return cores["a"].role is Role.LEADER and cores["a"].term == cores["b"].term


def _a_committed_entry_is_lost() -> bool:
    """b gets an entry of a. a crashes before it stores this entry, and then votes for c."""
    cores = Cores(core("a"), core("b"), core("c"))
    cores.elect("a")
    index = cores["a"].propose(b"x")
    append = next(m for m in cores["a"].take_pending_work().messages if m.target == "b")
    cores["b"].step(append)
    cores.work("b")
    cores["a"].step(cores.messages.pop())
    committed = cores["a"].log.commit >= index
    kept = cores["a"].log.slice(1, index - 1)
    state = HardState(cores["a"].term, "a", 1)
    cores.rafts["a"] = Raft(
        member_id="a",
        config=CONFIG,
        rng=random.Random("a"),
        log=RaftLog(entries=kept),
        hard_state=state,
    )
    cores.tick("c", CONFIG.election_max_ticks)
    cores.settle(without("b"))
    assert cores["c"].role is Role.LEADER
    return committed


def _two_votes_of_one_term() -> bool:
    """c votes for a, answers, and crashes. After the restart of c, b asks c for its vote."""
    return in_new_loop(_vote_crash_vote)


async def _vote_crash_vote() -> bool:
    platter = Platter()
    granted = 0
    for candidate in "ab":
        disk = FakeDisk(platter, random.Random(1))
        stored = await disk.load()
        voter = core("c", hard_state=stored.hard_state)
        voter.step(Vote(candidate, "c", 2, False, 1, 1))
        write = voter.take_pending_work().write
        if write and write.hard_state:
            await disk.write(write.hard_state, write.entries)
            granted += any(isinstance(m, VoteReply) and m.granted for m in write.messages)
        disk.crash()
    return granted == 2


@pytest.mark.parametrize(
    ("defect", "harm"),
    [
        # Random runs rarely have two candidates and a crash in the same term.
        pytest.param(defects.votes_unsynced, _two_votes_of_one_term, id="votes_unsynced"),
        pytest.param(
            defects.vote_sent_before_sync, _two_leaders_of_one_term, id="vote_sent_before_sync"
        ),
        pytest.param(
            defects.leader_counts_itself_before_sync,
            _a_committed_entry_is_lost,
            id="leader_counts_itself_before_sync",
        ),
    ],
)
def test_a_crash_during_a_sync_finds_an_added_defect(
    defect: Defect, harm: Callable[[], bool], monkeypatch: Patch
) -> None:
    assert not harm()
    defect(monkeypatch)
    assert harm()
