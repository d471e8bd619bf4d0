"""Creates TLS settings for connections between daemons, and reads the other node's identity.

Daemons trust only the cluster's own root certificates. A node's certificate contains the node's id
(CN), role (OU) and cluster (O). The id and the role are also in the certificate as host names. So a
client that expects the host name `manager` sends its request only if a manager answers.

`internet_client_context` is for servers outside the cluster. `common.crypto.csr` and `manager.ca`
create and sign certificates.
"""

import contextlib
import datetime as dt
import functools
import hashlib
import os
import ssl
import sys
from collections.abc import Mapping
from typing import Any, cast

import msgspec

from common import linux_calls
from common.crypto.der import CERTIFICATE, from_pem
from common.errors import Forbidden, Invalid

AUTHORITY_FILES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt")
NO_CHECK_TIME = ssl.VerifyFlags(0x200000)  # X509_V_FLAG_NO_CHECK_TIME
_EXPIRED = 10  # X509_V_ERR_CERT_HAS_EXPIRED
REVOKED = 23  # X509_V_ERR_CERT_REVOKED

MANAGER = "manager"
WORKER = "worker"
ROLES = (MANAGER, WORKER)


class Identity(msgspec.Struct, frozen=True):
    """The node to which a verified certificate belongs."""

    node_id: str
    role: str
    cluster_id: str


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """The certificates and the key with which a node identifies itself, all as PEM."""

    root: bytes
    certificate: bytes
    key: bytes


class CertificateExpired(Invalid):
    """This node's certificate has expired."""


class CertificateInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a node's own certificate, as checked by `verify_credentials`."""

    identity: Identity
    not_before: dt.datetime
    not_after: dt.datetime


def server_context(credentials: Credentials) -> ssl.SSLContext:
    """Return the TLS settings of a listener.

    Clients without a certificate, or with an expired one, can connect too. So the handler of each
    request has to check the certificate (`peer_identity`, `fingerprint_if_expired`).
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_OPTIONAL
    context.verify_flags |= NO_CHECK_TIME
    # Send no session tickets, because clients could use them after their certificate has expired
    context.num_tickets = 0
    context.load_verify_locations(cadata=credentials.root.decode("ascii"))
    load_credentials(context, credentials)
    return context


def client_context(root: bytes, credentials: Credentials | None = None) -> ssl.SSLContext:
    """Return the TLS settings for connections to other daemons.

    When connecting, give the expected role or node id as `server_hostname`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(cadata=root.decode("ascii"))
    if credentials is not None:
        load_credentials(context, credentials)
    return context


