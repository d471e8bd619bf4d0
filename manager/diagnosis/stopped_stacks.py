"""Reminds of stacks with stopped services. That is no fault, so it raises no alert."""

from collections.abc import Iterator

from common.model.extension_labels import STACK
from common.model.remedy import command
from common.model.service import Service
from common.protocol.problem import Problem
from manager.diagnosis.advice import format_names
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.queries.stacks import stack_objects


def stopped_stack_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield one warning for each stack, however many of its services are stopped."""
    view = snapshot.view
    stacks = {each.spec.labels.get(STACK, "") for each in view.all(Service) if each.stopped_at}
    for stack in sorted(stacks):
        services = stack_objects(view, stack, Service)
        stopped = {each.spec.name: each.stopped_at for each in services if each.stopped_at}
        if not stopped:  # they are being removed
            continue
        text = "is stopped"
        if len(stopped) < len(services):
            text = f"is partly stopped ({format_names(sorted(stopped))})"
        yield Problem(
            severity="warning",
            kind="stack",
            id=stack,
            name=stack,
            text=text,
            since=max(stopped.values()),
            remedy="to start it: " + command("stack", "start", stack),
        )
