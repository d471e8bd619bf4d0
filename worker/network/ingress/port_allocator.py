"""Reserves ports of this node: for single containers (`docker run -p`), and for services.

A port that another program uses stays with that program, because redirecting the port would
silently take the program's clients away. Redirected ports have no listening socket, so another
program could open the same port and get no requests. To prevent that, Shoal binds a socket to each
reserved port, and never listens on it. With `force`, a port is reserved even if another program
uses it.
"""

import errno
import random
import socket
from collections import defaultdict
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from msgspec.structs import replace

from common.errors import Invalid, PortTaken, ShoalError, Unavailable
from common.host import port_owners
from worker.network.model import HostPort
from worker.network.netlink.codec import encode_address
from worker.network.netlink.connection import PASSING

# free ports are chosen from this range, which Linux uses for ephemeral ports, too
_CHOSEN = (32768, 60999)
_ATTEMPTS = 200
_KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}


class PortClaim(NamedTuple):
    protocol: str
    port: int
    address: str  # host address; "": all IPv4 addresses; "::": all IPv6 addresses

    def conflicts_with(self, other: "PortClaim") -> bool:
        """Whether this claim and `other` reserve the same port at a common address."""
        pair = self.address, other.address
        return (
            self[:2] == other[:2]
            and (":" in pair[0]) == (":" in pair[1])
            and (pair[0] == pair[1] or "" in pair or "::" in pair)
        )


