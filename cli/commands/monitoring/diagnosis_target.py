"""Asks what concerns the service, stack or node that the user has named."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, ignore_not_found
from common.model import extension_labels
from common.reason_codes import Reason

if TYPE_CHECKING:
    from cli.client.api_types import Diagnosis


def fetch_diagnosis(client: Client, name: str) -> Diagnosis | None:
    """Return the leader's answer, or None if it has a release before 0.6.0."""
    try:
        diagnosis: Diagnosis = client.get(f"/shoal/diagnosis/{name}")
    except ApiError as error:
        # Routes that a daemon does not know are closed to all roles but admin.
        if error.reason is Reason.UNKNOWN_ROUTE or error.status == 403:
            return None
        if error.status == 404:
            raise CliError(f"there is no service, stack or node {name}") from error
        raise
    return diagnosis


def assemble_diagnosis(client: Client, name: str, incidents: list[dict[str, Any]]) -> Diagnosis:
    """Put the same together from the answers of a leader before release 0.6.0."""
    target = find_diagnosis_target(client, name)
    found = [each for id in target.services for each in client.get("/shoal/problems", service=id)]
    if target.node:
        found += (each for each in client.get("/shoal/problems") if each["ID"] == target.node)
    # A problem of the network comes with each service.
    unique = {(each["ID"], each["Name"], each["Text"]): each for each in found}
    return {
        "Stack": target.stack,
        "Problems": sorted(
            unique.values(), key=lambda each: (each["Severity"], each["Kind"] == "stack")
        ),
        "Incidents": target.concerning(incidents),
        "Events": [
            event
            for event in client.get("/shoal/history")
            if not target.ids.isdisjoint((event["ID"], event.get("NodeID")))
            or (event["Kind"], event["Name"]) == ("stack", target.stack)
        ],
    }


class DiagnosisTarget(NamedTuple):
    """The ids of services, with the name of their stack, and the id of a node."""

    services: tuple[str, ...]
    stack: str = ""
    node: str = ""

    @property
    def ids(self) -> set[str]:
        return {*self.services, self.node} - {""}

    def concerning(self, incidents: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return [
            incident
            for incident in incidents
            if self.ids & {incident["SubjectID"], *incident.get("RelatedIDs", ())}
        ]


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
    return DiagnosisTarget(ids, stack, node["ID"])
