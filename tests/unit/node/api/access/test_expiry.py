"""Tests the warning about client certificates that expire."""

import datetime as dt

from common.model.access_control import Access, AccessRole
from manager.alerts.notifications import ErrorTracker
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot


async def test_why_and_alerts_warn_two_weeks_ahead_and_heartbeats_go_on(api):
    [created] = {one.created_at for one in await add(api, ci=90, brief=7)}

    def problems(days):
        found = run_checks(ClusterSnapshot(api.store.view(), created + dt.timedelta(days=days)))
        return [one for one in found if one.kind == "access"]

    assert problems(75) == []
    assert ["expired on" in one.text for one in problems(91)] == [True]
    errors = ErrorTracker(0, ())
    for now in (0, 60):
        errors.record_problems(problems(77), now)
    [line] = errors.build_notification(()).lines
    assert line.startswith("warning ci: the client certificate expires on")
    assert errors.is_healthy


async def add(api, **lifetimes):
    def write(tx):
        for name, days in lifetimes.items():
            rights = {"role": AccessRole.VIEW, "stacks": ("*",), "fingerprint": name}
            tx.put(Access(id=name, name=name, expires_at=tx.now + dt.timedelta(days), **rights))

    await api.store.update(write)
    return api.store.view().find(Access)
