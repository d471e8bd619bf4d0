"""Tests how clusters form, lose members and change roles.

Certificates and Raft logs are real. Everything runs on loopback, and needs no root.
"""

import asyncio
import contextlib
import datetime as dt
import errno
import random
import shutil
import socket
import time
from pathlib import Path
from unittest import mock
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from msgspec.structs import replace

from common.crypto import tls
from common.errors import Conflict, Forbidden, Invalid, ShoalError, Unavailable
from common.model.cluster import Cluster
from common.model.node import Node, NodeState, Role
from common.model.secret import Config, ConfigSpec
from common.protocol.ca import IssuedCertificate, RenewCertRequest
from common.protocol.layer_peers import ImagePeer
from common.wire import rpc
from manager.ca import join_tokens
from manager.dispatcher.dispatcher import Dispatcher
from manager.manager import Manager
from manager.raft.storage import FileStorage
from manager.store.store import Tx
from node.listeners.leader_proxy import forward_to_leader
from node.membership.addresses.init_join_requests import InitRequest, JoinRequest
from node.membership.create_cluster import create_cluster
from node.membership.credentials.identity import IdentityFiles
from node.membership.join_cluster import join_cluster
from node.membership.leave_cluster import leave_cluster
from node.membership.local_state import Inactive
from node.membership.peer_api.layer_transfer import request_layer
from node.membership.recover_cluster import force_new_cluster, preview_force_new_cluster
from node.membership.swarm_lifecycle import WELCOME_S
from tests.integration.cluster.manager_group import cluster, form_cluster, voters
from tests.support.formation import Machine, machines, until


async def test_another_manager_leads_when_the_leader_is_lost(tmp_path: Path) -> None:
    """The old leader catches up when it returns."""
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        assert [machine.leads for machine in made] == [True, False, False]
        await made[0].crash()
        rest = made[1:]
        await until("another leads", lambda: any(machine.leads for machine in rest))
        leader = next(machine for machine in rest if machine.leads)
        await leader.set_role(made[0].swarm.node_id, Role.MANAGER)
        await made[0].restart()
        await until(
            "the old leader has what it missed",
            lambda: made[0].swarm.is_manager and made[0].store.version >= leader.store.version,
        )
        assert made[0].swarm.node_id in {node.id for node in leader.store.view().find(Node)}


async def joined_events(machine: Machine) -> list[str]:
    """Return the ids of all created nodes, from the past events of `machine`."""
    seen = machine.events.subscribe(1, time.time_ns(), {"type": ["node"], "event": ["create"]})
    return [event["Actor"]["ID"] async for event in seen]


async def test_a_daemon_restart_keeps_node_and_raft_id(tmp_path: Path) -> None:
    """All daemons stop and start again, and the cluster is the same as before."""
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        assert all(one.swarm.member and one.swarm.member.welcomed.is_set() for one in made)
        before = [machine.swarm.member.state for machine in made if machine.swarm.member]
        for machine in made:
            await machine.swarm.close()
        await asyncio.gather(*(machine.restart() for machine in made))
        await until("somebody leads", lambda: any(machine.leads for machine in made))
        after = [machine.swarm.member.state for machine in made if machine.swarm.member]
        assert [state.raft_id for state in before] == [state.raft_id for state in after]
        assert len(made[0].store.view().find(Node)) == 3
        created = await joined_events(made[0])
        assert [id for id in created if id != before[0].node_id] == [
            one.node_id for one in before[1:]
        ]


async def test_a_worker_is_promoted_and_demoted_again(tmp_path: Path) -> None:
    """A demoted manager first leaves the Raft group, and then becomes a worker."""
    async with machines(tmp_path, 2) as (manager, worker):
        await manager.init()
        await worker.join(cluster(manager).root_ca.join_token_worker, manager)
        assert worker.swarm.state == "active"
        assert not worker.swarm.is_manager
        await manager.set_role(worker.swarm.node_id, Role.MANAGER)
        await until("it votes", lambda: voters(manager) == 2)
        assert worker.swarm.is_manager
        await manager.set_role(worker.swarm.node_id, Role.WORKER)
        await until("it is a worker", lambda: not worker.swarm.is_manager)
        member = worker.swarm.member
        assert member is not None
        await until("its certificate says so", lambda: member.trust.role == "worker")
        await until("its log is gone", lambda: not (worker.directory / "swarm" / "raft").exists())
        assert voters(manager) == 1
        node = manager.node(worker.swarm.node_id)
        assert node is not None
        assert node.role is Role.WORKER


async def test_nodes_send_image_layers_only_to_other_nodes(tmp_path: Path) -> None:
    async with machines(tmp_path, 3) as (manager, worker, third):
        await manager.init()
        token = cluster(manager).root_ca.join_token_worker
        await worker.join(token, manager)
        digest = f"sha256:{'a' * 64}"
        for asking, asked in ((manager, worker), (worker, manager)):
            member = asking.swarm.member
            assert member is not None
            node = ImagePeer(node_id=asked.swarm.node_id, address=asked.address, has=True)
            async with request_layer(member.trust.client, node, digest, 7, True) as answer:
                assert await answer.read() == digest.encode()[7:]
            stranger = rpc.Client(tls.client_context(member.trust.root))
            with pytest.raises(Forbidden, match="needs a certificate of the cluster"):
                async with request_layer(stranger, node, digest, 0, False):
                    pass
            await stranger.close()
        with pytest.raises(Unavailable, match="this node is not a manager; use the address"):
            await third.join(token, worker)


