"""Tests how a node starts its manager, and how it continues after errors."""

import asyncio
import errno
import random
import socket
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from common.config import DaemonConfig
from common.crypto.tls import MANAGER, Credentials, Identity
from common.errors import Forbidden, Invalid, NodeRemoved, ShoalError, Unavailable
from common.ids import IdGenerator
from common.protocol.ca import RaftJoined
from common.protocol.dispatcher import ManagerAddress
from manager.ca.authority import node_removed_error
from manager.ca.certificates import sign
from manager.raft.errors import LogCorrupted
from manager.raft.keyring import Keyring
from node.membership import create_cluster as creation
from node.membership import recover_cluster as recovery
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.cluster_membership import ClusterMembership, MembershipDeps
from node.membership.create_cluster import create_cluster
from node.membership.credentials.identity import IdentityFiles, NodeIdentity, StoredIdentity
from node.membership.leave_cluster import leave_cluster
from node.membership.local_state import Failed
from node.membership.recover_cluster import force_new_cluster
from node.membership.swarm_lifecycle import Swarm
from tests.support.fakes.memory_proposer import LoopClock
from tests.support.formation import machines
from tests.support.ports import free_port
from tests.unit.manager.ca.sample_root import KEY, NOW, REQUEST, ROOT
from tests.unit.node.membership.identities import HELD, STATE
from worker.network.netlink.connection import NetlinkError

OWN = Identity(STATE.node_id, MANAGER, STATE.cluster_id)
CREDENTIALS = Credentials(root=ROOT[0], certificate=sign(*ROOT, REQUEST, OWN, NOW), key=KEY)


async def no_work(*_: object) -> None: ...


@pytest.fixture(name="deps")
def _deps(tmp_path: Path) -> MembershipDeps:
    rng = random.Random(1)
    unused = Mock()
    return MembershipDeps(
        config=DaemonConfig(state_dir=tmp_path), files=IdentityFiles(tmp_path), clock=LoopClock(),
        ids=IdGenerator(rng), rng=rng, make_agent=unused, make_api=unused, make_parts=unused,
        read_layer=unused, relay=unused, serve_api=unused, make_image_holder=unused,
        read_volume=unused, usage=unused, traffic=unused, machine=unused, serve_access=unused,
    )  # fmt: skip


async def test_a_promoted_node_joins_the_managers_after_its_disk_was_full(
    deps: MembershipDeps, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = ClusterMembership(deps, STATE, CREDENTIALS)
    asked, set_guard = [], Keyring.set_wrapper

    async def ask(_: object, path: str, __: object) -> RaftJoined:
        asked.append(path)
        return RaftJoined(raft_id=f"r{len(asked)}", lock_version=1)

    def refuse_once(*given: Any) -> bool:
        monkeypatch.setattr(Keyring, "set_wrapper", set_guard)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(member.trust, "call_any_manager", ask)
    monkeypatch.setattr(Keyring, "set_wrapper", refuse_once)
    await member.raft.ensure_joined()
    await member.close()
    assert asked == ["/raft/join", "/raft/join"]
    assert member.state.raft_id == "r2"


async def test_a_promoted_node_warns_while_the_leader_refuses_it(
    deps: MembershipDeps, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = ClusterMembership(deps, STATE, CREDENTIALS)
    errors, warned = [Unavailable("ask again"), Invalid("check the firewalls")], []

    async def ask(*_: object) -> RaftJoined:
        warned.append([one for one in member.warnings if "cannot join" in one])
        if errors:
            raise errors.pop(0)
        return RaftJoined(raft_id="r")

    monkeypatch.setattr(member.trust, "call_any_manager", ask)
    await member.raft.ensure_joined()
    await member.close()
    text = "this node was promoted, but cannot join the managers: check the firewalls"
    assert warned == [[], [], [text]]
    assert text not in member.warnings


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (NetlinkError(errno.EBUSY), "a system call failed: .*Device or resource busy.*; try again"),
        (OSError(errno.ENOSPC, "No space left on device"), "cannot write .*Free some space"),
    ],
)
async def test_only_disk_errors_of_swarm_commands_are_blamed_on_the_disk(
    deps: MembershipDeps, error: OSError, says: str
) -> None:
    async def forget() -> None:
        raise error

    swarm = Swarm(deps, forget)
    swarm.phase = Failed("this node cannot take part in its cluster", None)
    with pytest.raises(Unavailable, match=says):
        await leave_cluster(swarm, force=True)


