"""Keeps a second machine with a node's identity from taking the node's session.

A hello with another boot id comes either from the node after a reboot, or from a copy of its
machine. It is a copy if the node's present session is still alive. Most copies find that out by
themselves (`node/membership/addresses/copied_machine.py`), but not those that cannot reach their
original.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping

from common.protocol.dispatcher import Hello, Refused
from manager.dispatcher.liveness.liveness import Liveness
from manager.dispatcher.session import Connection

log = logging.getLogger(__name__)

WAIT_BEATS = 2  # heartbeat periods to wait for a sign of life in the present session
TWINS_MAX = 16  # copies that are remembered for one node


class Twins:
    """Decides whether a hello comes from a copy of a node that is alive."""

    def __init__(
        self,
        connections: Mapping[str, Connection],
        liveness: Liveness,
        tell: Callable[[str, str], None],
    ) -> None:
        """`tell(node_id, address)` tells a node that its copy at `address` was refused."""
        self._connections = connections
        self._liveness = liveness
        self._tell = tell
        # Node id -> hashes of its copies' boot ids. They stay refused between the node's sessions.
        self._known: dict[str, set[int]] = {}

    def forget(self, node_id: str) -> None:
        self._known.pop(node_id, None)

    async def refusal(self, node_id: str, hello: Hello) -> Refused | None:
        """Return the answer to a valid hello, unless it may have the node's session."""
        if node_id not in self._liveness:
            self.forget(node_id)
        if hash(hello.boot_id) not in self._known.get(node_id, ()):
            present = self._connections.get(node_id)
            if present is None or present.ended or present.boot_id in ("", hello.boot_id):
                return None
            if not await self._is_alive(present):
                if present.ended or present.address == hello.address:
                    return None
                return Refused(reason="this node still has a session from another address")
            known = self._known.setdefault(node_id, set())
            if len(known) < TWINS_MAX:
                known.add(hash(hello.boot_id))
                log.warning("node %s has a copy at %s, which is refused", node_id, hello.address)
        self._tell(node_id, hello.address or "an unknown address")
        return Refused(
            reason=f"two machines have one identity: another one is connected as node {node_id}. "
            "Run on the copy (clone or snapshot): shoal swarm leave --force, then join again",
            is_twin=True,
        )

    async def _is_alive(self, connection: Connection) -> bool:
        connection.stirred.clear()
        connection.answer_heartbeat()  # a machine that has rebooted answers with a reset
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_BEATS * self._liveness.period_s):
                await connection.stirred.wait()
        return connection.stirred.is_set() and not connection.ended
