"""Reads the messages of the agents."""

import logging

from common.protocol.attachments import Attach, Detach
from common.protocol.dispatcher import (
    Applied,
    FromAgent,
    Heartbeat,
    Hello,
    LogChunk,
    LogEnd,
    Refused,
    Resync,
    StatusReport,
    UnknownMessage,
    decode_from_agent,
)
from common.protocol.exec import ExecEnd, ExecInputAck, ExecOutput
from common.protocol.layer_peers import ImagePeer, ImagePeers, ImagePeersRequest
from common.protocol.local_volumes import VolumeReply, VolumesChanged
from common.protocol.path_checks import PathReport
from common.protocol.task_usage import UsageReport
from common.protocol.volumes import VolumesUnmounted
from common.wire.message_stream import Stream, StreamClosed
from manager.dispatcher.assignments.sender import AssignmentSender
from manager.dispatcher.connections import loop_time
from manager.dispatcher.liveness.liveness import MessageLimit
from manager.dispatcher.session import Connection
from manager.dispatcher.shared import Shared

log = logging.getLogger("manager.dispatcher.dispatcher")  # one `part` in the log for all of it

UNKNOWN_MAX = 100  # maximum number of unknown message types that are logged


class Inbox:
    """Passes each message of an agent to the part of the dispatcher that handles it."""

    def __init__(self, shared: Shared, *, sender: AssignmentSender) -> None:
        self._shared = shared
        self._sender = sender
        # Types of messages that were ignored, because they are unknown
        self._unknown: set[str] = set()

    async def read(self, connection: Connection, stream: Stream) -> None:
        limit = self._shared.connections.limits.setdefault(
            connection.node_id, MessageLimit(loop_time())
        )
        while True:
            data = await stream.receive()
            if not limit.admit(loop_time()):
                log.warning(
                    "ending the session of node %s, because it sends too many messages",
                    connection.node_id,
                )
                connection.end(Refused(reason="too many messages; slow down"))
                return
            message = decode_from_agent(data)
            if connection.ended:
                return
            self._shared.heard(connection.node_id)
            connection.stirred.set()
            self._take(connection, message)

    def _take(self, connection: Connection, message: FromAgent | UnknownMessage) -> None:
        node_id = connection.node_id
        match message:
            case Heartbeat():
                self._sender.on_heartbeat(connection, message)
            case Applied():
                self._sender.on_applied(node_id, message)
            case StatusReport():
                if refused := self._shared.intake.take(node_id, connection.session_id, message):
                    log.warning(
                        "ignoring invalid reports of node %s, or reports about tasks of other "
                        "nodes: %s",
                        node_id,
                        refused[:5],
                    )
            case Resync():
                self._sender.mismatches += message.digest
                log.warning(
                    "node %s requests its complete assignments again: %s",
                    node_id,
                    message.reason[:200],
                )
                self._sender.resync(connection)
            case LogChunk() | LogEnd() | ExecOutput() | ExecInputAck() | ExecEnd() | VolumeReply():
                self._shared.requests.take(node_id, message)
            case UsageReport():
                self._shared.usage.take(node_id, message)
                self._shared.shown_usage.take(node_id, message)
            case PathReport():
                self._shared.paths.take(node_id, message)
            case ImagePeersRequest():
                connection.queue(self._holders(node_id, message.task_id))
            case Attach() | Detach():
                self._shared.attaching.take(node_id, message)
            case VolumesUnmounted():
                self._shared.volumes.take(node_id, message.ids)
            case VolumesChanged():
                self._shared.volume_reports.take(node_id, message.report or message.inventory)
                self._shared.local_volumes.take_copies(node_id, message.copies)
            case UnknownMessage(tag=tag):
                self._note_unknown(node_id, tag)
            case Hello():
                raise StreamClosed("unexpected hello in the middle of a session")

    def _note_unknown(self, node_id: str, tag: str) -> None:
        """Log an unknown message type at most once, with the first node that sent it."""
        if tag not in self._unknown and len(self._unknown) < UNKNOWN_MAX:
            self._unknown.add(tag)
            log.warning(
                "ignoring messages of the kind %r, which this release does not know; "
                "node %s has a later release: install it here, too",
                tag[:80],
                node_id,
            )

    def _holders(self, node_id: str, task_id: str) -> ImagePeers:
        """Return the nodes that may have the image of a task.

        Nodes without a session or without a cluster listener are left out.
        """
        found = self._shared.assignments.holders(node_id, task_id)
        nodes = tuple(
            ImagePeer(node_id=id, address=connection.listener, has=has)
            for id, has in found.items()
            if (connection := self._shared.connections.by_node.get(id)) is not None
            and connection.listener
        )
        return ImagePeers(task_id=task_id, nodes=nodes)
