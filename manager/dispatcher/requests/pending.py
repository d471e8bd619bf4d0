"""Matches the replies of agents to this leader's requests for logs, processes and volumes.

A request belongs to one session of one node: no other node can answer it, and it ends with that
session. Its credit is the number of messages with data that the node may still send. So a slow
client makes the node wait, and does not fill this manager's memory.
"""

from collections.abc import Callable
from dataclasses import dataclass

from common.protocol.dispatcher import LogCancel, LogChunk, LogCredit, LogEnd, LogRequest
from common.protocol.exec import ExecCancel, ExecCredit, ExecRequest, FromAgentExec, ToAgentExec
from common.protocol.local_volumes import VolumeReply, VolumeRequest

OPEN_MAX = 256  # requests of one kind; for logs, only each node has a limit

Request = LogRequest | ExecRequest | VolumeRequest
Message = Request | LogCredit | LogCancel | ToAgentExec
Reply = LogChunk | LogEnd | FromAgentExec | VolumeReply
Take = Callable[[Reply | None], None]  # None: the session has ended, and the request is closed


@dataclass(slots=True)
class _PendingRequest:
    node_id: str
    kind: type[Request]
    take: Take
    credit: int


class PendingRequests:
    """The open requests. Messages about any other request are dropped, in both directions."""

    def __init__(self, send: Callable[[str, Message], bool]) -> None:
        """`send` sends a message to a node, or returns False if it is not connected."""
        self._send = send
        self._open: dict[str, _PendingRequest] = {}  # by request id

    def is_full(self, kind: type[Request]) -> bool:
        return sum(one.kind is kind for one in self._open.values()) >= OPEN_MAX

    def start_request(self, node_id: str, request: Request, take: Take, credit: int = 0) -> bool:
        """Send `request`, and pass its replies to `take`. False: the node is not connected."""
        self._open[request.request_id] = _PendingRequest(node_id, type(request), take, credit)
        if not (is_sent := self._send(node_id, request)):
            self.finish_request(request.request_id)
        return is_sent

    def send_follow_up(self, message: Message) -> None:
        """Send a further message about a request. If it grants credit, count that."""
        if one := self._open.get(message.request_id):
            one.credit += isinstance(message, LogCredit | ExecCredit)
            self._send(one.node_id, message)

    def spend_credit(self, request_id: str) -> bool:
        """Count a reply with data. Return False if the node had no credit for it."""
        self._open[request_id].credit -= 1
        return self._open[request_id].credit >= 0

    def finish_request(self, request_id: str) -> None:
        self._open.pop(request_id, None)

    def cancel(self, message: LogCancel | ExecCancel | VolumeRequest) -> None:
        """Close a request, and tell its node to stop working on it."""
        if one := self._open.pop(message.request_id, None):
            self._send(one.node_id, message)

    def on_reply(self, node_id: str, reply: Reply) -> None:
        one = self._open.get(reply.request_id)
        if one is not None and one.node_id == node_id:
            one.take(reply)

    def on_disconnected(self, node_id: str) -> None:
        """End the requests to a node whose session has ended."""
        for id in [id for id, one in self._open.items() if one.node_id == node_id]:
            self._open.pop(id).take(None)