class PortAllocator:
    """The reserved ports in the machine's network namespace.

    Use it only on the thread of `NetnsThread`, because it creates sockets in that namespace.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._claims: dict[PortClaim, tuple[str, socket.socket | None]] = {}
        # (protocol, port) -> its claims. A search of all claims is slow with thousands of services.
        self._by_port: dict[tuple[str, int], list[PortClaim]] = defaultdict(list)

    def claim(
        self, owner: str, wanted: HostPort, force: bool = False, *, both: bool = False
    ) -> HostPort:
        """Reserve the port `wanted` for `owner`, and return it with the chosen number.

        The result has the usual form of the host address, such as "::" for "::0".

        `force`: succeed even if another program has the port. Use it for ports that an earlier
        daemon reserved. `both`: also reserve the number for all IPv6 addresses. Raises PortTaken,
        Invalid, Unavailable.
        """
        wanted = _checked(wanted)
        numbers = range(wanted.published, max(wanted.published, wanted.last) + 1)
        for number in numbers if wanted.published else ():
            chosen = replace(wanted, published=number, last=0)
            try:
                self._take_both(owner, chosen, force, both)
            except PortTaken:
                if number == numbers[-1]:
                    raise
            else:
                return chosen
        for _ in range(_ATTEMPTS):
            chosen = replace(wanted, published=self._rng.randint(*_CHOSEN))
            with suppress(PortTaken):
                self._take_both(owner, chosen, force, both)
                return chosen
        raise Unavailable(f"found no free {wanted.protocol} port on this node; choose one yourself")

    def _take_both(self, owner: str, wanted: HostPort, force: bool, both: bool) -> None:
        claim = PortClaim(wanted.protocol, wanted.published, wanted.host_ip)
        self._take(owner, claim, force)
        if both:
            try:
                self._take(owner, claim._replace(address="::"), force)
            except BaseException:
                self._drop(claim)
                raise

    def claim_service_port(self, protocol: str, port: int, host: str = "") -> str:
        """Reserve the published port of a service. Return "", or an error text if that fails.

        `host` is "" for all IPv4 addresses, and "::" for all IPv6 addresses.
        """
        owner, claim = _service(protocol, port), PortClaim(protocol, port, host)
        if self._claims.get(claim, ("", None))[0] == owner:
            return ""
        try:
            self._take(owner, claim, force=False)
        except ShoalError as error:
            return str(error)
        return ""

    def is_published(self, port: HostPort) -> bool:
        """Whether a service has this port."""
        claims = self._by_port.get((port.protocol, port.published), ())
        return any(self._claims[one][0].startswith("service:") for one in claims)

    def release_service_port(self, protocol: str, port: int, host: str = "") -> None:
        claim = PortClaim(protocol, port, host)
        if self._claims.get(claim, ("", None))[0] == _service(protocol, port):
            self._drop(claim)

    def release_service_ports(self, host: str = "") -> None:
        """Release all published ports of services, for IPv4 ("") or IPv6 ("::")."""
        for claim, (owner, _) in list(self._claims.items()):
            if owner.startswith("service:") and claim.address == host:
                self._drop(claim)

    def release(self, owner: str) -> None:
        """Release all ports of `owner`."""
        for claim in [claim for claim, (who, _) in self._claims.items() if who == owner]:
            self._drop(claim)

    def close(self) -> None:
        for claim in list(self._claims):
            self._drop(claim)

    def _drop(self, claim: PortClaim) -> None:
        _, sock = self._claims.pop(claim)
        self._by_port[claim.protocol, claim.port].remove(claim)
        if sock is not None:
            sock.close()

    def _take(self, owner: str, claim: PortClaim, force: bool) -> None:
        others = self._by_port[claim.protocol, claim.port]
        for other in others:
            if other.conflicts_with(claim):
                raise _allocated(claim, self._claims[other][0])
        self._claims[claim] = (owner, _hold(claim, force))
        others.append(claim)


def _service(protocol: str, port: int) -> str:
    return f"service:{protocol}:{port}"


def _allocated(claim: PortClaim, holder: str) -> PortTaken:
    whose = "a published service" if holder.startswith("service:") else f"container {holder[:12]}"
    return PortTaken(
        f"Bind for {_format_claim(claim)}/{claim.protocol} failed: port is already allocated to "
        f"{whose}"
    )


def _format_claim(claim: PortClaim) -> str:
    host = f"[{claim.address}]" if ":" in claim.address else claim.address or "0.0.0.0"
    return f"{host}:{claim.port}"


def _hold(claim: PortClaim, force: bool) -> socket.socket | None:
    """Bind a socket to the port, so that no other program can take it.

    If that fails, return None with `force`; otherwise raises PortTaken, Invalid, Unavailable.
    """
    try:
        try:
            return _bound(claim, reuse=False)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or claim.protocol != "tcp":
                raise
            # Perhaps the port is only used by connections of a process that has ended. This second
            # attempt still fails if a program listens on the port.
            return _bound(claim, reuse=True)
    except OSError as error:
        if force:
            return None
        if error.errno == errno.EADDRNOTAVAIL:
            raise Invalid(f"host address {claim.address} does not belong to this node") from error
        reason = (
            f"failed to bind host port {_format_claim(claim)}/{claim.protocol}: "
            f"{(error.strerror or str(error)).lower()}"
        )
        if error.errno == errno.EADDRINUSE:
            program = port_owners.describe_owner(claim.protocol, claim.port) or " by a process"
            raise PortTaken(f"{reason}{program} on this node") from error
        raise (Unavailable if error.errno in PASSING else Invalid)(reason) from error


def _bound(claim: PortClaim, *, reuse: bool) -> socket.socket:
    family = socket.AF_INET6 if ":" in claim.address else socket.AF_INET
    sock = socket.socket(family, _KINDS[claim.protocol] | socket.SOCK_CLOEXEC)
    try:
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
        sock.bind((claim.address or "0.0.0.0", claim.port))
        # With this option, another program could still listen on the port.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, False)
    except OSError:
        sock.close()
        raise
    return sock


def _checked(wanted: HostPort) -> HostPort:
    """Return `wanted` with its host address in the usual form. Raises Invalid."""
    if wanted.protocol not in _KINDS:
        raise Invalid(f"protocol {wanted.protocol!r} cannot be published: use tcp or udp")
    if not 0 <= wanted.published <= 65535:
        raise Invalid(f"published port {wanted.published} is not between 1 and 65535")
    if not 1 <= wanted.target <= 65535:
        raise Invalid(f"target port {wanted.target} is not between 1 and 65535")
    if not wanted.host_ip:
        return wanted
    try:
        return replace(wanted, host_ip=str(ip_address(encode_address(wanted.host_ip))))
    except OSError as error:
        raise Invalid(f"host address {wanted.host_ip!r} is not an IP address") from error
