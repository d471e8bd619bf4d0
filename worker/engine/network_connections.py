"""Connects containers to networks and disconnects them, except containers of tasks."""

import re
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address
from typing import Any

from msgspec.structs import replace

from common.asyncio_tasks import run_in_thread_shielded
from common.docker import driver_opts
from common.errors import Forbidden, Invalid, NotFound, NotSupported
from common.model.container import EndpointConfig, EndpointIPAM
from worker.engine import resolv_conf_refresh
from worker.engine.config import etc_files, namespaces
from worker.engine.config.container_settings import BRIDGE
from worker.engine.container_table import ContainerTable
from worker.engine.model.container import Container
from worker.engine.model.container_store import ContainerStore
from worker.engine.model.protocols import Networks
from worker.network.ipam import mac_from_ip
from worker.network.model import Attachment

_ALIAS = re.compile(r"^[a-zA-Z0-9_]([a-zA-Z0-9_.-]{0,252})\Z")
_MAC = re.compile(r"^[0-9a-fA-F]{2}([:-][0-9a-fA-F]{2}){5}\Z")
_SHORT_ID = 12  # number of characters of a short id, as clients show it


class NetworkConnections:
    def __init__(
        self, *, containers: ContainerTable, disk: ContainerStore, networks: Networks
    ) -> None:
        self._containers = containers
        self._disk = disk
        self._networks = networks

    def build_attachment(self, name: str, point: EndpointConfig) -> Attachment:
        """Return an attachment to the network `name`, with the settings `point` of a request.

        Raises Invalid, NotSupported, Conflict.
        """
        try:
            return self._wanted(name, point)
        except NotFound as error:
            # Do not raise NotFound here. Clients would then pull the new container's image.
            raise Invalid(f"{error}: make it with `network create`") from None

    def _wanted(self, ref: str, point: EndpointConfig) -> Attachment:
        """Return an attachment to the network `ref`. Raises ShoalError, such as NotFound."""
        try:
            network = self._networks.inspect(ref)
        except NotFound:
            if not self._networks.in_cluster:
                raise
            return _of_cluster(ref, point)
        # If `ref` is only the beginning of this network's id, it can also be the name of a network
        # that only the managers know.
        named = ref in (network["Name"], network["Id"]) or len(ref) >= _SHORT_ID
        if not named and self._networks.in_cluster:
            return _of_cluster(ref, point)
        return self._of_node(network, point)

    def _of_node(self, network: dict[str, Any], point: EndpointConfig) -> Attachment:
        name, id = network["Name"], network["Id"]
        if name in ("host", "none"):
            raise Invalid(f"network {name} cannot be one of several: give it as the network mode")
        fixed = point.ipam_config
        address = fixed.ipv4_address if fixed is not None else ""
        address6 = fixed.ipv6_address if fixed is not None else ""
        for requested, version in ((address, 4), (address6, 6)):
            if requested and (":" in requested) is not (version == 6):
                raise Invalid(f"network {name}: {requested[:80]!r} is not an IPv{version} address")
            if requested:
                self._networks.check_address(id, requested)
        if point.aliases and name == BRIDGE:
            raise Invalid(
                "network-scoped alias is supported only for containers in user defined networks"
            )
        driver_opts.check(name, point.driver_opts or {})
        if point.mac_address and not _MAC.match(point.mac_address):
            raise Invalid(f"invalid MAC address: {point.mac_address[:40]}")
        return Attachment(
            network_id=id,
            network_name=name,
            address=address,
            link_local=_link_local(fixed),
            address6=address6,
            mac=_own_mac(point),
            aliases=tuple(dict.fromkeys(map(_alias, point.aliases or ()))),
            links=tuple(dict.fromkeys(self._links(point.links or (), name))),
            priority=point.gw_priority,
            options=point.driver_opts or {},
        )

    def _links(self, texts: tuple[str, ...], network: str) -> Iterator[str]:
        """Yield links as CONTAINER:ALIAS. Raises Invalid, Conflict.

        CONTAINER is a name, so that the link still works when that container is recreated. But on
        the node's own bridge, containers cannot be found by name. There it is an id, and further
        links have the name and the host name of the other container as ALIAS.
        """
        for text in texts:
            ref, _, alias = text.partition(":")
            try:
                other = self._containers.find(ref)
            except NotFound as error:
                # Do not raise NotFound here. Clients would then pull the new container's image.
                raise Invalid(f"could not get container for {ref}: {error}") from error
            if other.host_config.network_mode == "host":
                raise Invalid(f"conflicting options: links and the host network, which {ref} has")
            target = other.id if network == BRIDGE else other.name
            yield f"{target}:{_alias(alias.rpartition('/')[2] or other.name)}"
            if network == BRIDGE:
                there = self._attached(other) if other.record.network_mode == "private" else ()
                if all(item.network_name != BRIDGE for item in there):
                    raise Invalid(
                        f"cannot link: container {ref} is not attached to default bridge network; "
                        "use --network with one of its networks"
                    )
                yield from (f"{other.id}:{name}" for name in (other.name, other.config.hostname))

    # Changes of a container's networks

    async def connect(self, container: Container, network: str, point: EndpointConfig) -> None:
        """Connect a container to a network. If its interface cannot be created, nothing changes.

        As in Docker, it is no error if a stopped container is already connected. On a network of
        this node, the old settings stay. On a network of the cluster, the new settings apply.

        Raises ShoalError, OSError.
        """
        async with container.lock:
            _check_changeable(container)
            item = self._wanted(network, point)
            now = self._attached(container)
            if not container.has_process:
                now = tuple(one for one in now if not _is_replaced(one, item))
            if any(_same(one, item) for one in now):
                if container.has_process:
                    raise Forbidden(
                        f"endpoint with name {container.name} already exists in network "
                        f"{item.network_name}"
                    )
                if not item.shared:
                    return
                now = tuple(one for one in now if not _same(one, item))
            await self._change(container, (*now, item))

    async def disconnect(self, container: Container, network: str) -> None:
        """Disconnect a container from a network.

        If its interface cannot be removed, nothing changes. Raises ShoalError, OSError.
        """
        async with container.lock:
            mode = container.host_config.network_mode
            if network != mode and (
                mode in ("host", "none") or namespaces.parse_container_mode(mode)
            ):
                raise Forbidden(f"container {container.id} is not connected to network {network}")
            _check_changeable(container)
            now = self._attached(container)
            names = {network}
            # The container's own networks come first: one may be removed by now, or its name may
            # be the beginning of another network's id.
            if not any(_is_called(one, names) for one in now):
                try:
                    names.add(self._networks.inspect(network)["Id"])
                except NotFound:
                    if not self._networks.in_cluster:
                        raise
            left = tuple(one for one in now if not _is_called(one, names))
            if len(left) == len(now):
                raise Forbidden(f"container {container.id} is not connected to network {network}")
            await self._change(container, left)

    def _attached(self, container: Container) -> tuple[Attachment, ...]:
        """Return the container's attachments.

        A container without attachments is on the node's own bridge, unless it was disconnected from
        all its networks.
        """
        record, sandbox = container.record, container.sandbox
        if container.has_process and sandbox is not None and sandbox.attachments:
            return sandbox.attachments
        if record.attachments or record.detached:
            return record.attachments
        return (self.build_attachment(BRIDGE, EndpointConfig()),)

    async def _change(self, container: Container, attachments: tuple[Attachment, ...]) -> None:
        before = self._attached(container)
        if container.has_process:
            container.sandbox = await self._networks.set_attachments(container.id, attachments)
            attachments = container.sandbox.attachments
        record = replace(
            container.record, attachments=_asked(attachments), detached=not attachments
        )
        try:
            await run_in_thread_shielded(self._disk.save_record, record)
        except OSError:
            if container.has_process:
                container.sandbox = await self._networks.set_attachments(container.id, before)
            raise
        container.record = record
        if container.has_process and container.sandbox is not None:
            directory = self._disk.directory(container.id)
            await run_in_thread_shielded(
                etc_files.write_hosts, directory, container, container.sandbox
            )
            await resolv_conf_refresh.renew(self._networks, self._disk, container)

    async def renew_resolv_confs(self, containers: list[Container]) -> None:
        await resolv_conf_refresh.renew_all(self._networks, self._disk, containers)

    async def on_rename(self, container: Container) -> None:
        """Let other containers find a renamed container by its new name."""
        await self._networks.rename_sandbox(container.id, container.name)