def unverified_context() -> ssl.SSLContext:
    """Return TLS settings that accept any certificate.

    Use them only to fetch a root certificate, and compare its digest with the join token.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@functools.cache
def shared_unverified_context() -> ssl.SSLContext:
    """Return the same for frequent probes. Nobody may change it."""
    return unverified_context()


def machine_authorities() -> str | None:
    """Return the file of the authorities that this machine trusts, if OpenSSL would not take it.

    Conda's OpenSSL has a list of its own, which lacks what an admin has added.
    """
    paths = ssl.get_default_verify_paths()
    is_chosen = paths.openssl_cafile_env in os.environ or paths.openssl_capath_env in os.environ
    directory = os.path.realpath(os.path.dirname(paths.openssl_cafile))
    is_own = directory == os.path.realpath(f"{sys.base_prefix}/ssl")
    if is_chosen or not is_own:
        return None
    return next((at for at in AUTHORITY_FILES if os.path.isfile(at) and os.path.getsize(at)), None)


def internet_client_context(authorities: str = "") -> ssl.SSLContext:
    """Return the TLS settings for servers outside the cluster.

    `authorities` is a file with the certificates of trusted authorities; "" means those that this
    machine trusts. As in docker and curl, the stricter checks of Python 3.13 are off: they would
    refuse certificates that were created as in Docker's documentation.
    """
    context = ssl.create_default_context(cafile=authorities or machine_authorities())
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


@functools.cache
def shared_internet_context() -> ssl.SSLContext:
    """Return settings for frequent requests, which nobody may change. The first call blocks."""
    return internet_client_context()


def load_credentials(context: ssl.SSLContext, credentials: Credentials) -> None:
    """Make `context` use `credentials` for new connections. Open connections do not change."""
    # The ssl module reads keys only from files. This file is in memory, not on the disk.
    descriptor = linux_calls.memfd_create("credentials", linux_calls.MFD_CLOEXEC)
    try:
        with os.fdopen(os.dup(descriptor), "wb") as file:
            file.write(credentials.certificate + b"\n" + credentials.key)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def split_ca_bundle(bundle: bytes) -> list[bytes]:
    """Split `bundle` into its certificates, and return each of them as PEM."""
    return [each + b"\n" for each in CERTIFICATE.findall(bundle)]


def find_issuer(credentials: Credentials) -> bytes:
    """Return the root certificate in `credentials` that signed the node's certificate.

    Call `verify_credentials` first, to check that there is such a root certificate.
    """
    *others, last = split_ca_bundle(credentials.root)
    for root in others:
        with contextlib.suppress(Invalid):
            verify_credentials(msgspec.structs.replace(credentials, root=root), timeless=True)
            return root
    return last


def verify_credentials(credentials: Credentials, *, timeless: bool = False) -> CertificateInfo:
    """Check that key, certificate and root fit together, and return the certificate's content.

    The check is a TLS handshake of this node with itself. Raises CertificateExpired if the
    certificate has expired, and Invalid if it is corrupt, not valid yet, or from another cluster.
    With `timeless`, certificates that have expired or are not valid yet are accepted, too.
    """
    try:
        return _contents(_handshake(credentials, timeless=timeless))
    except ssl.SSLCertVerificationError as error:
        kind = CertificateExpired if error.verify_code == _EXPIRED else Invalid
        raise kind(f"this node's certificate {_describe_verify_error(error)}") from error
    except (ssl.SSLError, ValueError) as error:
        raise Invalid(f"this node's certificate or key is damaged: {error}") from error


def check_mutual_handshake(credentials: Credentials) -> None:
    """Raise SSLError unless two nodes with `credentials` accept each other. Ignores the time."""
    _handshake(credentials, timeless=True, mutual=True)


def _handshake(credentials: Credentials, *, timeless: bool, mutual: bool = False) -> dict[str, Any]:
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    verifying = client_context(credentials.root, credentials if mutual else None)
    # Accept any node id. The caller reads it from the certificate after the handshake.
    verifying.check_hostname = False
    if timeless:
        verifying.verify_flags |= NO_CHECK_TIME
    client = verifying.wrap_bio(to_client, to_server)
    server = server_context(credentials).wrap_bio(to_server, to_client, server_side=True)
    for _ in range(4):
        for side in (client, server):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
    return cast(dict[str, Any], client.getpeercert() or {})


def _describe_verify_error(error: ssl.SSLCertVerificationError) -> str:
    match error.verify_code:
        case 10:  # X509_V_ERR_CERT_HAS_EXPIRED
            return "has expired: make the node leave the cluster and join it again"
        case 9:  # X509_V_ERR_CERT_NOT_YET_VALID
            return "is not valid yet: check this machine's clock"
        case _:
            return f"does not belong to its cluster's root: {error.verify_message}"


def _contents(peer: Mapping[str, Any]) -> CertificateInfo:
    identity = _identity(peer)
    if identity is None:
        raise ValueError("its subject does not name node, role and cluster")
    return CertificateInfo(
        identity=identity, not_before=_time(peer["notBefore"]), not_after=_time(peer["notAfter"])
    )


def _time(text: str) -> dt.datetime:
    return dt.datetime.fromtimestamp(ssl.cert_time_to_seconds(text), dt.UTC)


def _identity(peer: Mapping[str, Any]) -> Identity | None:
    subject = {name: value for names in peer.get("subject", ()) for name, value in names}
    identity = Identity(
        subject.get("commonName", ""),
        subject.get("organizationalUnitName", ""),
        subject.get("organizationName", ""),
    )
    whole = identity.node_id and identity.cluster_id and identity.role in ROLES
    return identity if whole else None


def peer_identity(connection: ssl.SSLObject | ssl.SSLSocket | None) -> Identity | None:
    """Return the node at the other end of `connection`, or None without a node's certificate."""
    peer = connection.getpeercert() if connection is not None else None
    return _identity(peer) if peer else None


def peer_not_before(connection: ssl.SSLObject | ssl.SSLSocket) -> float:
    """Return since when the other end's certificate is valid, in seconds since 1970, or 0."""
    peer = connection.getpeercert()
    return ssl.cert_time_to_seconds(str(peer["notBefore"])) if peer else 0.0


def fingerprint_if_expired(connection: ssl.SSLObject | ssl.SSLSocket) -> str:
    """Return the `fingerprint` of the other end's certificate if it is expired, or not valid yet.

    Return "" if the certificate is valid, or if there is none.
    """
    peer, der = connection.getpeercert(), connection.getpeercert(binary_form=True)
    if not peer or not der:
        return ""
    begins, ends = _time(str(peer["notBefore"])), _time(str(peer["notAfter"]))
    return "" if begins <= dt.datetime.now(dt.UTC) <= ends else hashlib.sha256(der).hexdigest()


def fingerprint(certificate: str) -> str:
    """Return the SHA-256 digest of a certificate (PEM)."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate.strip())).hexdigest()


def require_role(identity: Identity | None, cluster_id: str, *roles: str) -> Identity:
    """Return `identity` if it belongs to this cluster and has one of `roles`. Raises Forbidden."""
    if identity is None:
        raise Forbidden("this call needs a certificate of the cluster; join it first")
    if identity.cluster_id != cluster_id:
        raise Forbidden(f"node {identity.node_id} belongs to another cluster")
    if identity.role not in roles:
        raise Forbidden(f"a {identity.role} may not do this, only a {' or '.join(roles)}")
    return identity


def root_ca_digest(root: bytes) -> bytes:
    """Return the SHA-256 digest of a root certificate (PEM). Raises Invalid for other text.

    The certificate can be corrupt. Check this with `is_certificate`.
    """
    try:
        return hashlib.sha256(from_pem(root)).digest()
    except ValueError as error:
        raise Invalid(f"not a certificate: {error}") from error


def is_certificate(text: bytes) -> bool:
    """Whether `text` contains a certificate (PEM) that can be decoded."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=from_pem(text))
    except (ValueError, ssl.SSLError):
        return False
    return True
