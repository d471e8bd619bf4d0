"""Finds container names that lead nowhere, because a removed stack still has them."""

from collections.abc import Iterator

from common.model.caller_context import non_admin_caller
from common.model.network import Network
from common.protocol.problem import Problem
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.queries.container_names import claims_on_removed_stacks


def container_name_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    caller = non_admin_caller()
    for network in snapshot.view.all(Network):
        for service, name in claims_on_removed_stacks(snapshot.view, network):
            owner = network.container_names[name]
            if caller is None or caller.can_access_stack(owner):  # a hidden stack looks removed
                yield Problem(
                    severity="warning",
                    kind="service",
                    id=service.id,
                    name=service.spec.name,
                    text=f"is not reached as {name} on network {network.spec.name}",
                    reasons=(f"the removed stack {owner} had this container_name first",),
                    remedy=f"to take the name over, add {name} to its aliases on that network",
                )