def sync_recorded_networks(container: Container) -> None:
    """Correct the networks in a running container's record, if the container has other networks.

    They can differ if the daemon crashed during a change. The record is saved with the next change.
    """
    record, sandbox = container.record, container.sandbox
    if record.owner or sandbox is None or record.network_mode != "private":
        return
    now = {item.network_id for item in sandbox.attachments}
    if now == {item.network_id for item in record.attachments}:
        return
    if now or not sandbox.interfaces:
        container.record = replace(
            record, attachments=_asked(sandbox.attachments), detached=not sandbox.attachments
        )


def _asked(attachments: tuple[Attachment, ...]) -> tuple[Attachment, ...]:
    """Return the attachments as they are stored in the container's record: without `place`.

    The managers choose the addresses in `place` anew for each network sandbox.
    """
    return tuple(replace(item, place=None) for item in attachments)


def _same(one: Attachment, other: Attachment) -> bool:
    if one.network_id and other.network_id:
        return one.network_id == other.network_id
    return other.network_name in (one.network_id, one.network_name)


def _is_replaced(old: Attachment, new: Attachment) -> bool:
    """Whether another network has the name of `old` now, as after `network rm` and `create`."""
    return old.network_name == new.network_name and old.network_id != new.network_id


def _link_local(fixed: EndpointIPAM | None) -> tuple[str, ...]:
    """Return the link-local addresses of an endpoint. Raises Invalid."""
    found = tuple(fixed.link_local_ips or ()) if fixed is not None else ()
    for text in found:
        try:
            right = IPv4Address(text).is_link_local
        except ValueError:
            right = False
        if not right:
            raise Invalid(f"LinkLocalIPs = {text[:40]!r} is not an address in 169.254.0.0/16")
    return found