async def test_a_manager_demoted_and_promoted_at_once_comes_back(tmp_path: Path) -> None:
    """A manager that is demoted and promoted again at once gets a new Raft id."""
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        member = made[2].swarm.member
        assert member is not None
        before = member.state.raft_id
        await made[0].set_role(made[2].swarm.node_id, Role.WORKER)
        await until("it is out", lambda: not made[2].swarm.is_manager)
        await made[0].set_role(made[2].swarm.node_id, Role.MANAGER)
        await until("it votes", lambda: made[2].swarm.is_manager and voters(made[0]) == 3)
        assert member.state.raft_id not in ("", before)


async def test_a_late_worker_certificate_does_not_demote_a_manager(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node is demoted, and promoted again before it gets the worker's certificate.

    If it used this certificate while it is a voter again, the managers could lose their quorum
    forever.
    """
    async with machines(tmp_path, 2) as (first, second):
        await form_cluster([first, second])
        member, node = second.swarm.member, second.swarm.node_id
        assert member is not None
        ask, given = member.trust._request_renewal, asyncio.Event()

        async def slow(asked: RenewCertRequest) -> IssuedCertificate:
            issued = await ask(asked)
            given.set()
            with contextlib.suppress(AssertionError):
                await until("it votes", lambda: voters(first) == 2, 2)
            return issued

        monkeypatch.setattr(member.trust, "_request_renewal", slow)
        await first.set_role(node, Role.WORKER)
        await until("a worker's is on its way", given.is_set)
        has_come = member.trust.renewed
        await first.set_role(node, Role.MANAGER)
        await until("it has come", has_come.is_set)
        await until("it votes", lambda: second.swarm.is_manager and voters(first) == 2)
        assert member.trust.role == tls.MANAGER
        assert first.leads or second.leads


async def test_a_node_can_renew_its_old_certificate_until_the_new_one_is_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here, a manager that does not lead forwards the node's requests."""
    async with machines(tmp_path, 3) as (first, second, worker):
        await form_cluster([first, second])
        await worker.join(cluster(first).root_ca.join_token_worker, first)
        member, save = worker.swarm.member, IdentityFiles.save_credentials
        assert member is not None
        monkeypatch.setattr(member.trust, "_managers", lambda: [second.address])

        def held() -> str:
            return tls.fingerprint(member.trust.credentials.certificate.decode())

        def fail(*_: object, **__: object) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr(IdentityFiles, "save_credentials", fail)
        with pytest.raises(Unavailable, match="cannot save the certificate"):
            await member.trust.renew_certificate()
        node = first.node(worker.swarm.node_id)
        assert node is not None
        assert node.certificate_digest != node.certificate_before == held()

        monkeypatch.setattr(IdentityFiles, "save_credentials", save)
        await member.trust.renew_certificate()
        node = first.node(worker.swarm.node_id)
        assert node is not None
        assert (node.certificate_digest, node.certificate_before) == (held(), "")


@pytest.mark.release_check
async def test_a_demoted_leader_hands_over_to_another_manager(tmp_path: Path) -> None:
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        await made[0].set_role(made[0].swarm.node_id, Role.WORKER)
        await until("it is no manager", lambda: not made[0].swarm.is_manager)
        await until("another leads", lambda: any(machine.leads for machine in made[1:]))
        leader = next(machine for machine in made[1:] if machine.leads)
        await until("two vote", lambda: voters(leader) == 2)
        await until(
            "its certificate says so",
            lambda: (
                made[0].swarm.member is not None and made[0].swarm.member.trust.role == "worker"
            ),
        )


async def test_the_last_manager_cannot_become_a_worker(tmp_path: Path) -> None:
    async with machines(tmp_path, 1) as (only,):
        await only.init()
        await only.set_role(only.swarm.node_id, Role.WORKER)
        with pytest.raises(AssertionError):
            await until("it goes", lambda: not only.swarm.is_manager, 1.0)


async def test_a_manager_without_node_object_leaves_the_raft_group(tmp_path: Path) -> None:
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        await made[0].store.update(lambda tx: tx.delete(Node, made[2].swarm.node_id))
        await until("two vote", lambda: voters(made[0]) == 2)


async def test_managers_can_leave_only_with_force(tmp_path: Path) -> None:
    """A follower leaves, then the leader, then the last manager."""
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        with pytest.raises(Unavailable, match="--force"):
            await leave_cluster(made[2].swarm, force=False)
        left = made[2].swarm.node_id
        await leave_cluster(made[2].swarm, force=True)
        assert made[2].swarm.state == "inactive"
        assert made[2].forgotten == 1
        await until("two vote", lambda: voters(made[0]) == 2)
        node = made[0].node(left)
        assert node is not None
        assert node.spec.role is Role.WORKER
        assert node.status.state is NodeState.DOWN
        await leave_cluster(made[0].swarm, force=True)
        await until("the other leads alone", lambda: made[1].leads and voters(made[1]) == 1)
        with pytest.raises(Unavailable, match="erases all"):
            await leave_cluster(made[1].swarm, force=False)
        await leave_cluster(made[1].swarm, force=True)
        assert not (made[1].directory / "swarm").exists()
        await made[1].init()  # the node can create a new cluster


async def test_a_manager_that_does_not_run_leaves_the_raft_group_with_force(tmp_path: Path) -> None:
    """Otherwise, the others would need the vote of a manager that never comes back."""
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        await made[2].crash()
        assert not made[2].swarm.is_manager
        await leave_cluster(made[2].swarm, force=True)
        await until("only the others vote", lambda: voters(made[0]) == 2)


async def test_a_node_that_is_killed_while_it_leaves_can_leave_again(tmp_path: Path) -> None:
    """Otherwise, containers and networks of the cluster would stay on the machine."""
    async with machines(tmp_path, 1) as (machine,):
        await machine.init()
        copy = tmp_path / "copy"

        async def forget() -> None:
            await asyncio.to_thread(shutil.copytree, machine.directory, copy)  # noqa: TID251

        machine.swarm.forget = forget
        await leave_cluster(machine.swarm, force=True)
        # as if the daemon was killed while it removed the containers
        shutil.copytree(copy, machine.directory, dirs_exist_ok=True)
        await machine.restart()
        assert machine.swarm.state == "active"
        await leave_cluster(machine.swarm, force=True)
        assert (machine.swarm.state, machine.forgotten) == ("inactive", 1)


async def test_a_worker_that_leaves_is_down_at_once(tmp_path: Path) -> None:
    async with machines(tmp_path, 3) as (manager, second, worker):
        await form_cluster([manager, second])
        await worker.join(cluster(manager).root_ca.join_token_worker, second)
        left = worker.swarm.node_id
        await leave_cluster(worker.swarm, force=False)
        node = manager.node(left)
        assert node is not None
        assert node.status.state is NodeState.DOWN


async def test_a_promoted_worker_that_leaves_before_it_is_a_manager_is_demoted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, `node rm` would refuse to remove it."""

    async def fail() -> None:
        raise Unavailable("no manager has renewed the certificate yet")

    async with machines(tmp_path, 2) as (manager, worker):
        await manager.init()
        await worker.join(cluster(manager).root_ca.join_token_worker, manager)
        left, member = worker.swarm.node_id, worker.swarm.member
        assert member is not None
        monkeypatch.setattr(member.trust, "renew_certificate", fail)
        await manager.set_role(left, Role.MANAGER)
        await leave_cluster(worker.swarm, force=False)

        def roles() -> set[Role]:
            node = manager.node(left)
            assert node is not None
            return {node.spec.role, node.role}

        await until("it can be removed", lambda: roles() == {Role.WORKER})


async def test_a_node_is_down_at_once_when_its_machine_shuts_down(tmp_path: Path) -> None:
    """The node is the leader here. After its restart, the node is ready again."""
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        node_id = made[0].swarm.node_id

        def state() -> NodeState | None:
            node = made[1].node(node_id)
            return node.status.state if node else None

        # before a daemon stops, it reports this to the managers
        with mock.patch.object(
            Dispatcher,
            "on_node_restarting",
            autospec=True,
            side_effect=Dispatcher.on_node_restarting,
        ) as pauses:
            await made[0].swarm.on_daemon_stop()
        (leader,) = (one.manager for one in made[1:] if one.manager.is_leader)
        pauses.assert_awaited_once_with(leader.dispatcher, node_id)
        await made[0].swarm.on_host_shutdown()
        await until("it is down", lambda: state() is NodeState.DOWN)
        await made[0].restart()
        await until("it is ready again", lambda: state() is NodeState.READY)


async def test_a_shutdown_is_announced_while_the_manager_still_has_its_vote(tmp_path: Path) -> None:
    """Without it, the other one of two managers has no majority, and could store nothing."""
    async with machines(tmp_path, 2) as made:
        await form_cluster(made)
        await made[1].swarm.on_host_shutdown()
        assert made[0].node(made[1].swarm.node_id).status.state is NodeState.DOWN


async def test_a_shutdown_does_not_wait_for_unreachable_managers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with machines(tmp_path, 2) as (manager, worker):
        await manager.init()
        await worker.join(cluster(manager).root_ca.join_token_worker, manager)
        member = worker.swarm.member
        assert member is not None

        def state() -> NodeState | None:
            node = manager.node(worker.swarm.node_id)
            return node.status.state if node else None

        await until("it is ready", lambda: state() is NodeState.READY)
        with (
            socket.create_server(("127.0.0.1", 0), backlog=0) as off,
            # this connection fills the queue of `off`, so it accepts no other one
            socket.create_connection(off.getsockname()),
        ):
            addresses = [*[f"127.0.0.1:{off.getsockname()[1]}"] * 3, manager.address]
            monkeypatch.setattr(type(member.state), "manager_addresses", addresses)
            monkeypatch.setattr("node.membership.notify_managers.CONNECT_S", 0.1)
            await worker.swarm.on_host_shutdown()
        assert state() is NodeState.DOWN


@pytest.mark.release_check
async def test_one_of_three_managers_can_force_a_new_cluster(tmp_path: Path) -> None:
    """Data, certificates and tokens are kept.

    The other managers are removed, and new ones can join. If an old manager comes back, it becomes
    a worker, and does not disturb the new cluster.
    """
    async with machines(tmp_path, 5) as made:
        survivor, *lost = made[:3]
        await form_cluster([lost[0], survivor, lost[1]])
        node_id, before = survivor.swarm.node_id, cluster(lost[0])
        raft_id = survivor.swarm.member.state.raft_id if survivor.swarm.member else ""
        with pytest.raises(Conflict, match="has a leader"):
            await preview_force_new_cluster(survivor.swarm)
        for machine in lost:
            await machine.crash()
            machine.swarm.phase = Inactive()
        found = await preview_force_new_cluster(survivor.swarm)
        assert {one.addr for one in found.dropped_managers} == {one.address for one in lost}
        assert found.committed_index <= found.last_index
        assert found.objects == {"cluster": 1, "node": 3}

        assert (
            await force_new_cluster(survivor.swarm, InitRequest(force_new_cluster=True)) == node_id
        )
        assert voters(survivor) == 1
        assert survivor.leads
        assert cluster(survivor).root_ca == before.root_ca
        assert survivor.swarm.member is not None
        assert survivor.swarm.member.state.raft_id == raft_id
        roles = {node.id: node.spec.role for node in survivor.store.view().find(Node)}
        assert len(roles) == 3
        assert [id for id, role in roles.items() if role is Role.MANAGER] == [node_id]

        for machine in made[3:]:
            await machine.join(before.root_ca.join_token_manager, survivor)
        await until("three vote", lambda: voters(survivor) == 3)
        for machine in lost:
            await machine.restart()
        await until(
            "the old managers are workers",
            lambda: all(role_of(machine) == "worker" for machine in lost),
            25,
        )
        assert voters(survivor) == 3
        assert survivor.leads
        await survivor.set_role(lost[0].swarm.node_id, Role.MANAGER)
        await until("one is promoted again", lambda: voters(survivor) == 4)
        await survivor.restart()
        await until("a restart changes nothing", lambda: len(members_at(survivor)) == 4)


def role_of(machine: Machine) -> str:
    """Return the role in the node's certificate."""
    return machine.swarm.member.trust.role if machine.swarm.member else ""


async def test_a_manager_without_raft_log_joins_as_a_new_member(tmp_path: Path) -> None:
    """The votes of the old member are unknown."""
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        member = made[2].swarm.member
        assert member is not None
        before = member.state.raft_id
        await made[2].crash()
        shutil.rmtree(made[2].directory / "swarm" / "raft")
        await made[2].restart()
        await until("it votes", lambda: made[2].swarm.is_manager and voters(made[2]) == 3)
        member = made[2].swarm.member
        assert member is not None
        assert member.state.raft_id not in ("", before)


async def test_a_learner_that_was_removed_while_away_joins_again(tmp_path: Path) -> None:
    """A new member that was removed while it was away learns this from the other managers.

    It has no vote yet, so it cannot learn this from an election that other managers refuse.
    """
    async with machines(tmp_path, 3) as made:
        await form_cluster(made[:2])
        await made[2].join(cluster(made[0]).root_ca.join_token_manager, made[0])
        member, node = made[2].swarm.member, made[2].swarm.node_id
        assert member is not None
        await made[2].crash()
        raft = made[2].directory / "swarm" / "raft"
        shutil.rmtree(raft)
        # Give the member an empty Raft log, as before the leader's first message.
        keyring = IdentityFiles(made[2].directory).keyring
        disk = FileStorage(raft, member.state.raft_id, keyring=keyring)
        await disk.load()
        await disk.close()
        await made[0].set_role(node, Role.WORKER)
        gone = made[2].address
        await until("it is out", lambda: gone not in members_at(made[0]))
        await until("it is a worker", lambda: role(made[0], node) is Role.WORKER)
        await made[0].set_role(node, Role.MANAGER)
        await until("it is a manager again", lambda: role(made[0], node) is Role.MANAGER)
        await made[2].restart()
        await until("it votes", lambda: made[2].swarm.is_manager and voters(made[2]) == 3)


async def test_a_node_with_a_full_disk_stays_in_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker learns of a new manager while its disk is full, and saves the address later."""
    monkeypatch.setattr("node.membership.credentials.identity.RETRY_MAX_S", 0.1)
    async with machines(tmp_path, 3) as (first, worker, second):
        await first.init()
        await worker.join(cluster(first).root_ca.join_token_worker, first)
        state = worker.directory / "swarm" / "state.json"
        with monkeypatch.context() as patch:
            refused = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
            patch.setattr(worker.swarm.deps.files, "save_state", refused)
            await second.join(cluster(first).root_ca.join_token_manager, first)
            await until("it tries again", lambda: refused.call_count > 1)
        await until("the address is saved", lambda: second.address in state.read_text())
        assert not worker.swarm.error


@pytest.mark.parametrize("role", [Role.MANAGER, Role.WORKER])
async def test_a_join_can_be_repeated_after_the_disk_was_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: Role
) -> None:
    """The managers forget the first attempt, which had the same address."""
    async with machines(tmp_path, 2) as (first, second):
        await first.init()
        token = getattr(cluster(first).root_ca, f"join_token_{role.value}")
        with monkeypatch.context() as patch:
            refused = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
            patch.setattr(second.swarm.deps.files, "save_state", refused)
            with pytest.raises(Unavailable, match="Free some space on the disk"):
                await second.join(token, first)
        await second.join(token, first)
        nodes = {node.id for node in first.store.view().find(Node)}
        assert nodes == {first.swarm.node_id, second.swarm.node_id}


def role(machine: Machine, node_id: str) -> Role:
    """Return the role that the node's next certificate will have."""
    node = machine.node(node_id)
    assert node is not None
    return node.role


def known_managers(machine: Machine) -> set[str]:
    """Return the addresses of managers that `machine` knows."""
    return {address for _, address in machine.swarm.managers}


def members_at(machine: Machine) -> set[str]:
    """Return the addresses of the managers in the Raft log of `machine`."""
    member = machine.swarm.member
    assert member is not None
    if member.manager is None:
        return set()
    return {one.address for one in member.manager.raft.status.members}


@pytest.mark.parametrize("moving", [(2,), (0,), (0, 1)], ids=["follower", "leader", "two of three"])
@pytest.mark.release_check
async def test_all_nodes_learn_the_new_addresses_of_managers(
    tmp_path: Path, moving: tuple[int, ...]
) -> None:
    async with machines(tmp_path, 4) as made:
        managers, worker = made[:3], made[3]
        await form_cluster(managers)
        await worker.join(cluster(made[0]).root_ca.join_token_worker, made[0])
        for number in moving:
            await made[number].swarm.close()
        await asyncio.gather(*(made[number].move(f"127.0.0.{number + 20}") for number in moving))
        expected = {machine.address for machine in managers}
        assert len(expected) == 3
        await until("logs agree", lambda: all(members_at(one) == expected for one in managers))
        await until("all know", lambda: all(known_managers(one) == expected for one in made))
        leader = next(machine for machine in managers if machine.leads)
        await leader.set_role(worker.swarm.node_id, Role.MANAGER)
        await until("writes go on", lambda: voters(leader) == 4)


@pytest.mark.release_check
async def test_a_manager_that_listens_on_another_port_is_found_there(tmp_path: Path) -> None:
    """A manager can use another port, for example because another program has taken the old one."""
    async with machines(tmp_path, 3) as made:
        first, *others = made
        await first.init()
        for machine in others:
            await machine.join(cluster(first).root_ca.join_token_manager, first)
        await until("three vote", lambda: voters(first) == 3)
        moved = others[0]
        await moved.swarm.close()
        taken = await asyncio.start_server(_hang_up, moved.host, moved.port)
        with contextlib.closing(taken):
            moved.listen = moved.address = f"{moved.host}:{moved.port + 1000}"
            await moved.restart()
            expected = {machine.address for machine in made}
            await until("logs agree", lambda: all(members_at(one) == expected for one in made))


async def test_a_leader_logs_its_new_address_before_its_loops_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with machines(tmp_path, 1) as (only,):
        await only.init()
        monkeypatch.setattr(Manager, "is_leader", False)
        await only.move("127.0.0.22")
        await until("the log says so", lambda: members_at(only) == {only.address})


async def test_a_running_manager_logs_its_new_address_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # the node must report its new address without waiting for its regular check
    monkeypatch.setattr("node.membership.raft_membership.NO_LEADER_S", 3600)
    async with machines(tmp_path, 1) as (only,):
        await only.init()
        elsewhere = f"127.0.0.22:{only.port}"
        monkeypatch.setattr(
            "node.membership.addresses.address_tracker.with_current_addresses",
            lambda old, *_: replace(old, address=elsewhere),
        )
        assert only.swarm.member is not None
        await only.swarm.member.follower.update_addresses()
        await until("the log says so", lambda: members_at(only) == {elsewhere})


async def test_a_manager_that_cannot_reach_its_own_address_has_a_session(tmp_path: Path) -> None:
    """A manager gets a session even if it cannot reach its own public address.

    Some routers translate such addresses only for other machines.
    """
    async with machines(tmp_path, 1) as (alone,):
        asked = InitRequest(listen_addr=alone.address, advertise_addr=f"{alone.host}:1")
        async with asyncio.timeout(WELCOME_S / 2):
            await create_cluster(alone.swarm, asked)


async def test_a_join_with_an_invalid_token_is_refused(tmp_path: Path) -> None:
    """The token is wrong, has no valid format, or belongs to another cluster.

    The attempt leaves nothing behind.
    """
    async with machines(tmp_path, 3) as (manager, other, joiner):
        await manager.init()
        await other.init()
        root = cluster(manager).root_ca
        wrong = join_tokens.new_token(root.certificate.encode(), random.Random(1))
        with pytest.raises(Forbidden, match="not valid for this cluster"):
            await joiner.join(wrong, manager)
        with pytest.raises(Forbidden, match="not valid for the cluster of"):
            await joiner.join(root.join_token_worker, other)
        with pytest.raises(Invalid, match="not a join token"):
            await joiner.join("let me in", manager)
        with pytest.raises(Unavailable, match="cannot reach"):
            await join_cluster(
                joiner.swarm,
                JoinRequest(remote_addrs=("127.0.0.9:1",), join_token=root.join_token_worker),
            )
        assert joiner.swarm.state == "inactive"
        assert not (joiner.directory / "swarm").exists()
        assert len(manager.store.view().find(Node)) == 1
        await joiner.join(root.join_token_worker, manager)
        assert not joiner.swarm.is_manager


async def test_a_join_skips_managers_whose_name_cannot_be_resolved(tmp_path: Path) -> None:
    async with machines(tmp_path, 2) as (manager, joiner):
        await manager.init()
        await join_cluster(
            joiner.swarm,
            JoinRequest(
                listen_addr=joiner.address,
                remote_addrs=("no..name:2377", manager.address),
                join_token=cluster(manager).root_ca.join_token_worker,
            ),
        )
        assert joiner.swarm.state == "active"


async def test_a_new_manager_that_the_leader_cannot_reach_is_refused(tmp_path: Path) -> None:
    async with machines(tmp_path, 2) as (manager, joiner):
        await manager.init()
        with pytest.raises(Invalid, match="cannot reach the new manager"):
            await join_cluster(
                joiner.swarm,
                JoinRequest(
                    listen_addr=joiner.address,
                    advertise_addr="127.0.0.77:1",
                    remote_addrs=(manager.address,),
                    join_token=cluster(manager).root_ca.join_token_manager,
                ),
            )
        assert joiner.swarm.state == "inactive"
        assert len(manager.store.view().find(Node)) == 1
        assert voters(manager) == 1
        await joiner.join(cluster(manager).root_ca.join_token_manager, manager)


async def test_a_join_refused_for_a_slow_clock_leaves_no_node_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with machines(tmp_path, 2) as (manager, joiner):
        await manager.init()
        ahead = dt.datetime.now(dt.UTC) + dt.timedelta(hours=2)
        monkeypatch.setattr(manager.clock, "now", lambda: ahead)
        # the manager checks certificates by the system's clock, which is the joiner's here
        monkeypatch.setattr(
            "node.membership.peer_api.authorization.fingerprint_if_expired", lambda connection: ""
        )
        for token in (cluster(manager).root_ca.join_token_worker,
                      cluster(manager).root_ca.join_token_manager):  # fmt: skip
            with pytest.raises(Invalid, match="not valid yet: check this machine's clock"):
                await joiner.join(token, manager)
            assert joiner.swarm.state == "inactive"
            assert len(manager.store.view().find(Node)) == 1


async def test_followers_forward_joins_and_requests_to_the_leader(tmp_path: Path) -> None:
    async with machines(tmp_path, 3) as (first, second, joiner):
        await form_cluster([first, second])
        await joiner.join(cluster(first).root_ca.join_token_manager, second)
        await until("three vote", lambda: voters(first) == 3)
        member = second.swarm.member
        assert member is not None
        assert member.manager is not None
        assert member.manager.leader_address == first.address
        attempt = rpc.RequestAttempt()
        answer = await member.trust.client.request(
            first.address, "POST", "/forward/v1.43/x?a=b", b"body", host="manager", headers={},
            attempt=attempt,
        )  # fmt: skip
        async with answer:
            assert (answer.status, await answer.text()) == (201, "POST /forward/v1.43/x body")
        assert attempt.sent


async def test_calls_for_managers_need_a_managers_certificate(tmp_path: Path) -> None:
    """Calls for managers are refused with other certificates.

    The test uses the certificates of a worker, of another cluster and of a removed node, and no
    certificate.
    """
    async with machines(tmp_path, 4) as (manager, worker, other, stranger):
        await manager.init()
        await other.init()
        await worker.join(cluster(manager).root_ca.join_token_worker, manager)
        held = worker.swarm.member
        foreign = other.swarm.member
        assert held is not None
        assert foreign is not None
        with pytest.raises(Forbidden, match="worker may not"):
            await held.trust.client.call(manager.address, "POST", "/raft/join", {"address": "x:1"})
        with pytest.raises(Forbidden, match="worker may not"):
            await held.trust.client.call(manager.address, "GET", "/forward/info")
        with pytest.raises(ShoalError, match="another cluster"):
            await foreign.trust.client.call(manager.address, "GET", "/ping")
        nobody = rpc.Client(tls.client_context(held.trust.root))
        with pytest.raises(Forbidden, match="needs a certificate"):
            await nobody.call(manager.address, "GET", "/session")
        await nobody.close()

        def remove(tx: object) -> None:
            found = tx.find(Cluster)[0]  # type: ignore[attr-defined]
            gone = {worker.swarm.node_id: "2100-01-01T00:00:00+00:00"}
            tx.put(replace(found, removed_nodes=gone))  # type: ignore[attr-defined]

        await manager.store.update(remove)
        with pytest.raises(Forbidden, match="was removed"):
            await held.trust.call_any_manager(
                IssuedCertificate, "/ca/renew", RenewCertRequest(request="")
            )
        assert stranger.swarm.state == "inactive"


async def test_a_removed_node_reports_its_removal_after_a_restart(tmp_path: Path) -> None:
    async with machines(tmp_path, 2) as (manager, worker):
        await manager.init()
        await worker.join(cluster(manager).root_ca.join_token_worker, manager)
        node = worker.swarm.node_id
        await worker.swarm.close()

        def remove(tx: Tx) -> None:
            tx.delete(Node, node)
            gone = {node: "2100-01-01T00:00:00+00:00"}
            tx.put(replace(tx.find(Cluster)[0], removed_nodes=gone))

        await manager.store.update(remove)
        await worker.restart()
        await until("it says so", lambda: worker.swarm.state == "error")
        assert f"{node} was removed from the cluster" in worker.swarm.error
        assert "swarm leave --force, then join again" in worker.swarm.error
        await leave_cluster(worker.swarm, force=True)
        await worker.join(cluster(manager).root_ca.join_token_worker, manager)
        assert worker.swarm.state == "active"


async def test_a_manager_refuses_certificates_of_other_clusters(tmp_path: Path) -> None:
    """The client of this test does not check the manager's certificate."""
    async with machines(tmp_path, 2) as (manager, other):
        await manager.init()
        await other.init()
        foreign = other.swarm.member
        assert foreign is not None
        context = tls.unverified_context()
        tls.load_credentials(context, foreign.trust._credentials)
        client = rpc.Client(context)
        with pytest.raises(ShoalError, match=r"TLS handshake|broke"):
            await client.call(manager.address, "GET", "/ping", host=None)
        await client.close()


async def test_init_with_a_port_in_use_names_it_and_leaves_nothing(tmp_path: Path) -> None:
    async with machines(tmp_path, 1) as (machine,):
        other = await asyncio.start_server(_hang_up, machine.host, machine.port)
        free = f"{machine.host}:{machine.port + 1}"
        in_use = f"port {machine.port} is in use on {machine.host} by .*; .* --listen-addr {free}"
        with contextlib.closing(other), pytest.raises(Invalid, match=in_use):
            await machine.init()
        assert machine.swarm.state == "inactive"
        assert not (machine.directory / "swarm").exists()
        await machine.init()
        with pytest.raises(Unavailable, match="already part of a swarm"):
            await machine.init()


async def _hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.close()


async def test_writes_fail_without_quorum_until_a_manager_returns(tmp_path: Path) -> None:
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        await made[0].crash()
        await made[1].crash()
        member = made[2].swarm.member
        assert member is not None
        assert member.manager is not None
        manager = member.manager
        await until("the loss is noticed", lambda: not manager.leader_address)
        with pytest.raises(Unavailable, match="does not have a leader"):
            await manager.wait_leader(0.1)
        await made[1].restart()
        await until("one of two leads", lambda: made[1].leads or made[2].leads)


async def test_a_node_with_damaged_files_reports_them_and_can_leave(tmp_path: Path) -> None:
    async with machines(tmp_path, 1) as (machine,):
        await machine.init()
        await machine.swarm.close()
        for path in [*(machine.directory / "swarm").glob("*.*"), *segments(machine)]:
            path.write_bytes(b"nonsense")
        await machine.restart()
        assert machine.swarm.state == "error"
        assert "state.json is damaged" in machine.swarm.error
        with pytest.raises(Unavailable, match="already part of a swarm"):
            await machine.init()
        with pytest.raises(Unavailable, match="may hold the last copy of the cluster's state"):
            await leave_cluster(machine.swarm, force=False)
        assert list((machine.directory / "swarm" / "raft").glob("*.wal"))
        await leave_cluster(machine.swarm, force=True)
        assert (machine.swarm.state, machine.forgotten) == ("inactive", 1)
        await machine.init()


@pytest.mark.parametrize("name", ["node.pem", "root.pem"])
@pytest.mark.parametrize("unlock", [False, True])
async def test_a_manager_replaces_its_damaged_certificate(
    tmp_path: Path, name: str, unlock: bool
) -> None:
    """A manager with a damaged certificate signs a new one with the CA's key in its Raft log.

    The first damaged file is one of release 0.1.0, without a checksum.
    """
    async with machines(tmp_path, 1) as (machine,):
        id = await machine.init(autolock=unlock)
        key = cluster(machine).unlock_key
        path = machine.directory / "swarm" / name
        content = path.read_bytes()[:-16]
        middle = len(content) // 3
        changed = content[:middle] + bytes([content[middle] ^ 1]) + content[middle + 1 :]
        for damaged in (changed, b"nonsense", b""):
            await machine.swarm.close()
            for each in (path, path.with_name(f"{name}.copy")):
                each.write_bytes(damaged)
            await machine.restart()
            if unlock:
                assert machine.swarm.state == "locked"
                await machine.swarm.unlock(key)
            await until("it leads again", lambda: machine.leads)
            assert machine.swarm.node_id == id


@pytest.mark.parametrize("name", ["node.pem", "state.json"])
async def test_a_full_disk_does_not_keep_the_daemon_from_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """A manager that must write a damaged file again says why it cannot, and does so later."""
    async with machines(tmp_path, 1) as (machine,):
        await machine.init()
        await machine.swarm.close()
        for each in (name, f"{name}.copy"):
            (machine.directory / "swarm" / each).write_bytes(b"nonsense")
        with monkeypatch.context() as patch:
            full = OSError(errno.ENOSPC, "No space left on device")
            patch.setattr("common.disk.atomic_files.replace", Mock(side_effect=full))
            await machine.restart()
            assert machine.swarm.state == "error"
            assert "No space left on device. Free some space" in machine.swarm.error
        await machine.restart()
        await until("it leads again", lambda: machine.leads)


async def test_init_reports_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with machines(tmp_path, 1) as (machine,):
        with monkeypatch.context() as patch:
            full = OSError(errno.ENOSPC, "No space left on device")
            patch.setattr("common.disk.atomic_files.replace", Mock(side_effect=full))
            with pytest.raises(Unavailable, match="No space left on device"):
                await machine.init()
        assert machine.swarm.state == "inactive"
        await machine.init()


def segments(machine: Machine) -> list[Path]:
    return sorted((machine.directory / "swarm" / "raft").glob("*.wal"))


@pytest.mark.parametrize("unlock", [False, True])
async def test_a_manager_restores_its_state_file_from_the_raft_log(
    tmp_path: Path, unlock: bool
) -> None:
    async with machines(tmp_path, 1) as (machine,):
        await create_cluster(
            machine.swarm,
            InitRequest(
                listen_addr=machine.address,
                advertise_addr=machine.address,
                data_path_addr="127.0.0.99",
                auto_lock_managers=unlock,
            ),
        )
        key = cluster(machine).unlock_key
        member = machine.swarm.member
        assert member is not None
        state = member.state
        directory = machine.directory / "swarm"
        for damage in (b"nonsense", None):
            await machine.swarm.close()
            for name in ("state.json", "state.json.copy"):
                if damage is None:
                    (directory / name).unlink()
                else:
                    (directory / name).write_bytes(damage)
            await machine.restart()
            if unlock:
                assert machine.swarm.state == "locked"
                await machine.swarm.unlock(key)
            await until("it leads again", lambda: machine.leads)
            member = machine.swarm.member
            assert member is not None
            assert member.state == replace(state, listen_interface=None, advertise="", data_path="")
        assert (directory / "state.json.damaged").read_bytes() == b"nonsense"


async def test_the_only_manager_asks_the_user_for_its_lost_raft_log(tmp_path: Path) -> None:
    """No other manager has a copy of the log, so the manager would wait forever."""
    async with machines(tmp_path, 1) as (machine,):
        id = await machine.init()
        await machine.swarm.close()
        raft = machine.directory / "swarm" / "raft"
        raft.rename(machine.directory / "away")
        await machine.restart()
        assert machine.swarm.state == "error"
        assert f"the Raft log in {raft} is missing" in machine.swarm.error
        (machine.directory / "away").rename(raft)
        await machine.restart()
        await until("it leads again", lambda: machine.leads)
        assert machine.swarm.node_id == id


async def test_a_damaged_raft_log_stops_the_manager_with_an_error(tmp_path: Path) -> None:
    async with machines(tmp_path, 1) as (machine,):
        await machine.init()
        await machine.swarm.close()
        files = (machine.directory / "swarm" / "raft").rglob("*")
        segment = max(files, key=lambda path: path.stat().st_size if path.is_file() else 0)
        data = bytearray(segment.read_bytes())
        # the damage is not at the end of the log, where a crash could be the cause
        data[len(data.rstrip(b"\0")) // 3] ^= 0xFF
        segment.write_bytes(data)
        await machine.restart()
        await until("the damage shows", lambda: machine.swarm.state == "error")
        assert "the Raft log is damaged" in machine.swarm.error
        with pytest.raises(Unavailable, match="may hold the last copy"):
            await leave_cluster(machine.swarm, force=False)


async def add_config(machine: Machine, name: str) -> None:
    config = Config(id=name, spec=ConfigSpec(name=name, data=bytes(50)))
    await machine.store.update(lambda tx: tx.put(config))


def configs(machine: Machine) -> list[str]:
    return sorted(config.id for config in machine.store.view().find(Config))


async def test_a_forced_new_cluster_has_the_undamaged_part_of_the_log(tmp_path: Path) -> None:
    """Everything before the damage is restored, and the damaged log is kept."""
    async with machines(tmp_path, 1) as (machine,):
        id = await machine.init()
        names = [f"{number:02}" for number in range(20)]
        for name in names:
            await add_config(machine, name)
        await machine.swarm.close()
        segment = machine.directory / "swarm" / "raft" / "log-0000000000000001.wal"
        damaged = bytearray(segment.read_bytes())
        damaged[len(damaged.rstrip(b"\0")) * 3 // 4] ^= 0xFF
        segment.write_bytes(damaged)
        await machine.restart()
        await until("the damage shows", lambda: machine.swarm.state == "error")
        with pytest.raises(Conflict, match="keeps the damaged log"):
            await preview_force_new_cluster(machine.swarm)
        asked = InitRequest(data_path_addr="127.0.0.9")
        assert await force_new_cluster(machine.swarm, asked) == id
        assert machine.swarm.member is not None
        assert machine.swarm.member.state.data_path == "127.0.0.9"
        found = configs(machine)
        assert found == names[: len(found)]
        assert 1 < len(found) < len(names)
        aside = machine.directory / "swarm" / "raft.damaged"
        assert (aside / segment.name).read_bytes() == damaged
        await add_config(machine, "new")
        await machine.restart()
        await until("it leads again", lambda: machine.leads)
        assert configs(machine) == [*found, "new"]


async def test_a_leader_with_a_failing_component_hands_over(tmp_path: Path) -> None:
    """If it is the only manager, it gives up the lead, and then leads again."""
    async with machines(tmp_path, 2) as made:
        await form_cluster(made)
        made[0].part.fail()
        await until("the other leads", lambda: made[1].leads)
        await leave_cluster(made[0].swarm, force=True)
        await until("it leads alone", lambda: voters(made[1]) == 1 and made[1].leads)
        member = made[1].swarm.member
        assert member is not None
        assert member.manager is not None
        failing = member.manager.dispatcher
        made[1].part.fail()
        await until("the term ends", lambda: not made[1].leads)
        await until("it leads again", lambda: made[1].leads)
        assert member.manager.dispatcher is not failing


async def test_followers_forward_requests_to_the_next_leader(tmp_path: Path) -> None:
    """Only requests that read, or were not sent yet, are sent again."""
    async with machines(tmp_path, 3) as made:
        await form_cluster(made)
        member = made[1].swarm.member
        assert member is not None

        async def handler(request: web.Request) -> web.StreamResponse:
            assert member.manager is not None
            return await forward_to_leader(member.trust.client, member.manager, request)

        app = web.Application()
        app.router.add_route("*", "/{path:.*}", handler)
        async with TestClient(TestServer(app)) as client:
            answer = await client.post("/services/create?a=b", data=b"spec")
            assert (answer.status, answer.headers["X-Kept"]) == (201, "yes")
            assert await answer.text() == "POST /forward/services/create spec"
            await made[0].crash()
            answer = await client.get("/services")
            assert answer.status == 201
            answer = await client.post("/services/create", data=b"spec")
            assert answer.status == 201
