"""Holds the sandboxes of this node in memory."""

from worker.network.sandbox.sandbox import SandboxNamespace, SandboxRecord


class SandboxTable:
    """The sandboxes by container id.

    `SandboxManager` changes them; other network code only reads them.
    """

    def __init__(self) -> None:
        self.records: dict[str, SandboxRecord] = {}
        # Containers with host networking have a record, but no entry here.
        self.namespaces: dict[str, SandboxNamespace] = {}
        # containers that may be running, but whose record cannot be read
        self.lost: set[str] = set()

    def containers_on_network(self, network_id: str) -> list[str]:
        """Return the ids of the containers that have an endpoint on a network."""
        return [
            name
            for name, record in self.records.items()
            if any(endpoint.network_id == network_id for endpoint in record.legs)
            and name in self.namespaces
        ]
