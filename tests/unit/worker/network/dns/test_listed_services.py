from common.protocol.dispatcher import LISTED_MAX
from worker.network.dns.recent_task_lookups import RECENT_S, RecentTaskLookups


def test_a_query_counts_until_some_time_after_the_last_one() -> None:
    listed = RecentTaskLookups()
    assert listed.service_ids(0) == ()
    for service, at in (("web", 1), ("db", 1), ("web", 5)):
        listed.record(service, at)
    assert listed.service_ids(5) == ("web", "db")
    assert listed.service_ids(1 + RECENT_S) == ("web",)
    assert listed.service_ids(5 + RECENT_S) == ()


def test_a_new_daemon_cannot_say_what_the_old_one_was_asked() -> None:
    listed = RecentTaskLookups()
    listed.mark_incomplete(3)
    assert listed.service_ids(2 + RECENT_S) is None
    assert listed.service_ids(3 + RECENT_S) == ()


def test_too_many_services_stand_for_all() -> None:
    listed = RecentTaskLookups()
    for number in range(LISTED_MAX + 1):
        listed.record(str(number), 0)
    assert listed.service_ids(1) is None
