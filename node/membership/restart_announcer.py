"""Keeps a node's tasks during a slow restart of its daemon, by announcing the restart repeatedly.

A daemon that stops announces this once, and the leader then waits 10 seconds. This process repeats
the announcement until the next daemon listens; from then on, the leader's own probes give it time.
Nothing is stored in the cluster, so the hold ends with this process, or with its machine.

`cli/machines/restart_hold.py` sends this file to the machine, where it runs with the modules of the
release that is about to be replaced. So it may import only what 0.5.0 and all later releases have.
"""

import asyncio
import contextlib
import os
import ssl
from pathlib import Path

from common.asyncio_tasks import read_in_thread
from common.crypto import tls
from common.errors import ShoalError
from common.wire import rpc
from manager.dispatcher.liveness.tcp_probe import accepts_connections
from manager.raft.keyring import key_wrapper_for
from node.membership.credentials.identity import IdentityFiles, NodeIdentity

_PERIOD_S = 1.0  # a new leader waits only 3 seconds for a manager that sends no Raft messages
_INSTALL_S = 3600.0  # how long the installation may take until it stops the daemon
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}


def start(state_dir: str, pid_file: str, limit_s: float, unlock_key: str) -> None:
    """Start the announcer in the background. It ends when `pid_file` no longer names it."""
    found = IdentityFiles(Path(state_dir)).load(key_wrapper_for(unlock_key))
    if found is None:
        raise SystemExit("the machine is in no cluster")
    identity, credentials = found
    context = tls.client_context(credentials.root, credentials)
    if os.fork():
        return
    os.setsid()
    Path(pid_file).write_text(str(os.getpid()))
    null = os.open(os.devnull, os.O_RDWR)
    for stream in range(3):  # ssh returns when these are closed
        os.dup2(null, stream)
    asyncio.run(_run_until_released(identity, context, Path(pid_file), limit_s))


async def _run_until_released(
    identity: NodeIdentity, context: ssl.SSLContext, pid_file: Path, limit_s: float
) -> None:
    async with asyncio.TaskGroup() as group:
        announcing = group.create_task(announce_restart(identity, rpc.Client(context), limit_s))
        while not announcing.done() and await read_in_thread(_names_this_process, pid_file):
            await asyncio.wait([announcing], timeout=_PERIOD_S)
        announcing.cancel()


def _names_this_process(pid_file: Path) -> bool:
    try:
        return pid_file.read_text() == str(os.getpid())
    except FileNotFoundError:
        return False


async def announce_restart(identity: NodeIdentity, client: rpc.Client, limit_s: float) -> None:
    """Wait until the daemon stops. Then announce its restart whenever it is away, for `limit_s`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_INSTALL_S):
            while await _is_listening(identity):  # noqa: ASYNC110 - it is another process
                await asyncio.sleep(_PERIOD_S)
        # Each manager gets its own requests, so that one that hangs delays no announcement.
        async with asyncio.timeout(limit_s), asyncio.TaskGroup() as group:
            for address in identity.manager_addresses:
                if address != identity.address:
                    group.create_task(_announce_to(address, identity, client))


async def _announce_to(address: str, identity: NodeIdentity, client: rpc.Client) -> None:
    while True:
        if not await _is_listening(identity):  # an announcement would end the daemon's session
            with contextlib.suppress(ShoalError):
                await client.call(address, "POST", "/node/pause")
        await asyncio.sleep(_PERIOD_S)


async def _is_listening(identity: NodeIdentity) -> bool:
    host, _, port = identity.listen.rpartition(":")
    return await accepts_connections(f"{_LOOPBACK.get(host, host)}:{port}", _PERIOD_S)
