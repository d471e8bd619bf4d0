"""The requests with which `node add --restore` gets a cluster back. Each is safe to repeat."""

from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, NamedTuple

import msgspec

from cli.daemon.client import Client
from cli.daemon.errors import ApiError, CliError, HttpError, NotReady
from cli.machines import cluster
from common.model.backups import Kit
from common.model.base import to_builtins
from common.verdict import State

_STATE, _NODES = "/shoal/swarm/recover", "/shoal/nodes/recover"

Say = Callable[[str], object]


class Restoring(NamedTuple):
    """`versions` are the values of --restore-version."""

    kit: Kit
    versions: Sequence[str]
    is_drill: bool = False

    def is_under_way(self, manager: Client) -> bool:
        """Whether the lost nodes are yet to be replaced. Raises CliError for another cluster."""
        body = to_builtins(self.kit)
        found = cluster.patiently(lambda: _unless_refused(manager, body))
        if found.get("IsDrill", False) != self.is_drill:
            how = "without" if self.is_drill else "with"
            raise CliError(
                f"this cluster was restored {how} --drill: go on {how} it, or give empty machines"
            )
        return bool(found["IsRecovering"])

    def state(
        self, daemon: Client, addresses: Mapping[str, object], say: Say, *, dry: bool
    ) -> None:
        """Make an empty machine the only manager. `addresses` are as for `swarm init`."""
        query = {f"{key[0].lower()}{key[1:]}": value for key, value in addresses.items()}
        self._follow(daemon, _STATE, {**query, "dryRun": dry, "drill": self.is_drill}, say)

    def nodes(self, manager: Client, ids: Sequence[str], say: Say) -> None:
        """Let the nodes `ids` replace the lost ones, and wait until the services run."""
        self._follow(manager, _NODES, {"node": list(ids)}, say)

    def _follow(self, daemon: Client, path: str, query: dict[str, object], say: Say) -> None:
        query, body = {**query, "version": list(self.versions)}, msgspec.json.encode(self.kit)
        try:
            for report in daemon.objects("POST", path, body=body, query=query):
                if "Error" in report:
                    raise NotReady(report["Error"], State(report.get("Verdict", State.FAILED)))
                if report.get("IsDone"):
                    return
                say(report["Step"])
        except (OSError, HttpError, ValueError):
            pass
        raise CliError("the connection to the daemon was lost")


def _unless_refused(manager: Client, body: object) -> Any:
    try:
        return manager.post(_NODES, body, dryRun=True)
    except ApiError as error:
        if error.status == HTTPStatus.CONFLICT:  # waiting would not help
            raise CliError(str(error)) from error
        raise
