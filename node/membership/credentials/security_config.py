"""Keeps this node's certificate valid, and uses it for connections to other nodes.

While the cluster's root certificate is being replaced, the node trusts several roots.
"""

import asyncio
import contextlib
import datetime as dt
import logging
import random
import ssl
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TypeVar

import msgspec

from common import trial_cluster
from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.crypto import der, tls
from common.crypto.csr import new_csr
from common.crypto.tls import CertificateInfo, Credentials, Identity
from common.errors import Forbidden, Invalid, NodeRemoved, ShoalError, Unavailable
from common.protocol.ca import IssuedCertificate, RenewCertRequest
from common.protocol.dispatcher import RevokedNodes, TrustUpdate
from common.to_process import run_in_process
from common.waiting import at_most, wait_for_event
from common.wire import rpc
from node.host.node_description import tls_info
from node.membership.credentials.identity import IdentityFiles
from node.membership.credentials.revoked_certificates import reject_revoked_servers

log = logging.getLogger(__name__)

T = TypeVar("T")

RENEWAL_RETRY_S = 60.0  # wait this long after a failed renewal
# Wait this long after a failed renewal if the certificate has expired. This is short, because an
# expired certificate can only be renewed, and is useless otherwise.
EXPIRED_RETRY_S = 5.0
ROOT_NOTICE = dt.timedelta(days=90)  # a user's own root may last only a year, and nothing renews it
ROTATION_RETRY_S = 5.0  # wait this long after a failed change of the trusted roots
CLOCK_LOOK_S = 60.0  # check this often whether to renew: wall clocks jump, and see `renew_soon`
OVERDUE = 0.85  # part of a certificate's lifetime after which its renewal must have failed


def renewal_time(certificate: CertificateInfo, rng: random.Random) -> dt.datetime:
    """Return when to renew `certificate`: at a random time between 50 and 80 % of its lifetime."""
    life = certificate.not_after - certificate.not_before
    return certificate.not_before + life * rng.uniform(0.5, 0.8)


def _inspect(credentials: Credentials) -> CertificateInfo:
    """Check this node's certificate and return its contents.

    An expired certificate of a worker is accepted, because managers still renew it. Raises
    CertificateExpired if a manager's certificate has expired.
    """
    try:
        return tls.verify_credentials(credentials)
    except tls.CertificateExpired:
        found = tls.verify_credentials(credentials, timeless=True)
        if found.identity.role == tls.MANAGER:
            raise
        log.warning("this node's certificate has expired; requesting a new one")
        return found


