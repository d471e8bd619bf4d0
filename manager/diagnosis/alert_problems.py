"""Finds alerts that cannot be delivered."""

from collections.abc import Iterator

from common.model.alert import Alert
from common.model.remedy import OR, command
from common.protocol.problem import Problem
from manager.diagnosis.cluster_snapshot import ClusterSnapshot


def alert_delivery_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    for alert in snapshot.view.find(Alert):
        if alert.error:
            yield Problem(
                severity="warning",
                kind="alert",
                id=alert.id,
                name=alert.name,
                text="the alert cannot be delivered",
                reasons=(alert.error,),
                remedy="correct that, and run: "
                + command("alert", "test", alert.name)
                + OR
                + "remove it: "
                + command("alert", "rm", alert.name),
            )
