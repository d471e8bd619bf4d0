"""Creates the root certificate of the cluster, and the certificates of nodes.

Does no I/O. The rules are SwarmKit's: P-256 keys, and a root certificate that is valid for twenty
years. Certificates are valid from one hour before their creation, because clocks may differ.
"""

import contextlib
import datetime as dt
import ssl
from collections.abc import Iterator
from typing import TYPE_CHECKING

from common.crypto.csr import new_csr
from common.crypto.tls import ROLES, Credentials, Identity, check_mutual_handshake
from common.errors import Invalid

# The functions below import `cryptography` when they are called, because most daemons sign no
# certificates.
if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec, rsa

    _Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

ROOT_LIFE = dt.timedelta(days=20 * 365)
MIN_ROOT_LIFE = dt.timedelta(days=365)
NODE_LIFE = dt.timedelta(days=90)
MIN_NODE_LIFE = dt.timedelta(hours=1)
BACK_DATE = dt.timedelta(hours=1)
REQUEST_LIMIT = 16 * 1024  # in bytes; a node's request has about 330


def new_root(cluster_id: str, now: dt.datetime) -> tuple[bytes, bytes]:
    """Return a self-signed root certificate and its key, both as PEM."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(common_name="shoal-ca", organization=cluster_id)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACK_DATE)
        .not_valid_after(now + ROOT_LIFE)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM), _pem(key)


def load_or_create_root(
    cluster_id: str, now: dt.datetime, given: bytes, key: bytes
) -> tuple[bytes, bytes]:
    """Check the root certificate `given` and its key, and return both as PEM.

    If `given` is empty, return a new root certificate with its key. If only `key` is empty, an
    external authority must have the key. Raises Invalid.
    """
    from cryptography.hazmat.primitives import serialization

    if not given:
        return new_root(cluster_id, now)
    root, private = _load_root(given, key)
    if not root.not_valid_before_utc <= now <= root.not_valid_after_utc - MIN_ROOT_LIFE:
        raise Invalid(
            f"the root certificate is valid from {root.not_valid_before_utc} to "
            f"{root.not_valid_after_utc}; give one that is valid now and lasts for another year"
        )
    given = root.public_bytes(serialization.Encoding.PEM)
    with _trial("this root certificate", "a strong key, keyCertSign and no name constraints"):
        issuer, signer = (given, private) if private else _stand_in(root)
        own, request = new_csr()
        for role in ROLES:
            made = sign(issuer, _pem(signer), request, Identity("trial", role, cluster_id), now)
            check_mutual_handshake(Credentials(root=issuer, certificate=made, key=own))
    return given, _pem(private) if private else b""


@contextlib.contextmanager
def _trial(what: str, needs: str) -> Iterator[None]:
    """Raise Invalid if a trial handshake fails. TLS has more rules than we could check here."""
    try:
        yield
    except (ssl.SSLError, ValueError) as error:
        raise Invalid(
            f"nodes could not connect with {what}: {getattr(error, 'verify_message', error)}. "
            f"It must allow both serverAuth and clientAuth, and have {needs}"
        ) from error


def _stand_in(root: "x509.Certificate") -> "tuple[bytes, _Key]":
    """Return a copy of `root` and its new key, for a trial without an external authority's key."""
    from cryptography.hazmat.primitives.asymmetric import ec, rsa

    key: _Key
    if isinstance(public := root.public_key(), rsa.RSAPublicKey):
        # Longer keys take seconds to create, and only short ones are refused.
        key = rsa.generate_private_key(65537, min(public.key_size, 2048))
    else:
        curve = public.curve if isinstance(public, ec.EllipticCurvePublicKey) else ec.SECP256R1()
        key = ec.generate_private_key(curve)
    return _copy(root, key, key), key


def _copy(of: "x509.Certificate", key: "_Key", signer: "_Key") -> bytes:
    """Return a certificate (PEM) for `key` with the names and extensions of another one."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization

    copy = x509.CertificateBuilder(of.issuer, of.subject, key.public_key(), of.serial_number)
    copy = copy.not_valid_before(of.not_valid_before_utc).not_valid_after(of.not_valid_after_utc)
    for extension in of.extensions:
        copy = copy.add_extension(extension.value, extension.critical)
    return copy.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def _pem(key: "_Key") -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _load_root(given: bytes, key: bytes) -> "tuple[x509.Certificate, _Key | None]":
    """Return the root certificate `given` and its key, or None if `key` is empty.

    Raises Invalid if this is not a root certificate, or if the key belongs to another one.
    """
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec, rsa

    try:
        root, *others = x509.load_pem_x509_certificates(given)
        private = serialization.load_pem_private_key(key, password=None) if key else None
        if others:
            raise Invalid(
                "the file of the root certificate contains several certificates; give only the root"
            )
        if private is not None and not isinstance(
            private, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
        ):
            raise Invalid("the root certificate's key is neither ECDSA nor RSA")
        if private is not None and private.public_key() != root.public_key():
            raise Invalid("the key is not that of the root certificate")
        root.verify_directly_issued_by(root)
        if not root.extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
            raise Invalid("the root certificate is not one of an authority (CA:TRUE)")
    except (InvalidSignature, x509.ExtensionNotFound) as error:
        raise Invalid(
            "the root certificate is not self-signed, or not that of an authority"
        ) from error
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise Invalid(f"the root certificate or its key cannot be read: {error}") from error
    return root, private


def sign(
    root: bytes,
    root_key: bytes,
    request: bytes,
    identity: Identity,
    now: dt.datetime,
    life: dt.timedelta = NODE_LIFE,
) -> bytes:
    """Return the certificate (PEM) of `identity` for the key in `request`.

    Only the key is taken from the request, so a node cannot choose its own name or role. Raises
    Invalid if the request cannot be used.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, rsa

    public_key = _requested_key(request)
    issuer = x509.load_pem_x509_certificate(root)
    issuer_key = serialization.load_pem_private_key(root_key, password=None)
    assert isinstance(issuer_key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey)
    names = [x509.DNSName(identity.node_id), x509.DNSName(identity.role)]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(_name(identity.node_id, identity.cluster_id, identity.role))
        .issuer_name(issuer.subject)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACK_DATE)
        .not_valid_after(now + max(life, MIN_NODE_LIFE))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs=False), critical=True)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(_server_and_client(), critical=False)
        .add_extension(_authority(issuer), critical=False)
        .sign(issuer_key, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM)


