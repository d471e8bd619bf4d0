"""Serves the HTTP API to the certificates of `shoal access`, and ends their requests with them.

A manager opens the port only while the cluster has an access. The certificate that it shows there
exists only in its memory, and is made again when its names change or the clock is set.
"""

import asyncio
import contextlib
import hashlib
import logging
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any

from common.asyncio_tasks import read_in_thread
from common.clock import Clock
from common.config import DaemonConfig
from common.crypto.tls import Credentials, load_credentials
from common.errors import Forbidden, NoLeader, ShoalError, Unavailable
from common.model.access_control import ROOT_ID, ROOT_NAME, Access, AccessRoot, Caller
from common.model.caller_context import acting_as
from common.to_process import run_in_process
from common.wire.transport_compat import abort
from node.host.address import (
    bind_tcp,
    drop_sibling_addresses,
    join_host_port,
    machine_interfaces,
    resolve_listen_addr,
)
from node.host.host_change_watcher import HostChangeWatcher
from node.listeners.api_sockets import TCP, parse_tcp_url
from node.listeners.client_limits import (
    ADMIN,
    RESTRICTED,
    ClientQuota,
    MeteredClient,
    revoked_client_quota,
)

if TYPE_CHECKING:
    from manager.manager import Manager

log = logging.getLogger(__name__)

PORT = 2376  # Docker's port with TLS
CHECK_S = 1.0  # how often to look for expired certificates in open requests
RETRY_S = 5.0  # after the port could not be opened
# Without a leader for longer, a manager may have missed a revocation. An election is shorter.
LEADERLESS_S = 5.0
_OPEN_S = 20.0  # how long a new access waits for the port
_CLOCK_STEP_S = 600.0  # a certificate stays valid if the clock is set back by less
_ONLY_MANAGERS = "only managers accept certificates of `shoal access`; ask one"

Serve = Callable[[socket.socket, ssl.SSLContext], Awaitable[asyncio.Server]]


