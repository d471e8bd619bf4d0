"""Keeps this node's copy of the route table, in memory only."""

import hashlib
import logging

from msgspec.structs import replace

from common.crypto import server_certificate
from common.errors import Invalid
from common.model.routes import WILDCARD, wildcard_for_host
from common.protocol.route_table import RouteChange, RouteEntry
from worker.proxy.haproxy_state import STAND_IN, CertificatePem, DesiredRoutes

log = logging.getLogger(__name__)

_AWAITED = b"awaited"  # instead of a certificate that the authority has yet to issue


class RouteTable:
    def __init__(self) -> None:
        self._routes: dict[str, tuple[RouteEntry, ...]] = {}
        self._given: dict[str, bytes] = {}  # certificates by host, as the leader sent them
        self._certificates: dict[str, bytes] = {}
        self._last = RouteChange()

    def apply(self, change: RouteChange) -> None:
        # New dicts, because `ValidCertificateCache.update` may be reading the old ones in a thread.
        sent = {id: tuple(map(_for_this_node, entries)) for id, entries in change.routes.items()}
        routes = sent if change.complete else self._routes | sent
        self._routes = {id: entries for id, entries in routes.items() if entries}
        if change.complete or change.certificates:
            given = change.certificates if change.complete else self._given | change.certificates
            self._given = {host: data for host, data in given.items() if data}
        self._last = change
        if (certificates := self._given | self._awaited()) != self._certificates:
            self._certificates = certificates

    def _awaited(self) -> dict[str, bytes]:
        """Return the hosts that need a stand-in for their first certificate.

        A CDN may redirect the authority's challenge to HTTPS, and TLS needs some certificate.
        """
        entries = self._routes.values() if self._last.thumbprint else ()
        return {
            host: _AWAITED
            for host in (route.host for found in entries for route in found)
            if not host.startswith(WILDCARD)
            and host not in self._given
            and wildcard_for_host(host) not in self._given
        }

    @property
    def certificates(self) -> dict[str, bytes]:
        """Return the unchecked certificates. It is the same object until one of them changes."""
        return self._certificates

    def service_routes(self, service_id: str) -> tuple[RouteEntry, ...]:
        return self._routes.get(service_id, ())

    def has_certificate(self, host: str) -> bool:
        return host in self._given

    def desired_routes(self, certificates: dict[str, CertificatePem]) -> DesiredRoutes:
        return DesiredRoutes(
            routes=tuple(route for entries in self._routes.values() for route in entries),
            certificates=certificates,
            thumbprint=self._last.thumbprint,
            trusted=self._last.trusted,
        )


def _for_this_node(route: RouteEntry) -> RouteEntry:
    if route.maintenance is not None:
        route = replace(route, servers=route.maintenance.servers)
    if route.releases:
        # A proxy asks the first server of a release. Each process has other hashes, so the nodes
        # spread their requests.
        releases = tuple(tuple(sorted(servers, key=hash)) for servers in route.releases)
        route = replace(route, releases=releases)
    return route


class ValidCertificateCache:
    """The certificates that work. Each one is checked once, which takes some milliseconds."""

    def __init__(self) -> None:
        self.given: dict[str, bytes] = {}
        self.pems: dict[str, CertificatePem] = {}

    def update(self, given: dict[str, bytes]) -> None:
        """Check the changed certificates. If one is unusable, its host keeps the earlier one."""
        pems = {host: pem for host, pem in self.pems.items() if host in given}
        read: dict[bytes, CertificatePem] = {}  # a wildcard certificate comes once for each host
        for host, data in given.items():
            if self.given.get(host) == data:
                continue
            try:
                if data not in read and data == _AWAITED:
                    read[data] = CertificatePem(STAND_IN, server_certificate.new_self_signed())
                elif data not in read:
                    pem = server_certificate.read(data).pem
                    read[data] = CertificatePem(hashlib.sha256(pem).hexdigest()[:32], pem)
                pems[host] = read[data]
            except Invalid as error:
                log.warning("cannot use the new certificate of %s: %s", host, error)
        self.given, self.pems = given, pems
