"""Assigns the ports that services publish on all nodes (mode ingress).

If the spec has no number for a published port, the port is called dynamic, and gets a free number.
Ports of mode `host` are not assigned here, because they concern only the node of the task.
"""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from common.model.service import Endpoint
from common.model.task import PortConfig
from manager.allocator.id_pool import IdPool

DYNAMIC_FIRST = 30000
DYNAMIC_LAST = 32767

INGRESS = "ingress"
Key = tuple[str, int]  # protocol, published port
SpecPortKey = tuple[str, str, int]  # name, protocol, target port


class PortTaken(Exception):
    """A port is in use by the service with the id `owner`. If `owner` is "", no port is free."""

    def __init__(self, text: str, owner: str = "") -> None:
        super().__init__(text)
        self.owner = owner


class PortAllocator:
    """The published ports in use, with the services that publish them."""

    def __init__(self) -> None:
        self._owners: dict[Key, str] = {}
        self._keys: dict[str, dict[Key, None]] = {}  # service id -> its ports
        self._dynamic: dict[str, IdPool] = {}

    def conflicting_services(self, service_id: str, wanted: Sequence[PortConfig]) -> list[str]:
        """Return the ids of the other services that have one of the ports in `wanted`."""
        owners = dict.fromkeys(self._owners.get(key, service_id) for key in _keys(wanted))
        return [owner for owner in owners if owner != service_id]

    def mark_used(self, service_id: str, ports: Sequence[PortConfig]) -> None:
        """Record the ports of a service.

        Ports that already belong to another service are skipped.
        """
        for key in _keys(ports):
            self._claim(service_id, key)

    def release(self, service_id: str, keep: Sequence[PortConfig] = ()) -> bool:
        """Free all ports of the service except `keep`. Return whether any were freed."""
        kept = set(_keys(keep))
        gone = [key for key in self._keys.get(service_id, {}) if key not in kept]
        for key in gone:
            self._release(service_id, key)
        return bool(gone)

    def resume_after_highest(self) -> None:
        for rotation in self._dynamic.values():
            rotation.resume_after_highest()

    def allocate(
        self,
        service_id: str,
        wanted: Sequence[PortConfig],
        endpoint: Endpoint,
        avoided: Collection[Key] = (),
    ) -> tuple[PortConfig, ...]:
        """Reserve the ports `wanted`, and return them in the same order. Dynamic ports get numbers.

        If possible, dynamic ports keep their numbers in `endpoint`. Ports that the service no
        longer wants stay reserved until `release`. Raises PortTaken if a port is not available. In
        this case, no new ports are reserved. No new dynamic port is one of `avoided`.
        """
        self._check(service_id, wanted)
        before = set(self._keys.get(service_id, {}))
        # Fixed ports are claimed first, so that no new dynamic port gets one of their numbers.
        self.mark_used(service_id, wanted)
        earlier = _dynamic_ports(endpoint, without=_keys(wanted))
        lent = [key for key in avoided if key not in self._owners]
        for protocol, number in lent:
            self._rotation(protocol).mark_used(number)
        try:
            return tuple(self._filled(service_id, port, earlier) for port in wanted)
        except PortTaken:
            for key in set(self._keys.get(service_id, {})) - before:
                self._release(service_id, key)
            raise
        finally:
            for protocol, number in lent:
                self._rotation(protocol).release(number)

    def _filled(
        self, service_id: str, port: PortConfig, earlier: dict[SpecPortKey, list[int]]
    ) -> PortConfig:
        if port.publish_mode != INGRESS or port.published_port:
            return port
        kept = earlier.get(_spec_port_key(port))
        number = kept.pop(0) if kept else self._take(port.protocol)
        self._claim(service_id, (port.protocol, number))
        return replace(port, published_port=number)

    def _check(self, service_id: str, wanted: Sequence[PortConfig]) -> None:
        for protocol, published in _keys(wanted):
            owner = self._owners.get((protocol, published), service_id)
            if owner != service_id:
                raise PortTaken(f"published port {published}/{protocol} is in use", owner)

    def _take(self, protocol: str) -> int:
        number = self._rotation(protocol).allocate()
        if number is None:
            raise PortTaken(
                f"all {protocol} ports from {DYNAMIC_FIRST} to {DYNAMIC_LAST} are in use;"
                " choose a published port outside of this range"
            )
        self._rotation(protocol).release(number)  # `_claim` takes the number again for this service
        return number

    def _claim(self, service_id: str, key: Key) -> None:
        if key not in self._owners:
            self._owners[key] = service_id
            self._keys.setdefault(service_id, {})[key] = None
            self._rotation(key[0]).mark_used(key[1])

    def _release(self, service_id: str, key: Key) -> None:
        del self._owners[key]
        self._rotation(key[0]).release(key[1])
        del self._keys[service_id][key]
        if not self._keys[service_id]:
            del self._keys[service_id]

    def _rotation(self, protocol: str) -> IdPool:
        return self._dynamic.setdefault(protocol, IdPool(DYNAMIC_FIRST, DYNAMIC_LAST))


def without_contested_ports(
    endpoint: Endpoint, asked: Sequence[PortConfig], wanted: Sequence[PortConfig]
) -> Endpoint:
    """Return `endpoint` without the ports that another service has `asked` for.

    `wanted` are the ports that the service of `endpoint` still needs. They are kept.
    """
    keys = set(_keys(asked))
    kept = [
        (spec_port, port)
        for spec_port, port in zip(endpoint.spec.ports, endpoint.ports, strict=False)
        if spec_port in wanted or keys.isdisjoint(_keys((port,)))
    ]
    spec = replace(endpoint.spec, ports=tuple(spec_port for spec_port, _ in kept))
    return replace(endpoint, spec=spec, ports=tuple(port for _, port in kept))


def _keys(ports: Sequence[PortConfig]) -> list[Key]:
    return [
        (port.protocol, port.published_port)
        for port in ports
        if port.publish_mode == INGRESS and port.published_port
    ]


def _spec_port_key(port: PortConfig) -> SpecPortKey:
    return port.name, port.protocol, port.target_port


def _dynamic_ports(endpoint: Endpoint, without: Sequence[Key]) -> dict[SpecPortKey, list[int]]:
    """Return the numbers of the dynamic ports in `endpoint`, by name, protocol and target port.

    The ports in `without` are left out.
    """
    chosen: dict[SpecPortKey, list[int]] = {}
    for spec_port, port in zip(endpoint.spec.ports, endpoint.ports, strict=False):
        if (
            spec_port.publish_mode == INGRESS
            and spec_port.published_port == 0
            and port.published_port
            and (port.protocol, port.published_port) not in without
        ):
            chosen.setdefault(_spec_port_key(spec_port), []).append(port.published_port)
    return chosen
