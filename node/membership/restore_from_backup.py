"""`swarm restore`: makes this node the only manager of a cluster whose managers are all lost."""

import asyncio
import datetime as dt
import ssl
from collections.abc import Awaitable, Iterable

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.config import DaemonConfig, HttpProxyConfig
from common.crypto import der, tls
from common.crypto.csr import new_csr
from common.crypto.tls import MANAGER, Credentials, Identity, fingerprint
from common.errors import Invalid, ShoalError
from common.ids import IdGenerator
from common.model.base import Model
from common.model.node import ManagerStatus, Node, NodeSpec, Role
from common.protocol.manager_addresses import ManagerListNotice
from common.state_backups.backup_file import BackupSummary
from common.to_process import run_in_process
from common.wire import rpc, transport_compat
from manager.ca.authority import sign_node_certificate
from manager.ca.external import make_http_post
from manager.dispatcher.manager_announcements import announce_managers
from manager.force_new_cluster import LostManager
from manager.raft.keyring import key_wrapper_for
from manager.raft.message import Member
from manager.state_backups.restore import StateBackup, create_log_from_backup
from manager.state_backups.restored_state import raft_index_after_restore
from node.host.address import machine_interfaces, split_host_port
from node.membership.addresses.address_selection import bind_for_new_member
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.cluster_bootstrap import initial_identity
from node.membership.credentials.identity import IdentityFiles, NodeIdentity

ANSWER_S = 3.0  # a manager counts as lost if it does not answer within this time
QUERIED_NODES_MAX = 64  # highest number of nodes that are asked which managers they use


class RestorePlan(Model, frozen=True, kw_only=True):
    """The effects of a `swarm restore`, and the reasons why it would be refused."""

    backup: BackupSummary
    address: str  # HOST:PORT of the new manager; "" if this machine has no suitable address
    index: int  # index of the Raft log at which the cluster continues
    lost_managers: tuple[LostManager, ...]
    is_locked: bool  # whether the manager will need the unlock key after a restart
    against: tuple[str, ...]  # reasons why the restore is refused, each a sentence


class PreparedRestore(msgspec.Struct, frozen=True):
    """A prepared restore. It cannot be carried out if `state` or `credentials` is None."""

    plan: RestorePlan
    state: NodeIdentity | None
    credentials: Credentials | None


async def prepare_restore(
    backup: StateBackup, asked: InitRequest, config: DaemonConfig, clock: Clock, ids: IdGenerator
) -> PreparedRestore:
    """Prepare a restore on this node, without changing anything."""
    state, credentials, against = None, None, []
    try:
        interfaces = await read_in_thread(machine_interfaces)
        state = initial_identity(asked, config, ids, interfaces, backup.summary.cluster_id)
        (await read_in_thread(bind_for_new_member, state.listen, config)).close()
        credentials = await _make_credentials(backup, state, clock, config.proxies)
    except ShoalError as error:
        against.append(str(error))
    managers = _lost_managers(backup)
    if credentials is not None:
        against += await _still_running(backup, managers, credentials)
    plan = RestorePlan(
        backup=backup.summary,
        address="" if state is None else state.address,
        index=_restored_index(backup, clock.now()),
        lost_managers=tuple(managers),
        is_locked=bool(backup.cluster.unlock_key),
        against=tuple(against),
    )
    return PreparedRestore(plan, state, credentials)


async def _make_credentials(
    backup: StateBackup, state: NodeIdentity, clock: Clock, proxies: HttpProxyConfig
) -> Credentials:
    """Return a new manager certificate, signed by the cluster's CA. Raises ShoalError."""
    identity = Identity(state.node_id, MANAGER, state.cluster_id)
    key, request = await run_in_process(new_csr)
    root = backup.cluster.root_ca.trust_bundle.encode()
    client = rpc.Client(tls.client_context(root))
    try:
        issued = await sign_node_certificate(
            backup.cluster,
            request.decode(),
            identity,
            clock.now(),
            run=run_in_process,
            post=make_http_post(client, proxies),
        )
    finally:
        await client.close()
    made = Credentials(root=root, certificate=issued.certificate.encode(), key=key)
    try:
        await read_in_thread(tls.verify_credentials, made)
    except tls.CertificateExpired as error:  # its advice is for a node in a cluster
        raise Invalid(
            "the root certificate in the backup has expired, or this machine's clock is wrong"
        ) from error
    return made


