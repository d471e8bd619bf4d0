"""Restores a cluster from a backup after all managers are lost.

Certificates and Raft logs are real, and everything runs on loopback.
"""

import asyncio
import datetime as dt
import io
import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.errors import Conflict
from common.model.cluster import Cluster
from common.model.node import Node, Role
from common.model.secret import Secret, SecretSpec
from common.state_backups.backup_key import new_backup_key
from manager.ca import certificates, root_rotation
from manager.state_backups.encryption_key import ensure_backup_key
from manager.state_backups.online_backup import live_backup
from manager.state_backups.restore import StateBackup, read_backup
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.credentials.identity import IdentityFiles
from node.membership.leave_cluster import leave_cluster
from node.membership.recover_cluster import preview_restore, restore_cluster
from tests.support.formation import Machine, machines, until


async def form_cluster(made: list[Machine]) -> None:
    """Make a cluster: the first two of `made` are managers, the third is a worker."""
    await made[0].init()
    ca = made[0].store.view().find(Cluster)[0].root_ca
    await made[1].join(ca.join_token_manager, made[0])
    await made[2].join(ca.join_token_worker, made[0])


async def backed_up(machine: Machine, leader: Machine) -> StateBackup:
    """Return the content of a backup of `machine`."""
    key = await ensure_backup_key(
        leader.store, lambda: new_backup_key(random.Random(1)), rotate=False
    )
    await machine.manager.catch_up()
    now = machine.clock.now()
    file = live_backup(machine.store, machine.swarm.node_id, 1, now, is_current=True)
    return read_backup(io.BytesIO(b"".join(file)), "FILE", key)


def asked(machine: Machine) -> InitRequest:
    return InitRequest(listen_addr=machine.address, advertise_addr=machine.address)


async def test_a_cluster_can_be_restored_on_another_machine(tmp_path: Path) -> None:
    async with machines(tmp_path, 4) as made:
        first, second, worker, new = made
        await form_cluster(made)
        secret = Secret(id="s1", spec=SecretSpec(name="password", data=b"1234"))
        await first.store.update(lambda tx: tx.put(secret))
        backup = await backed_up(second, first)
        with pytest.raises(Conflict, match=f"still run: {first.address}, {second.address}"):
            await restore_cluster(new.swarm, backup, asked(new))
        assert new.swarm.state == "inactive"
        assert IdentityFiles(new.directory).load() is None

        lost = {first.swarm.node_id, second.swarm.node_id}
        before = first.store.version
        await first.swarm.close()
        with pytest.raises(Conflict, match=f"still run: {second.address}"):
            await restore_cluster(new.swarm, backup, asked(new))
        await second.swarm.close()
        plan = await preview_restore(new.swarm, backup, asked(new))
        assert plan.against == ()
        assert {one.node_id for one in plan.lost_managers} == lost
        assert new.swarm.state == "inactive"

        await restore_cluster(new.swarm, backup, asked(new))
        await until("it leads", lambda: new.leads)
        view = new.store.view()
        assert view.find(Secret)[0].spec == secret.spec
        assert {node.id for node in view.find(Node) if node.role is Role.MANAGER} == {
            new.swarm.node_id
        }
        assert min(item.version.index for item in view.find(Node)) > before + 1_000_000
        known = [(new.swarm.node_id, new.address)]
        await until("the worker found it", lambda: worker.swarm.managers == known)

        # While the restored manager is off, the old managers return, and form a cluster again.
        await new.swarm.close()
        old = (first, second)
        await asyncio.gather(*(machine.restart() for machine in old))
        await until("one of them leads", lambda: any(one.leads for one in old))
        await until("they have the worker", lambda: worker.swarm.managers != known)
        await new.restart()
        everybody = (*old, worker)
        await until("all follow", lambda: all(one.swarm.managers == known for one in everybody))
        await until("nobody else manages", lambda: not any(one.swarm.is_manager for one in old))
        assert new.leads
        assert new.store.view().find(Secret)[0].spec == secret.spec


async def test_a_manager_that_was_demoted_since_the_backup_names_its_leader(tmp_path: Path) -> None:
    async with machines(tmp_path, 3) as (first, second, new):
        node_id = await first.init()
        backup = await backed_up(first, first)
        await second.join(backup.cluster.root_ca.join_token_manager, first)
        await first.set_role(node_id, Role.WORKER)
        member = first.swarm.member

        def is_worker() -> bool:
            assert member is not None
            listener = member._listener
            listens = listener and listener.role == "worker" and listener.server.address
            return bool(listens and member._leader() == second.address)

        await until("the first is a worker of the second", is_worker)
        with pytest.raises(Conflict, match=f"still run: {second.address}"):
            await restore_cluster(new.swarm, backup, asked(new))


async def test_managers_with_a_newer_root_than_the_backup_are_noticed(tmp_path: Path) -> None:
    async with machines(tmp_path, 4) as made:
        first, second, _, new = made
        await form_cluster(made)
        backup = await backed_up(first, first)
        root, key = certificates.new_root(backup.cluster.id, first.clock.now())
        ca = root_rotation.begin(backup.cluster.root_ca, root.decode(), key.decode())
        await first.store.update(lambda tx: tx.put(replace(tx.find(Cluster)[0], root_ca=ca)))
        await until(
            "only the new root is trusted",
            lambda: all(one.swarm.member.trust.root == root for one in made[:3]),
        )
        with pytest.raises(Conflict, match=f"still run: {first.address}, {second.address}. "):
            await restore_cluster(new.swarm, backup, asked(new))

        # Neither the worker nor the manager of another cluster is an obstacle.
        await second.swarm.close()
        await leave_cluster(first.swarm, force=True)
        await first.init()
        assert (await preview_restore(new.swarm, backup, asked(new))).against == ()


async def test_a_root_that_is_not_valid_now_prevents_the_restore(tmp_path: Path) -> None:
    async with machines(tmp_path, 2) as (old, new):
        await old.init()
        (cluster,) = old.store.view().find(Cluster)
        root, key = certificates.new_root(cluster.id, old.clock.now() + dt.timedelta(days=9))
        ca = replace(cluster.root_ca, certificate=root.decode(), key=key.decode())
        await old.store.update(lambda tx: tx.put(replace(tx.find(Cluster)[0], root_ca=ca)))
        backup = await backed_up(old, old)
        await old.swarm.close()
        assert "clock" in "".join((await preview_restore(new.swarm, backup, asked(new))).against)
        with pytest.raises(Conflict, match="clock"):
            await restore_cluster(new.swarm, backup, asked(new))
        assert IdentityFiles(new.directory).load() is None