def _is_called(one: Attachment, names: set[str]) -> bool:
    short = one.network_id[:_SHORT_ID]
    return bool({one.network_id, one.network_name, *([short] if short else ())} & names)


def _of_cluster(ref: str, point: EndpointConfig) -> Attachment:
    """Return an attachment to the network `ref`, which only the managers know.

    Raises Invalid, NotSupported.
    """
    fixed = point.ipam_config or EndpointIPAM()
    driver_opts.check(ref, point.driver_opts or {})
    refused = {
        "MacAddress": _own_mac(point),
        "Links": point.links,
    }
    for field, value in refused.items():
        if value:
            raise NotSupported(f"network {ref}: {field} is not for networks of the cluster")
    for kind, requested in ((IPv4Address, fixed.ipv4_address), (IPv6Address, fixed.ipv6_address)):
        try:
            if requested:
                kind(requested)
        except ValueError as error:
            raise Invalid(f"invalid {kind.__name__}: {requested}") from error
    return Attachment(
        network_id="",
        network_name=ref,
        address=fixed.ipv4_address,
        address6=fixed.ipv6_address,
        link_local=_link_local(fixed),
        aliases=tuple(dict.fromkeys(map(_alias, point.aliases or ()))),
        priority=point.gw_priority,
        options=point.driver_opts or {},
        shared=True,
    )


def _check_changeable(container: Container) -> None:
    if container.removed:
        raise NotFound(f"No such container: {container.id}")
    if container.owner:
        raise Forbidden(
            f"container {container.name} is a task: its networks are those of its service"
        )
    mode = container.host_config.network_mode
    if namespaces.parse_container_mode(mode):
        raise Invalid(
            "container sharing network namespace with another container or host cannot be "
            "connected to any other network"
        )
    if mode == "host":
        raise Invalid("container cannot be disconnected from host network or connected to it")
    if mode == "none":
        raise Invalid(
            "container cannot be connected to multiple networks with one of the networks in "
            "private (none) mode"
        )


def _own_mac(point: EndpointConfig) -> str:
    """Return the MAC address that the user chose, or "".

    Ignore a MAC address that was derived from an IP address. Tools copy it from an old container,
    and another container may have this IP address now.
    """
    mac = point.mac_address.replace("-", ":").lower()
    try:
        return "" if mac == mac_from_ip(point.ip_address or point.global_ipv6_address) else mac
    except ValueError:  # the endpoint has no IP address
        return mac


def _alias(text: str) -> str:
    if not _ALIAS.match(text):
        raise Invalid(f"alias {text[:80]!r} is not a name: use letters, digits, dots and -_")
    return text