async def test_a_manager_that_continues_with_a_part_of_its_log_counts_as_recovered(
    deps: MembershipDeps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, it would assume that the other nodes are just starting, and wait for them."""
    started: list[ClusterMembership] = []

    monkeypatch.setattr(recovery, "machine_interfaces", list)
    monkeypatch.setattr(recovery, "salvage_raft_log", no_work)
    swarm = Swarm(deps, no_work)
    state = replace(STATE, managers=(ManagerAddress(node_id=STATE.node_id, address=STATE.address),))
    before = ClusterMembership(deps, state, CREDENTIALS)
    swarm.phase = Failed("damaged", before, LogCorrupted(deps.files.raft_directory, 0, "damaged"))
    monkeypatch.setattr(swarm, "run", started.append)
    monkeypatch.setattr(swarm, "wait_leader", no_work)
    await force_new_cluster(swarm, InitRequest())
    for member in (before, *started):
        await member.close()
    assert [member._recovered for member in started] == [True]


async def test_a_failed_swarm_init_closes_its_socket_after_the_listener_has_ended(
    deps: MembershipDeps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the event loop would confuse the socket with the next one that is opened."""
    swarm = Swarm(deps, no_work)
    sockets: list[socket.socket] = []
    was_open: list[bool] = []

    async def create(*arguments) -> None:
        sockets.append(arguments[-1])
        raise Unavailable("the manager did not start in time")

    async def end_membership() -> None:
        was_open.extend(each.fileno() >= 0 for each in sockets)

    monkeypatch.setattr(creation, "_create", create)
    monkeypatch.setattr(swarm, "end_membership", end_membership)
    monkeypatch.setattr(creation, "check_vxlan_port_free", lambda _: None)
    listen = f"127.0.0.1:{free_port()}"
    with pytest.raises(Unavailable, match="did not start in time"):
        await create_cluster(swarm, InitRequest(listen_addr=listen, advertise_addr="127.0.0.1"))
    assert was_open == [True]
    assert [each.fileno() for each in sockets] == [-1]


async def test_a_manager_behind_a_router_renews_its_certificate_at_its_local_address(
    deps: MembershipDeps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many routers do not let a machine connect to itself at the router's address."""
    own, other = (ManagerAddress(node_id=id, address=f"{id}:2377") for id in ("router", "other"))
    state = replace(STATE, address=own.address, managers=(own, other))
    member, asked = ClusterMembership(deps, state, CREDENTIALS), []

    async def ask(_: object, address: str, *__: object) -> None:
        asked.append(address)
        raise Unavailable("no answer")

    monkeypatch.setattr(member.trust.client, "post", ask)
    monkeypatch.setattr(member, "_listener", SimpleNamespace(role=MANAGER, close=no_work))
    with pytest.raises(Unavailable):
        await member.trust.call_any_manager(object, "/ca/renew", {})
    await member.close()
    assert asked == ["127.0.0.1:2377", "other:2377"]


@pytest.mark.parametrize(
    ("answers", "ends"),
    [
        ([Forbidden("not a manager"), "issued"], "issued"),
        ([Forbidden("too old"), Unavailable("no answer")], Forbidden),
        ([Unavailable("no answer"), Forbidden("too old")], Forbidden),
        ([node_removed_error("n"), "issued"], NodeRemoved),
    ],
)
async def test_another_machine_at_a_managers_address_does_not_prevent_a_renewal(
    deps: MembershipDeps, monkeypatch: pytest.MonkeyPatch, answers: list[Any], ends: Any
) -> None:
    managers = tuple(ManagerAddress(node_id=id, address=f"{id}:2377") for id in "ab")
    member, left = ClusterMembership(deps, replace(STATE, managers=managers), HELD), iter(answers)

    async def ask(*_: object) -> str:
        answer = next(left)
        if isinstance(answer, ShoalError):
            raise answer
        return str(answer)

    monkeypatch.setattr(member.trust.client, "post", ask)
    if isinstance(ends, str):
        assert await member.trust.call_any_manager(str, "/ca/renew", {}) == ends
    else:
        with pytest.raises(ends):
            await member.trust.call_any_manager(str, "/ca/renew", {})
    await member.close()


async def test_a_machine_without_memory_for_a_new_process_repeats_the_renewal(
    deps: MembershipDeps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any error except a ShoalError would end the node's membership."""

    async def refuse(_: object) -> None:
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr("node.membership.credentials.security_config.run_in_process", refuse)
    member = ClusterMembership(deps, STATE, HELD)
    with pytest.raises(Unavailable, match="Cannot allocate memory"):
        await member.trust.renew_certificate()
    await member.close()


async def test_an_error_in_the_usage_history_does_not_end_the_membership(
    deps: MembershipDeps, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail() -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    usage: Any = SimpleNamespace(run=fail, series=None)
    member = ClusterMembership(replace(deps, usage=usage), STATE, HELD)
    await member._record_usage()
    await member.close()
    assert "is not recorded any more" in caplog.text


async def test_a_membership_that_ends_at_once_closes_its_connections(deps: MembershipDeps) -> None:
    swarm, member = Swarm(deps, no_work), ClusterMembership(deps, STATE, HELD)
    swarm.run(member)
    await swarm.close()
    assert member.trust.client._calls.closed


async def test_a_demoted_node_forgets_its_raft_id_when_its_disk_has_space_again(
    deps: MembershipDeps, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = ClusterMembership(deps, replace(STATE, raft_id="r1"), HELD)
    deps.files.save_credentials(HELD, sealed=False)
    save, tries = deps.files.save_state, 0

    def refuse_once(state: NodeIdentity) -> None:
        nonlocal tries
        tries += 1
        if tries == 1:
            raise OSError(errno.ENOSPC, "No space left on device")
        save(state)

    monkeypatch.setattr(deps.files, "save_state", refuse_once)
    await member.raft.delete_log()
    await member.close()
    assert tries == 2
    found = IdentityFiles(deps.config.state_dir).load()
    assert found is not None
    assert found[0].raft_id == ""


@pytest.mark.parametrize(("is_admitted", "then"), [(False, "inactive"), (True, "pending")])
async def test_a_node_that_joins_is_pending_until_its_first_session(
    deps: MembershipDeps, is_admitted: bool, then: str
) -> None:
    swarm = Swarm(deps, no_work)
    with swarm.mark_joining():
        if is_admitted:
            swarm.run(ClusterMembership(deps, STATE, HELD))
        assert swarm.state == "pending"
    assert swarm.state == then
    if swarm.member is not None:
        swarm.member.welcomed.set()
        assert swarm.state == "active"
    await swarm.close()


@pytest.mark.real_time
async def test_no_write_of_the_identity_outlives_the_membership() -> None:
    """It would bring back state.json after `swarm leave` has deleted the other files."""
    began, may_end = threading.Event(), threading.Event()
    files = Mock(save_state=lambda _: (began.set(), may_end.wait()))
    saving = asyncio.get_running_loop().create_task(StoredIdentity(STATE, files).save(STATE))
    await asyncio.to_thread(began.wait)  # noqa: TID251
    saving.cancel()
    ended, _ = await asyncio.wait([saving], timeout=0.05)
    may_end.set()
    await asyncio.wait([saving])
    assert not ended


@pytest.mark.real_time
async def test_a_first_manager_saves_its_identity_only_when_its_cluster_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "node.membership.addresses.address_change.mac_addresses", lambda _: ("mac",)
    )
    async with machines(tmp_path, 1) as (machine,):
        saved = set()

        def save(state: NodeIdentity) -> None:
            exists = machine.swarm.is_manager and machine.node(state.node_id) is not None
            saved.add((exists, state.hardware))

        monkeypatch.setattr(machine.swarm.deps.files, "save_state", save)
        await machine.init()
        assert saved == {(True, ("mac",))}


async def test_a_manager_warns_while_its_backups_fail(deps: MembershipDeps) -> None:
    member = ClusterMembership(deps, STATE, CREDENTIALS)
    member.copies = Mock(warnings=("no backup",))
    await member.close()
    assert "no backup" in member.warnings
