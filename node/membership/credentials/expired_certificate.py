"""Creates a new certificate for a manager whose old one has expired or is corrupt.

The manager's Raft log contains the cluster's CA key, so the manager can sign its certificate
itself. Otherwise, a cluster could never start again after it was off for longer than the lifetime
of its certificates.
"""

import datetime as dt
import logging

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.crypto.csr import new_csr
from common.crypto.tls import MANAGER, CertificateExpired, Credentials, Identity, verify_credentials
from common.errors import Invalid
from common.model.cluster import Cluster
from common.model.node import Node, Role
from common.to_process import run_in_process
from manager.ca import certificates
from manager.force_new_cluster import load_stored_state
from manager.raft.errors import EncryptionKeyMissing, IntegrityCheckFailed, LogCorrupted
from manager.raft.storage import FileStorage
from node.membership.credentials.identity import IdentityFiles, NodeIdentity

_NOT_YET_VALID = 9  # OpenSSL's error X509_V_ERR_CERT_NOT_YET_VALID

log = logging.getLogger(__name__)


async def self_issue_credentials(
    files: IdentityFiles, state: NodeIdentity, clock: Clock
) -> Credentials:
    """Create new credentials for this manager, save them and return them.

    Raises CertificateExpired if this node cannot sign a certificate, and another ShoalError if its
    Raft log cannot be read.
    """
    expired = CertificateExpired(
        "this node's certificate has expired: make the node leave the cluster and join it again"
    )
    if not state.raft_id:
        raise expired
    view = await load_stored_state(
        FileStorage(files.raft_directory, state.raft_id, keyring=files.keyring), clock
    )
    node, clusters = view.get(Node, state.node_id), view.find(Cluster)
    if node is None or node.role is not Role.MANAGER or not clusters[0].root_ca.key:
        raise expired
    ca, identity = clusters[0].root_ca, Identity(node.id, MANAGER, state.cluster_id)
    key, request = await run_in_process(new_csr)
    signer = ca.certificate.encode(), ca.key.encode()
    life = dt.timedelta(microseconds=clusters[0].spec.ca_config.node_cert_expiry / 1000)
    certificate = await run_in_process(
        certificates.sign, *signer, request, identity, clock.now(), life
    )
    made = Credentials(root=ca.trust_bundle.encode(), certificate=certificate, key=key)
    await read_in_thread(verify_credentials, made)  # with a wrong clock, not even the root is valid
    await run_in_thread_shielded(files.save_credentials, made, sealed=True)
    log.warning("created a new certificate for this manager, because the old one was not usable")
    return made


def is_not_yet_valid(error: BaseException) -> bool:
    """Whether `error` says that this node's certificate is not valid yet."""
    return getattr(error.__cause__, "verify_code", 0) == _NOT_YET_VALID


async def replace_credentials(
    files: IdentityFiles, state: NodeIdentity, clock: Clock, trouble: Invalid
) -> Credentials:
    """Create new credentials for this manager, because its old ones have expired or are corrupt.

    `trouble` is the error about the old credentials.

    Raises `trouble` or another ShoalError if this node cannot create new credentials.
    """
    if is_not_yet_valid(trouble):
        raise trouble  # this machine's clock is wrong, so a new certificate would not help
    try:
        return await self_issue_credentials(files, state, clock)
    except (CertificateExpired, EncryptionKeyMissing, LogCorrupted, IntegrityCheckFailed) as error:
        if isinstance(trouble, CertificateExpired):
            raise
        raise trouble from error