def _lost_managers(backup: StateBackup) -> list[LostManager]:
    """Return the managers that the cluster had when the backup was made."""
    return [
        LostManager(
            node_id=node.id, hostname=node.description.hostname, addr=node.manager_status.addr
        )
        for node in backup.view.find(Node)
        if node.role is Role.MANAGER and node.manager_status is not None
    ]


async def _still_running(
    backup: StateBackup, managers: Iterable[LostManager], credentials: Credentials
) -> list[str]:
    """Return a reason against the restore if managers of the cluster still run.

    Managers that joined after the backup was made are not in the backup. Only the other nodes know
    them, so some nodes are asked, too.
    """
    client = rpc.Client(tls.client_context(credentials.root, credentials))

    async def ping(one: LostManager) -> str:
        await client.call(one.addr, "GET", "/ping", host=one.node_id, timeout_s=ANSWER_S)
        return one.addr

    async def answers(one: LostManager) -> str:
        """It may have been demoted since the backup, and then names its leader."""
        notice = announce_managers(
            client, Node(id=one.node_id, listener=one.addr), ManagerListNotice()
        )
        own, leader = await asyncio.gather(_or_nothing(ping(one)), _or_nothing(notice))
        return own or leader

    lost = [one for one in managers if one.addr]
    others = [node for node in backup.view.all(Node) if node.role is Role.WORKER and node.listener]
    addresses = [
        *(one.addr for one in lost),
        *(node.listener for node in others[:QUERIED_NODES_MAX]),
    ]
    questions = [
        *(_claims_to_manage(address, backup.summary.cluster_id) for address in addresses),
        *map(answers, lost),
        *(
            announce_managers(client, node, ManagerListNotice())
            for node in others[:QUERIED_NODES_MAX]
        ),
    ]
    try:
        found = await asyncio.gather(*map(_or_nothing, questions))
    finally:
        await client.close()
    if not (running := sorted(set(filter(None, found)))):
        return []
    remedy = "Let this node join them, or switch them off if they are not to go on"
    if backup.recovering is not None and backup.recovering.is_drill:
        remedy = (
            "A drill needs machines that cannot reach the original's: block 2377/tcp between them"
        )
    return [f"managers of this cluster still run: {', '.join(running)}. {remedy}"]


async def _claims_to_manage(address: str, cluster_id: str) -> str:
    """Return `address` if the certificate there names a manager of the cluster, or else "".

    It is not verified, because the root may have been replaced since the backup. Nothing is sent.
    """
    async with asyncio.timeout(ANSWER_S):
        _, writer = await asyncio.open_connection(*split_host_port(address, 0, "address"))
        try:
            await writer.start_tls(tls.unverified_context())
            shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        finally:
            transport_compat.abort(writer.transport)
    subject, _ = der.subject_and_key(ssl.DER_cert_to_PEM_cert(shown).encode())
    return address if cluster_id.encode() in subject and MANAGER.encode() in subject else ""


async def _or_nothing(question: Awaitable[str]) -> str:
    try:
        return await question
    except (ShoalError, OSError):
        return ""


def _restored_index(backup: StateBackup, now: dt.datetime) -> int:
    made_at = dt.datetime.fromisoformat(backup.summary.made_at)
    return raft_index_after_restore(backup.summary.index, now - made_at)


async def write_restored_files(
    files: IdentityFiles,
    backup: StateBackup,
    state: NodeIdentity,
    credentials: Credentials,
    now: dt.datetime,
) -> None:
    """Write the files with which this node continues the cluster in `backup`.

    `state` and `credentials` are the node's new identity and certificate. Only the last step makes
    the node a member of the cluster. If the daemon crashes before this step, the node is in no
    cluster.
    """
    await run_in_thread_shielded(files.begin_membership)
    index = _restored_index(backup, now)
    guard = key_wrapper_for(backup.cluster.unlock_key)
    await run_in_thread_shielded(files.keyring.set_wrapper, guard, index)
    await run_in_thread_shielded(files.save_credentials, credentials, sealed=True)
    node = Node(
        id=state.node_id,
        spec=NodeSpec(role=Role.MANAGER),
        role=Role.MANAGER,
        created_at=now,
        updated_at=now,
        manager_status=ManagerStatus(addr=state.address, raft_id=state.raft_id),
        certificate_issued_at=now.isoformat(),
        certificate_digest=fingerprint(credentials.certificate.decode()),
    )
    member = Member(state.raft_id, state.node_id, state.address)
    await create_log_from_backup(backup, node, member, index, files.raft_directory, files.keyring)
    await run_in_thread_shielded(files.save_state, state)