class SecurityConfig:
    """This node's certificate and key, its trusted roots, and the TLS settings made from them."""

    def __init__(
        self,
        *,
        credentials: Credentials,
        files: IdentityFiles,
        managers: Callable[[], Sequence[str]],
        clock: Clock,
        rng: random.Random,
        revoked: Callable[[], RevokedNodes] = RevokedNodes,
    ) -> None:
        """Load the node's certificate and key.

        `managers` returns the addresses of managers (HOST:PORT) that can renew the certificate.
        `revoked` returns the nodes to which `client` does not connect.

        Raises Invalid if the credentials cannot be used, and CertificateExpired if this node is a
        manager and its certificate has expired.
        """
        self._files = files
        self._managers = managers
        self._clock = clock
        self._rng = rng
        self._revoked = revoked
        certificate = _inspect(credentials)
        # An SSL context keeps every root that it ever trusted, so each change of the roots needs a
        # new context. The listener always uses the same context, which passes each connection to
        # the current context.
        self.server_context: ssl.SSLContext = tls.server_context(credentials)
        self.server_context.sni_callback = self._use_current_context
        self._use(credentials, certificate)
        self.client = rpc.Client(self._client_context)
        self.renewed = asyncio.Event()  # set and replaced after each renewal
        # Set while this node runs a manager. The manager can renew the node's certificate after it
        # has expired, for example while the machine was suspended.
        self.own_authority: (
            Callable[[Identity, RenewCertRequest], Awaitable[IssuedCertificate]] | None
        ) = None
        # Set if a manager refuses a regular renewal, because this node was removed from the cluster
        self.removed: NodeRemoved | None = None
        self._received: TrustUpdate | None = None
        self._outdated: CertificateInfo | None = None  # see `renew_soon`
        self._news = asyncio.Event()
        self._changing = asyncio.Lock()
        self._clock_set = asyncio.Event()

    def _use_current_context(self, connection: ssl.SSLObject, _: object, __: object) -> None:
        connection.context = self._accepting

    def _use(self, credentials: Credentials, certificate: CertificateInfo) -> None:
        self.certificate, self._credentials = certificate, credentials
        self._issuer = tls.find_issuer(credentials)
        self._accepting = tls.server_context(credentials)
        self._client_context = tls.client_context(credentials.root, credentials)
        reject_revoked_servers(self._client_context, self._revoked)
        self.tls_info = tls_info(self.root, self._issuer)

    @property
    def role(self) -> str:
        """The node's role according to its certificate: manager or worker."""
        return self.certificate.identity.role

    @property
    def root(self) -> bytes:
        return self._credentials.root

    @property
    def issuer(self) -> bytes:
        """The root certificate that signed this node's certificate, PEM."""
        return self._issuer

    @property
    def client_context(self) -> ssl.SSLContext:
        return self._client_context

    @property
    def credentials(self) -> Credentials:
        return self._credentials

    @property
    def warnings(self) -> tuple[str, ...]:
        start, end = self.certificate.not_before, self.certificate.not_after
        now, root_end, found = self._clock.now(), der.validity_period(self._issuer)[1], []
        if now >= start + (end - start) * OVERDUE:
            found.append(
                "this node's certificate was not renewed, and is valid only until "
                f"{end:%Y-%m-%d %H:%M} UTC; its log says why: "
                f"{trial_cluster.own_log_command()} | grep renew"
            )
        if root_end - now < ROOT_NOTICE:
            found.append(
                f"the cluster's root certificate is valid only until {root_end:%Y-%m-%d %H:%M} "
                "UTC, and then nodes cannot connect; replace it before: shoal swarm ca --rotate"
            )
        return tuple(found)

    async def call_any_manager(self, kind: type[T], path: str, body: object) -> T:
        """Send a request to one manager after another, and return the first answer.

        After Unavailable and Forbidden, the next manager is asked, because another machine may have
        the address now. If no manager is left, one of these errors is raised. Other errors are
        raised at once.
        """
        trouble: ShoalError = Unavailable("no manager of the cluster is known")
        for address in self._managers():
            try:
                return await self.client.post(kind, address, path, body)
            except NodeRemoved:
                raise
            except (Unavailable, Forbidden) as error:
                if not isinstance(trouble, Forbidden):
                    trouble = error
        raise trouble

    def lock_certificate(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Prevent changes of the certificate within this context.

        A node uses this while it joins the Raft group. Otherwise, a renewal could give the node a
        worker's certificate meanwhile, and the node would leave the group again.
        """
        return self._changing

    async def renew_certificate(self) -> None:
        """Get a new key and certificate, with the role that the cluster gives this node.

        Raises ShoalError.
        """
        async with self._changing:
            await self._renew()

    async def _renew(self) -> None:
        try:
            key, request = await run_in_process(new_csr)
            issued = await self._request_renewal(RenewCertRequest(request=request.decode()))
        except OSError as error:  # for example if there is no memory for another process
            raise Unavailable(f"cannot start a process for a new key: {error}") from error
        root = issued.roots.encode() or self.root
        credentials = Credentials(root=root, certificate=issued.certificate.encode(), key=key)
        certificate = tls.verify_credentials(credentials)
        before = self.certificate.identity
        if certificate.identity.node_id != before.node_id:
            raise Invalid("a manager answered with another node's certificate")
        await self._adopt(credentials, certificate)
        renewed, self.renewed = self.renewed, asyncio.Event()
        renewed.set()
        log.info("certificate renewed", extra={"role": self.role, "role_before": before.role})
        # Until a manager knows that the new certificate is in use, the old one can be renewed even
        # after it has expired. If this request fails, the node's next session has the same effect.
        with contextlib.suppress(ShoalError):
            await self.call_any_manager(object, "/ca/confirm", {})

    async def _request_renewal(self, asked: RenewCertRequest) -> IssuedCertificate:
        try:
            return await self.call_any_manager(IssuedCertificate, "/ca/renew", asked)
        except ShoalError:
            if self._is_valid() or self.own_authority is None:
                raise
            return await self.own_authority(self.certificate.identity, asked)

    async def _adopt(self, credentials: Credentials, certificate: CertificateInfo) -> None:
        await self._save(credentials, certificate)
        self._use(credentials, certificate)
        self.client.set_ssl_context(self._client_context)

    # --- replacement of the cluster's root certificate

    def on_trust_update(self, update: TrustUpdate | None) -> None:
        """Take the trusted roots that a manager has sent; `apply_trust_updates` applies them."""
        if update is not None and update != self._received:
            self._received = update
            self._news.set()

    async def apply_trust_updates(self) -> None:
        """Apply the trusted roots that `on_trust_update` receives, until cancelled."""
        while True:
            await self._news.wait()
            self._news.clear()
            update = self._received
            assert update is not None
            try:
                if update.roots.encode() != self.root:
                    await self._trust(update.roots.encode())
                if self._issuer != tls.split_ca_bundle(update.roots.encode())[0]:
                    await self._renew_within(update.renew_within_s)
            except ShoalError as error:
                log.warning("cannot apply the new trusted roots yet", extra={"reason": str(error)})
                self._news.set()
                await asyncio.sleep(ROTATION_RETRY_S)

    async def _trust(self, root: bytes) -> None:
        async with self._changing:
            credentials = msgspec.structs.replace(self._credentials, root=root)
            try:
                certificate = tls.verify_credentials(credentials)
            except Invalid:  # none of the new roots signed this node's certificate
                await self._renew()
                return
            await self._adopt(credentials, certificate)
        log.info("trusted roots changed", extra={"roots": len(tls.split_ca_bundle(root))})

    async def _renew_within(self, seconds: float) -> None:
        """Renew the certificate after a random time, so that not all nodes do so at once.

        The time is at most `seconds`. If a manager sends new roots meanwhile, there is no renewal.
        """
        async with at_most(self._rng.uniform(0, seconds)):
            await self._news.wait()
            return
        await self.renew_certificate()

    async def encrypt_key(self) -> None:
        """Encrypt the key of a manager's certificate on disk if it is stored as plain text."""
        if self.role == tls.MANAGER and not await read_in_thread(
            lambda: self._files.is_key_encrypted
        ):
            await self._save(self._credentials, self.certificate)

    async def _save(self, credentials: Credentials, certificate: CertificateInfo) -> None:
        """Save the certificate and key. Raises Unavailable, for example if the disk is full."""
        sealed = certificate.identity.role == tls.MANAGER
        try:
            await run_in_thread_shielded(
                partial(self._files.save_credentials, credentials, sealed=sealed)
            )
        except OSError as error:
            raise Unavailable(f"cannot save the certificate: {error}") from error

    def renew_soon(self) -> None:
        """Let `run_renewal_loop` replace the present certificate, and try until that has worked.

        Nodes that have heard of a manager's demotion accept only a newer certificate from it.
        """
        self._outdated = self.certificate

    async def run_renewal_loop(self) -> None:
        """Renew the certificate whenever it is due, until cancelled."""
        while True:
            current = self.certificate
            moment = renewal_time(current, self._rng)
            while self.certificate is current:
                left_s = (moment - self._clock.now()).total_seconds()
                if left_s > 0 and self._outdated is not current and self._is_valid():
                    await self._sleep(min(left_s, CLOCK_LOOK_S))
                else:
                    await self._renew_or_wait()

    def _is_valid(self) -> bool:
        """False also if the certificate was signed while a manager's clock was ahead."""
        return self.certificate.not_before <= self._clock.now() < self.certificate.not_after

    def on_clock_change(self) -> None:
        """Let `run_renewal_loop` check at once whether the certificate is still good."""
        self._clock_set.set()

    async def _sleep(self, seconds: float) -> None:
        await wait_for_event(self._clock_set, seconds)
        self._clock_set.clear()

    async def _renew_or_wait(self) -> None:
        try:
            await self.renew_certificate()
        except ShoalError as error:
            if isinstance(error, NodeRemoved):
                self.removed = error
            ends = self.certificate.not_after.isoformat()
            log.warning(
                "cannot renew the certificate", extra={"reason": str(error), "expires": ends}
            )
            await self._sleep(RENEWAL_RETRY_S if self._is_valid() else EXPIRED_RETRY_S)
        else:
            # If this machine's clock is far ahead, each new certificate seems to be due at once.
            new = self.certificate
            if self._clock.now() - new.not_before > (new.not_after - new.not_before) / 2:
                await self._sleep(RENEWAL_RETRY_S)

    def new_rpc_client(self) -> rpc.Client:
        """Return a client that uses this node's certificate. The caller has to close it."""
        return rpc.Client(self._client_context)

    async def close(self) -> None:
        await self.client.close()
