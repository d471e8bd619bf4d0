"""Creates the root certificate of a new cluster, and the certificate of its first node.

The user can give a root certificate instead, with its key or with the address of an external CA
that has the key. The first node has no certificate yet, so an external CA must accept its request
without one.
"""

import datetime as dt
import random

from common.config import HttpProxyConfig
from common.crypto import tls
from common.crypto.csr import new_csr
from common.crypto.tls import MANAGER, Credentials, Identity
from common.errors import Invalid, ShoalError, Unavailable
from common.model.cluster import CAConfig, RootCA
from common.to_process import run_in_process
from common.wire import rpc
from manager.ca import certificates, external, join_tokens
from node.membership.credentials.identity import NodeIdentity


def user_supplied_root_ca(config: CAConfig) -> str:
    """Return the root certificate (PEM) that the user gave for a new cluster, or "".

    Raises Invalid if the settings contradict each other, or if the key of this root is missing, and
    no external CA has it.
    """
    given, key = config.signing_ca_cert.strip(), config.signing_ca_key.strip()
    if key and not given:
        raise Invalid("there is a key for the root certificate, but no certificate")
    named = {one.ca_cert.strip() for one in config.external_cas}
    if not given and "" in named:
        raise Invalid(
            "an external CA cannot sign for a root certificate that is created here: name the CA's "
            "own root certificate with cacert=FILE"
        )
    if not given and len(named) > 1:
        raise Invalid(
            "the external CAs have different root certificates: choose one with --ca-cert"
        )
    given = given or "".join(named)
    if given and not key and not _signers(config, given):
        raise Invalid(
            "the key of the root certificate is missing; give it, or the external authority that "
            "has it, with cacert= the same certificate"
        )
    return given


def _signers(config: CAConfig, root: str) -> list[str]:
    """Return the URLs of the external CAs that have the key of `root`."""
    ca = RootCA(certificate=root, key="", join_token_worker="", join_token_manager="")
    return external.signing_urls(ca, config.external_cas)


async def bootstrap_certificates(
    state: NodeIdentity,
    config: CAConfig,
    now: dt.datetime,
    rng: random.Random,
    proxies: HttpProxyConfig,
) -> tuple[Credentials, RootCA]:
    """Return the first node's certificate and key, and the cluster's root CA.

    Raises Invalid, and Unavailable if an external CA does not sign.
    """
    identity = Identity(state.node_id, MANAGER, state.cluster_id)
    given, root_key = user_supplied_root_ca(config).encode(), config.signing_ca_key.strip().encode()
    if given and not root_key:
        root, certificate, key = await _signed_elsewhere(given, config, identity, now, proxies)
    else:
        life = dt.timedelta(microseconds=config.node_cert_expiry / 1000)
        root, root_key, certificate, key = await run_in_process(
            certificates.create_root_and_leaf, identity, now, life, given, root_key
        )
    ca = RootCA(
        certificate=root.decode(),
        key=root_key.decode(),
        join_token_worker=join_tokens.new_token(root, rng),
        join_token_manager=join_tokens.new_token(root, rng),
    )
    return Credentials(root=root, certificate=certificate, key=key), ca


async def _signed_elsewhere(
    given: bytes, config: CAConfig, identity: Identity, now: dt.datetime, proxies: HttpProxyConfig
) -> tuple[bytes, bytes, bytes]:
    """Let an external CA sign a certificate. Return the root, the certificate and its key."""
    root, _ = await run_in_process(
        certificates.load_or_create_root, identity.cluster_id, now, given, b""
    )
    key, request = await run_in_process(new_csr)
    client = rpc.Client(tls.client_context(root))
    try:
        signers = _signers(config, root.decode())
        post = external.make_http_post(client, proxies)
        signed = await external.sign(signers, request.decode(), identity, post)
    except ShoalError as error:
        raise Unavailable(
            f"{error}. If it wants certificates of its callers, make the cluster without it, let "
            "it trust the cluster's root (swarm ca), and name it then (swarm ca --rotate)"
        ) from error
    finally:
        await client.close()
    certificate = await run_in_process(
        certificates.verify_issued_cert, root, signed.encode(), request, identity
    )
    return root, certificate, key
