"""The requests with which `node add --restore` gets a cluster back. Each is safe to repeat."""

from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, NamedTuple

import msgspec

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse, ServicesNotReady
from cli.machines import cluster_join
from common.model.backups import RecoveryKit
from common.model.base import to_builtins
from common.readiness_verdict import VerdictState

_STATE, _NODES = "/shoal/swarm/recover", "/shoal/nodes/recover"

Say = Callable[[str], object]


class ClusterRestore(NamedTuple):
    """`versions` are the values of --restore-version."""

    kit: RecoveryKit
    versions: Sequence[str]
    is_drill: bool = False

    def is_in_progress(self, manager: Client) -> bool:
        """Whether the lost nodes are yet to be replaced. Raises CliError for another cluster."""
        body = to_builtins(self.kit)
        found = cluster_join.retry_until_deadline(manager, lambda: _unless_refused(manager, body))
        if found.get("IsDrill", False) != self.is_drill:
            how = "without" if self.is_drill else "with"
            raise CliError(
                f"this cluster was restored {how} --drill: go on {how} it, or give empty machines"
            )
        return bool(found["IsRecovering"])

    def restore_state(
        self, daemon: Client, addresses: Mapping[str, object], say: Say, *, dry: bool
    ) -> None:
        """Make an empty machine the only manager. `addresses` are as for `swarm init`."""
        query = {f"{key[0].lower()}{key[1:]}": value for key, value in addresses.items()}
        self._follow(daemon, _STATE, {**query, "dryRun": dry, "drill": self.is_drill}, say)

    def replace_lost_nodes(self, manager: Client, ids: Sequence[str], say: Say) -> None:
        """Let the nodes `ids` replace the lost ones, and wait until the services run."""
        self._follow(manager, _NODES, {"node": list(ids)}, say)

    def _follow(self, daemon: Client, path: str, query: dict[str, object], say: Say) -> None:
        query, body = {**query, "version": list(self.versions)}, msgspec.json.encode(self.kit)
        try:
            for report in daemon.stream_json("POST", path, body=body, query=query):
                if "Error" in report:
                    raise ServicesNotReady(
                        report["Error"], VerdictState(report.get("Verdict", VerdictState.FAILED))
                    )
                if report.get("IsDone"):
                    return
                say(report["Step"])
        except (OSError, MalformedResponse, ValueError):
            pass
        raise CliError("the connection to the daemon was lost")


def _unless_refused(manager: Client, body: object) -> Any:
    try:
        return manager.post(_NODES, body, dryRun=True)
    except ApiError as error:
        if error.status == HTTPStatus.CONFLICT:  # waiting would not help
            raise CliError(str(error)) from error
        raise
