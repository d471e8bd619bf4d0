"""Finds the service, stack or node that `shoal why` is asked about, and what concerns it."""

import dataclasses
import re
from typing import Any

from cli.daemon.client import Client
from cli.daemon.errors import ApiError, CliError
from common.model import extension_labels


@dataclasses.dataclass(frozen=True)
class Subject:
    """The ids of services and nodes, and the name of the stack or node if they belong to one."""

    ids: frozenset[str]
    stack: str = ""
    hostname: str = ""

    @property
    def query(self) -> dict[str, str]:
        """Return the parameters with which the daemon leaves out what cannot concern this."""
        return {} if self.stack or self.hostname else {"service": min(self.ids)}

    def has_problem(self, problem: dict[str, Any]) -> bool:
        """Whether the problem is one of this subject, or of something that its node holds up."""
        if problem["ID"] in self.ids:
            return True
        named = re.compile(rf"(?<![\w.-]){re.escape(self.hostname)}(?![\w-])")
        return bool(self.hostname) and any(
            map(named.search, (problem["Text"], *problem["Reasons"]))
        )

    def has_event(self, event: dict[str, Any]) -> bool:
        is_stack = (event["Kind"], event["Name"]) == ("stack", self.stack)
        return is_stack or not self.ids.isdisjoint((event["ID"], event.get("NodeID")))


def find_subject(client: Client, name: str) -> Subject:
    """Return everything that has this name, or else the service or node whose id begins so."""
    service, node = _get(client, f"/services/{name}"), _get(client, f"/nodes/{name}")
    members = client.get("/services", filters={"label": [f"{extension_labels.STACK}={name}"]})
    hostname = (node["Description"].get("Hostname") or node["ID"]) if node else ""
    found = [each for each in (service, node) if each]
    named = [each for each in found if not each["ID"].startswith(name) or each["ID"] == name]
    chosen = [*members, *named] or found[:1]
    if not chosen:
        raise CliError(f"there is no service, stack or node {name}")
    ids = frozenset(each["ID"] for each in chosen)
    return Subject(ids, name if members else "", hostname if node in chosen else "")


def _get(client: Client, path: str) -> dict[str, Any] | None:
    try:
        found: dict[str, Any] = client.get(path)
    except ApiError as error:
        if error.status != 404:
            raise
        return None
    return found
