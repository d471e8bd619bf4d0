from common.protocol.dispatcher import LISTED_MAX
from worker.network.dns.listed import RECENT_S, ListedServices


def test_a_query_counts_until_some_time_after_the_last_one() -> None:
    listed = ListedServices()
    assert listed.recent(0) == ()
    for service, at in (("web", 1), ("db", 1), ("web", 5)):
        listed.note(service, at)
    assert listed.recent(5) == ("web", "db")
    assert listed.recent(1 + RECENT_S) == ("web",)
    assert listed.recent(5 + RECENT_S) == ()


def test_a_new_daemon_cannot_say_what_the_old_one_was_asked() -> None:
    listed = ListedServices()
    listed.note_missed(3)
    assert listed.recent(2 + RECENT_S) is None
    assert listed.recent(3 + RECENT_S) == ()


def test_too_many_services_stand_for_all() -> None:
    listed = ListedServices()
    for number in range(LISTED_MAX + 1):
        listed.note(str(number), 0)
    assert listed.recent(1) is None