class RemoteAccessListener:
    """`trouble` says why the port is not open although it is needed."""

    def __init__(
        self, config: DaemonConfig, clock: Clock, serve: Serve, machine: HostChangeWatcher
    ) -> None:
        self._config = config
        self._clock = clock
        self._serve = serve
        self._machine = machine
        self._manager: Manager | None = None
        self._server: asyncio.Server | None = None
        self._context = _new_context()
        self._served: object = None  # all on which the open port and its certificate depend
        self._requests: dict[asyncio.Transport, str] = {}  # with their fingerprints
        self._opening = asyncio.Lock()
        self._retry_at = 0.0
        self._listen: Callable[[], str] = str
        # That of the setting tlsverify, if any. It accepts accesses, too.
        self.own_context: ssl.SSLContext | None = None
        self.port = PORT
        self.address = ""  # HOST:PORT at which `_server` listens
        self.trouble = ""

    async def run(self, manager: "Manager", listen: Callable[[], str]) -> None:
        """Follow the store until cancelled. `listen` returns the cluster listener's address."""
        self._manager, self._listen = manager, listen
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._on_changes(manager, self._follow), name="access port")
                await self._on_changes(manager, self._end_revoked)
        finally:
            self._manager = None
            self._close()
            for transport in list(self._requests):
                abort(transport)

    async def _on_changes(self, manager: "Manager", act: Callable[[], Awaitable[None]]) -> None:
        with manager.store.watch(kinds=frozenset({Access, AccessRoot})) as watcher:
            while True:
                await act()
                await watcher.wait(CHECK_S if manager.store.view().count(Access) else None)

    async def wait_open(self) -> None:
        """Wait until a new access works at this manager, or `trouble` says why not."""
        self._retry_at = 0.0
        with contextlib.suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(_OPEN_S):
                if self._manager is not None:
                    await self._manager.catch_up()
                await self._follow()

    @contextlib.asynccontextmanager
    async def authenticate(
        self, fingerprint: str, transport: asyncio.Transport | None
    ) -> AsyncIterator[Caller]:
        """Yield the holder of a certificate. Break `transport` if it stops counting meanwhile.

        Raises Forbidden, or Unavailable if this node cannot know whether it counts.
        """
        manager = self._manager
        if manager is None or transport is None:
            raise Unavailable(_ONLY_MANAGERS)
        if not manager.is_leader:
            await manager.wait_leader(manager.leader_timeout_s(LEADERLESS_S))
            try:
                async with asyncio.timeout(LEADERLESS_S):
                    await manager.catch_up()
            except TimeoutError:
                raise NoLeader from None
        caller = self._holder(manager, fingerprint)
        self._requests[transport] = fingerprint
        try:
            yield caller
        finally:
            self._requests.pop(transport, None)

    def identify_client(self, transport: asyncio.BaseTransport) -> MeteredClient:
        """Return the client whose TLS handshake has just ended."""
        fingerprint = client_fingerprint(transport.get_extra_info("ssl_object"))
        return MeteredClient(
            fingerprint, lambda: self._allowance(fingerprint) if fingerprint else ADMIN
        )

    def _allowance(self, fingerprint: str) -> ClientQuota:
        if self._manager is None:
            return revoked_client_quota(_ONLY_MANAGERS)
        try:
            with acting_as(None):
                return ADMIN if self._holder(self._manager, fingerprint).is_admin else RESTRICTED
        except Forbidden as error:
            return revoked_client_quota(str(error))

    def _holder(self, manager: "Manager", fingerprint: str) -> Caller:
        for access in manager.store.view().find(Access, fingerprint=fingerprint):
            if access.expires_at <= self._clock.now():
                raise Forbidden(f"the certificate of {access.name} has expired; ask for a new one")
            return Caller(
                name=access.name,
                via="access",
                role=access.role,
                stacks=access.stacks,
                env_from=access.env_from,
            )
        raise Forbidden(
            "this certificate was revoked; ask for a new one: shoal access add --role ROLE NAME"
        )

    async def _end_revoked(self) -> None:
        manager = self._manager
        assert manager is not None
        for transport, fingerprint in list(self._requests.items()):
            with contextlib.suppress(Forbidden):
                self._holder(manager, fingerprint)
                if manager.leader_timeout_s(LEADERLESS_S):
                    continue
            abort(transport)

    async def _follow(self) -> None:
        async with self._opening:
            if self._manager is None:
                return
            view, now = self._manager.store.view(), asyncio.get_running_loop().time()
            root = view.get(AccessRoot, ROOT_ID)
            if root is None or not view.count(Access):
                self._close()
                return
            hosts = frozenset(host for access in view.all(Access) for host in access.hosts)
            own = {one.addresses for one in self._machine.facts.interfaces if one.is_external}
            clock = self._machine.facts.clock_offset_s // _CLOCK_STEP_S
            wanted = (root.certificate, hosts, own, clock, self._listen(), self._manager.address)
            if self._served == wanted or now < self._retry_at:
                return
            try:
                await self._open(root, hosts, self._manager.address)
            except (ShoalError, OSError) as error:
                text = f"certificates of `shoal access` do not work at this manager: {error}"
                if text != self.trouble:
                    log.warning("%s", text)
                self.trouble, self._served, self._retry_at = text, None, now + RETRY_S
            else:
                self.trouble, self._served = "", wanted

    async def _open(self, root: AccessRoot, hosts: frozenset[str], address: str) -> None:
        # Imported here, because only managers need them.
        from manager.access import certificates
        from manager.api.client_certificates import is_valid_host

        config, interfaces = self._config, await read_in_thread(machine_interfaces)
        given = config.access_addr or self._listen().rpartition(":")[0]
        choices = drop_sibling_addresses(self.address.rpartition(":")[0], interfaces)
        host, self.port = resolve_listen_addr(given, PORT, choices)
        if self.address not in ("", join_host_port(host, self.port)):
            self._close()
        if self.own_context is not None:
            self.own_context.load_verify_locations(cadata=root.certificate.decode())
            tcp = (
                parse_tcp_url(one, secure=True) for one in config.api_hosts if one.startswith(TCP)
            )
            if any(at == host or "0.0.0.0" in (at, host) for at, port in tcp if port == self.port):
                return
        remedy = "stop what uses it, or set access_addr in shoald.toml"
        with contextlib.ExitStack() as stack:
            if self._server is None:
                opened = stack.enter_context(
                    await read_in_thread(bind_tcp, host, self.port, remedy)
                )
            names = {*hosts, *config.api_names, config.hostname or socket.gethostname()}
            names |= {"localhost", "127.0.0.1", address.rpartition(":")[0]}
            names |= {one for interface in interfaces for one in interface.addresses}
            now, valid = self._clock.now(), sorted(filter(is_valid_host, map(str.lower, names)))
            end = now + certificates.ROOT_LIFE
            own = await run_in_process(
                certificates.issue_server_cert, root.certificate, root.key, valid, now, end
            )
            load_credentials(
                self._context,
                Credentials(root=root.certificate, certificate=own.certificate, key=own.key),
            )
            self._context.load_verify_locations(cadata=root.certificate.decode())
            if self._server is None:
                self._server = await self._serve(opened, self._context)
                self.address = join_host_port(host, self.port)
            stack.pop_all()

    def _close(self) -> None:
        if self._server is not None:
            self._server.close()
        self.address = ""
        self._server, self._served, self._context, self.trouble = None, None, _new_context(), ""


def client_fingerprint(tls: ssl.SSLObject) -> str:
    """Return the fingerprint of the client's certificate, or "" if it is none of an access."""
    issuer: Any = (tls.getpeercert() or {})["issuer"]
    if not any(("commonName", ROOT_NAME) in part for part in issuer):
        return ""
    return hashlib.sha256(tls.getpeercert(binary_form=True) or b"").hexdigest()


def _new_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    return context
