"""Backs up the state of a simulated cluster, and restores it after the loss of its only manager."""

import asyncio
import io
import shutil

from msgspec.structs import replace

from common.model.node import Availability, Node
from manager.state_backups.restore import StateBackup, read_backup
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.recover_cluster import restore_cluster
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.waiting import until


async def back_up(cluster: SimulatedCluster) -> StateBackup:
    key = (await cluster.shoal("swarm backup-key --quiet")).stdout.strip()
    path = cluster.project / "cluster.backup"
    path.unlink(missing_ok=True)
    await cluster.shoal(f"swarm backup --output {path.name}")
    return read_backup(io.BytesIO(path.read_bytes()), path.name, key)


async def restore_on_drained_manager(cluster: SimulatedCluster, backup: StateBackup) -> None:
    """Wipe the manager's machine, restore `backup` on it, and remove its former node."""
    machine = cluster.leader
    machine.kill_daemon()
    machine.power_off()
    shutil.rmtree(machine.config.state_dir)
    await machine.start()

    async def restore() -> None:
        await restore_cluster(machine.daemon.load_swarm(), backup, InitRequest())

    loop = asyncio.get_running_loop()
    restoring = loop.create_task(restore(), context=machine.process.new_context())
    # The restore ends when the node is ready, and by then it could have got tasks.
    await until(lambda: restoring.done() or cluster.find_leader(), deadline_s=60, period_s=0.02)
    if restoring.done():
        restoring.result()
    nodes = cluster.manager.api.nodes
    node = nodes.get(machine.node_id)
    await nodes.update(
        node.id, node.version.index, replace(node.spec, availability=Availability.DRAIN)
    )
    await restoring
    for node in backup.view.find(Node):
        if node.manager_status is not None:
            await nodes.remove(node.id, force=True)