def create_root_and_leaf(
    identity: Identity,
    now: dt.datetime,
    life: dt.timedelta = NODE_LIFE,
    given: bytes = b"",
    given_key: bytes = b"",
) -> tuple[bytes, bytes, bytes, bytes]:
    """Return the root certificate of a new cluster, and the certificate of its first node.

    The result is (root, root key, certificate, its key), all as PEM. Raises Invalid if the root
    certificate `given` cannot be used.
    """
    root, root_key = load_or_create_root(identity.cluster_id, now, given, given_key)
    key, request = new_csr()
    return root, root_key, sign(root, root_key, request, identity, now, life), key


def verify_issued_cert(
    root: bytes, certificate: bytes, request: bytes, identity: Identity
) -> bytes:
    """Check and return `certificate`, which an external authority has issued.

    It must be signed by `root`, belong to `identity` and to the key in `request`, and work at both
    ends of a connection. Raises Invalid.
    """
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    try:
        made = x509.load_pem_x509_certificates(certificate)[0]
        made.verify_directly_issued_by(x509.load_pem_x509_certificate(root))
    except (ValueError, TypeError, InvalidSignature) as error:
        raise Invalid(
            "the external authority's certificate was not signed by the cluster's root certificate"
        ) from error
    named = _name(identity.node_id, identity.cluster_id, identity.role)
    wanted, found = ({(a.oid, a.value) for a in name} for name in (named, made.subject))
    # Other nodes connect to the node by these names.
    hosts = {identity.node_id, identity.role} <= _host_names(made)
    if made.public_key() != _requested_key(request) or wanted != found or not hosts:
        raise Invalid("the external authority's certificate does not match the request")
    with _trial("the external authority's certificate", "no unknown critical extension"):
        issuer, signer = _stand_in(x509.load_pem_x509_certificate(root))
        key = ec.generate_private_key(ec.SECP256R1())  # only the node has the real one
        check_mutual_handshake(
            Credentials(root=issuer, certificate=_copy(made, key, signer), key=_pem(key))
        )
    return made.public_bytes(serialization.Encoding.PEM)


def _host_names(certificate: "x509.Certificate") -> set[str]:
    from cryptography import x509

    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError):
        return set()
    return set(names.get_values_for_type(x509.DNSName))


def _requested_key(request: bytes) -> "ec.EllipticCurvePublicKey":
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec

    if len(request) > REQUEST_LIMIT:
        raise Invalid(
            f"the certificate request has {len(request)} bytes; at most {REQUEST_LIMIT} are "
            "possible"
        )
    try:
        parsed = x509.load_pem_x509_csr(request)
        key = parsed.public_key()
        signed = parsed.is_signature_valid
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm) as error:
        raise Invalid(f"the certificate request cannot be read: {error}") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise Invalid("the certificate request's key is not an ECDSA P-256 key")
    if not signed:
        raise Invalid("the certificate request is not signed with its own key")
    return key


def _name(common_name: str, organization: str, unit: str = "") -> "x509.Name":
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    parts = [
        x509.NameAttribute(NameOID.ORGANIZATION_NAME, organization),
        *([x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit)] if unit else []),
        x509.NameAttribute(NameOID.COMMON_NAME, common_name),
    ]
    return x509.Name(parts)


def _authority(issuer: "x509.Certificate") -> "x509.AuthorityKeyIdentifier":
    """Return the id of the issuer's key, as it is in the issuer's certificate.

    An external authority can have calculated this id in its own way. So it is calculated here only
    if the issuer's certificate has none.
    """
    from cryptography import x509

    try:
        own = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key())  # type: ignore[arg-type]
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def _usage(*, signs: bool) -> "x509.KeyUsage":
    from cryptography import x509

    return x509.KeyUsage(
        digital_signature=not signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs,
        crl_sign=signs,
        encipher_only=False,
        decipher_only=False,
    )


def _server_and_client() -> "x509.ExtendedKeyUsage":
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

    return x509.ExtendedKeyUsage([Usage.SERVER_AUTH, Usage.CLIENT_AUTH])
