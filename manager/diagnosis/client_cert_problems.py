"""Finds the client certificates of `shoal access` that expire soon. Does no I/O."""

import datetime as dt
from collections.abc import Iterator

from common.model.access_control import Access
from common.model.remedy import command
from common.protocol.problem import Problem
from manager.diagnosis.cluster_snapshot import ClusterSnapshot

NOTICE = dt.timedelta(days=14)


def client_cert_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield a warning for each. Those issued for less than the notice are meant to expire."""
    view, now = snapshot.view, snapshot.now
    for access in view.find(Access):
        end = access.expires_at
        if access.created_at < end - NOTICE <= now:
            verb = "expires" if now < end else "expired"
            yield Problem(
                severity="warning",
                kind="access",
                id=access.id,
                name=access.name,
                text=f"the client certificate {verb} on {end:%Y-%m-%d}",
                remedy="give its holder a new one if needed, and then run: "
                + command("access", "rm", access.name),
            )
