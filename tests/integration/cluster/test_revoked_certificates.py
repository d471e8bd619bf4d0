"""Checks with real certificates that all nodes refuse a former manager, also after a restart."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from msgspec.structs import replace

from common.clock import SystemClock
from common.crypto import tls
from common.errors import Forbidden
from common.model.cluster import Cluster
from common.model.node import Role
from common.protocol.dispatcher import RevokedNodes
from common.protocol.manager_addresses import ManagerListNotice
from common.wire import rpc
from manager.api.nodes import Nodes
from manager.ca.certificates import BACK_DATE
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.recover_cluster import force_new_cluster
from tests.support.formation import Machine, machines, until

LAYER = "/layers/sha256:" + "a" * 64


@contextlib.asynccontextmanager
async def server_with(credentials: tls.Credentials) -> AsyncIterator[tuple[str, list[str]]]:
    """Yield the address of a server with `credentials`, and the paths that it was asked for."""
    asked = []

    async def answer(request: web.BaseRequest) -> web.Response:
        asked.append(request.path)
        return web.Response()

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    bound = socket.create_server(("127.0.0.1", 0))
    await web.SockSite(runner, bound, ssl_context=tls.server_context(credentials)).start()
    try:
        yield f"127.0.0.1:{bound.getsockname()[1]}", asked
    finally:
        await runner.cleanup()


async def test_all_nodes_refuse_a_demoted_and_then_removed_manager(tmp_path: Path) -> None:
    async with machines(tmp_path, 4) as (leader, follower, former, worker):
        await leader.init()
        [cluster] = leader.store.view().find(Cluster)
        for machine in (follower, former):
            await machine.join(cluster.root_ca.join_token_manager, leader)
        await worker.join(cluster.root_ca.join_token_worker, leader)
        others = (leader, follower, worker)
        former_id, old = former.swarm.node_id, former.swarm.member.trust.credentials

        async def call(machine: Machine, path: str, body: object = None) -> None:
            method = "GET" if body is None else "POST"
            await client.call(machine.address, method, path, body, host=machine.swarm.node_id)

        def leading() -> Machine:
            return leader if leader.leads else follower

        def has_stored(machine: Machine) -> bool:
            return machine.node(former_id).role is Role.WORKER

        def all_know(kind: str) -> bool:
            return all(former_id in getattr(m.swarm.member.state.revoked, kind) for m in others)

        client = rpc.Client(tls.client_context(old.root, old))
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(client.close)
            for machine in others:
                await call(machine, "/managers", ManagerListNotice())
            stream = await client.open_frame_sender(
                follower.address, "/raft/stream", host=tls.MANAGER
            )

            await leading().set_role(former_id, Role.WORKER)
            await until("all know of the demotion", lambda: all_know("demoted"))
            await until("all have stored it", lambda: all(map(has_stored, (leader, follower))))
            for machine in others:
                await call(machine, LAYER)
                with pytest.raises(Forbidden, match="not a manager any more"):
                    await call(machine, "/managers", ManagerListNotice())
            for machine in (leader, follower):
                for path, body in (("/raft/read-index", {}), ("/raft/stream", None)):
                    with pytest.raises(Forbidden, match="not a manager any more"):
                        await call(machine, path, body)
            stream.send(b"a message on a stream from before")
            async with asyncio.timeout(15):
                await stream._lost.wait()

            nodes = Nodes(leading().store, SystemClock(), list)
            assert "swarm ca --rotate" in nodes.removal_warnings(former_id)[0]
            assert not nodes.removal_warnings(worker.swarm.node_id)
            await nodes.remove(former_id, force=True)
            await until("all know of the removal", lambda: all_know("removed"))
            await until("the follower has it", lambda: follower.node(former_id) is None)
            for machine in others:
                with pytest.raises(Forbidden, match="was removed"):
                    await call(machine, LAYER)

            files = worker.swarm.deps.files
            await until("it is saved", lambda: bool(files.load()[0].revoked.removed))
            for machine in (former, follower, leader):
                await machine.swarm.close()
            await worker.restart()
            async with server_with(old) as (address, asked):
                with pytest.raises(Forbidden, match="revoked certificate"):
                    await worker.swarm.member.connect(address)
                assert asked == []


async def test_workers_follow_a_demoted_manager_that_forces_a_new_cluster(tmp_path: Path) -> None:
    """It was demoted while it was cut off, and is now the only manager that is left."""
    async with machines(tmp_path, 2) as (manager, worker):
        await manager.init()
        [cluster] = manager.store.view().find(Cluster)
        await worker.join(cluster.root_ca.join_token_worker, manager)
        start, member = manager.swarm.member.trust.certificate.not_before, worker.swarm.member
        revoked = RevokedNodes(demoted=(manager.swarm.node_id,), newest_start=start.timestamp())
        member._identity.state = replace(member.state, revoked=revoked)
        with pytest.raises(Forbidden, match="revoked certificate"):
            await member.connect(manager.address)
        # Certificates count whole seconds.
        await until("the next second", lambda: (manager.clock.now() - BACK_DATE - start).seconds)
        await force_new_cluster(manager.swarm, InitRequest())
        await until("the worker has a session", lambda: member.state.revoked == RevokedNodes())
