"""Finds the service, stack or node that `shoal why` is asked about, and what concerns it."""

from __future__ import annotations

import dataclasses
import re
from typing import TYPE_CHECKING

from cli.client.client import Client
from cli.client.errors import CliError, ignore_not_found
from common.model import extension_labels
from common.problem_order import SHORTAGES, sort_causes_first

if TYPE_CHECKING:
    from cli.client.api_types import DiagnosisEvent, Problem


@dataclasses.dataclass(frozen=True)
class DiagnosisTarget:
    """The ids of services, with the name of their stack, and the id and hostname of a node."""

    services: tuple[str, ...]
    stack: str = ""
    node: str = ""
    hostname: str = ""

    def problems(self, client: Client) -> list[Problem]:
        """Return the problems of the services and of the node, and those that name the node."""
        found = [one for id in self.services for one in client.get("/shoal/problems", service=id)]
        if self.node:
            found += filter(self._is_of_node, client.get("/shoal/problems"))
        # A problem of the network comes with each service.
        unique = {(one["ID"], one["Name"], one["Text"]): one for one in found}
        found = sort_causes_first(
            [*unique.values()], lambda one: (one["Severity"], one["Name"], one.get("WaitsFor", ()))
        )
        return sorted(found, key=_rank)

    def _is_of_node(self, problem: Problem) -> bool:
        named = re.compile(rf"(?<![\w.-]){re.escape(self.hostname)}(?![\w-])")
        texts = (problem["Text"], *problem["Reasons"])
        return problem["ID"] == self.node or any(map(named.search, texts))

    def events(self, client: Client) -> list[DiagnosisEvent]:
        """Return the events of the last hour, oldest first. Failures on the node count, too."""
        ids = {*self.services, self.node} - {""}
        return [
            event
            for event in client.get("/shoal/history")
            if not ids.isdisjoint((event["ID"], event.get("NodeID")))
            or (event["Kind"], event["Name"]) == ("stack", self.stack)
        ]


def _rank(problem: Problem) -> tuple[str, bool, bool]:
    """Put shortages first, and deployments last, which fail because of their services."""
    is_shortage = problem.get("ReasonCode") in SHORTAGES
    return problem["Severity"], not is_shortage, problem["Kind"] == "stack"


def find_diagnosis_target(client: Client, name: str) -> DiagnosisTarget:
    """Return everything that has this name, or else the service or node whose id begins so."""
    service = ignore_not_found(lambda: client.get(f"/services/{name}"))
    node = ignore_not_found(lambda: client.get(f"/nodes/{name}"))
    members = client.get("/services", filters={"label": [f"{extension_labels.STACK}={name}"]})
    found = [each for each in (service, node) if each]
    named = [each for each in found if not each["ID"].startswith(name) or each["ID"] == name]
    chosen = [*members, *named] or found[:1]
    if not chosen:
        raise CliError(f"there is no service, stack or node {name}")
    ids = tuple(each["ID"] for each in chosen if each is not node)
    names = {each["Spec"]["Name"] for each in chosen if each is not node}
    jobs = client.get("/services", filters={"label": [extension_labels.BACKUP_OF]}) if ids else ()
    ids += tuple(
        job["ID"] for job in jobs if job["Spec"]["Labels"].get(extension_labels.BACKUP_OF) in names
    )
    stack = name if members else ""
    if node is None or node not in chosen:
        return DiagnosisTarget(ids, stack)
    return DiagnosisTarget(
        ids, stack, node["ID"], node["Description"].get("Hostname") or node["ID"]
    )
