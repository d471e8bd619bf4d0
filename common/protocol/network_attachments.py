"""Messages with which agents connect containers to networks of the cluster.

They are only for containers that do not belong to a task.

    agent                                   manager
      Attach(id, network, container) ─────►
                                     ◄─────  Assign: the endpoint table has an endpoint `id`, or
                                     ◄─────  AttachFailed(id, error)
      Detach(ids)                    ─────►

If `Attach` succeeds, the container's address is in the endpoint table. Both requests can be
repeated. If the id of an `Attach` is already known, the container keeps its address, and gets the
new name and aliases.
"""

import msgspec


class Attach(msgspec.Struct, frozen=True, kw_only=True, tag="attach"):
    """Ask for an address for a container on a network. The network is given by name or id."""

    id: str
    network: str
    container_id: str
    name: str
    aliases: tuple[str, ...] = ()
    address: str = ""  # IPv4 address that the user wants, without prefix length; "": any
    address6: str = ""  # IPv6 address that the user wants, without prefix length; "": any


class Detach(msgspec.Struct, frozen=True, kw_only=True, tag="detach"):
    """Report that containers no longer use the addresses of the attachments `ids`."""

    ids: tuple[str, ...]


class AttachFailed(msgspec.Struct, frozen=True, kw_only=True, tag="attach-failed"):
    """The container gets no address. `status` is the error's HTTP status."""

    id: str
    error: str
    status: int


FromAgentAttach = Attach | Detach
