"""The judge of `make chaos` finds each breach of the promise for volumes, and nothing else."""

import pytest

from tests.support.finders.lab_volumes.ledger import Consent, Files, History, Ledger, Writer


def start(ledger: Ledger, writer: Writer, files: Files) -> None:
    ledger.begun(writer)
    ledger.started(writer, files)


@pytest.fixture
def ledger() -> Ledger:
    made = Ledger("data")
    start(made, Writer("a", "db", "db", 1, "m1"), {})
    made.wrote("a", 5)
    return made


@pytest.mark.parametrize(
    ("consent", "slot", "files", "is_broken"),
    [
        (Consent(), 1, {"a": 5}, False),
        (Consent(), 1, {"a": 4}, True),
        (Consent(), 2, {}, True),
        (Consent(frozenset({"home"})), 2, {}, True),
        (Consent(frozenset({"anywhere"})), 1, {}, False),
        (Consent(replicas=True), 2, {}, False),
        (Consent(replicas=True), 1, {}, True),
    ],
)
def test_a_start_without_records_needs_consent(
    ledger: Ledger, consent: Consent, slot: int, files: Files, is_broken: bool
) -> None:
    ledger.consents = {"db": consent}
    start(ledger, Writer("b", "db", "db", slot, "m2"), files)
    assert bool(ledger.broken) == is_broken


@pytest.mark.parametrize(
    ("role", "service", "is_broken"),
    [("db", "db", True), ("db", "pg", True), ("job", "job", False)],
)
def test_only_another_program_may_write_beside_the_first(
    ledger: Ledger, role: str, service: str, is_broken: bool
) -> None:
    start(ledger, Writer("b", role, service, 1, "m1"), {"a": 5})
    ledger.wrote("a", 6)
    assert bool(ledger.broken) == is_broken


def test_the_consent_for_one_service_excuses_no_other(ledger: Ledger) -> None:
    ledger.consents = {"web": Consent(frozenset({"per-node"})), "db": Consent()}
    start(ledger, Writer("b", "web", "web", 1, "m2"), {})
    ledger.wrote("b", 1)
    assert not ledger.broken
    start(ledger, Writer("c", "db", "db", 1, "m3"), {})
    assert ledger.broken


@pytest.mark.parametrize(("files", "is_broken"), [({"a": 5}, False), ({"a": 4}, True)])
def test_a_backup_needs_all_records(ledger: Ledger, files: Files, is_broken: bool) -> None:
    ledger.begun(Writer("b", "saver", "db-backup", 0, "m1"))
    ledger.saved("b", files)
    assert bool(ledger.broken) == is_broken


@pytest.mark.parametrize(
    ("told", "files", "is_broken"),
    [({"db"}, {"b": 1}, False), ({"db"}, {}, True), (set(), {"b": 1}, True)],
)
def test_a_replica_may_stay_with_its_part_of_a_split_volume(
    ledger: Ledger, told: set[str], files: Files, is_broken: bool
) -> None:
    ledger.consents = {"db": Consent(replicas=True)}
    start(ledger, Writer("b", "db", "db", 2, "m2"), {})
    ledger.wrote("b", 1)
    ledger.consents, ledger.told_split = {"db": Consent(frozenset({"home"}))}, told
    start(ledger, Writer("c", "db", "db", 2, "m2"), files)
    assert bool(ledger.broken) == is_broken


def test_a_lost_disk_excuses_no_empty_start(ledger: Ledger) -> None:
    ledger.lost([])
    assert not ledger.is_gone([], {"a": 5})
    start(ledger, Writer("b", "db", "db", 1, "m1"), {})
    assert ledger.broken


@pytest.mark.parametrize("worked", [True, None, False])
def test_a_refused_choice_excuses_nothing(ledger: Ledger, worked: bool | None) -> None:
    ledger.choosing([History({"a": 2})])
    ledger.chosen(worked=worked)
    start(ledger, Writer("b", "db", "db", 1, "m2"), {"a": 2})
    assert bool(ledger.broken) == (worked is False)


def test_records_that_were_given_up_in_an_outage_count_when_their_node_is_back(
    ledger: Ledger,
) -> None:
    ledger.give_up(down={"m1"})
    assert ledger.missed({}, {"a": 5}, down={"m1"}) == 0
    assert ledger.missed({}, {"a": 5}) == 5


def test_records_are_expected_until_the_user_gives_them_up(ledger: Ledger) -> None:
    assert not ledger.is_gone([{}, {"a": 5}], {"a": 5})
    assert ledger.is_gone([{"a": 3}], {"a": 5})
    assert ledger.missed({"a": 3}, {"a": 5}) == 2
    ledger.deleted([{"a": 3}])
    assert not ledger.is_gone([{"a": 3}], {"a": 5})
    assert ledger.missed({"a": 3}, {"a": 5}) == 0


def test_a_service_that_becomes_per_node_gives_up_only_its_own_records(ledger: Ledger) -> None:
    ledger.consents = {"worker": Consent(apart=True)}
    start(ledger, Writer("b", "worker", "worker", 2, "m3"), {})
    ledger.wrote("b", 3)
    assert ledger.missed({"a": 5}, ledger.acknowledged) == 3
    ledger.keep_apart("worker")
    assert ledger.missed({"a": 5}, ledger.acknowledged) == 0
    assert ledger.missed({"b": 3}, ledger.acknowledged) == 5
