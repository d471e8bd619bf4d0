"""Receives the addresses of the managers, if this node has lost contact with all of them."""

from collections.abc import Callable

import msgspec
from aiohttp import web

from common.crypto.tls import MANAGER, peer_identity, require
from common.errors import Invalid
from common.protocol.manager_notice import ManagerNotice, NoticeAnswer

BODY_MAX = 64 << 10  # highest size of a request, in bytes; enough for some hundred addresses


class NoticeRoute:
    """Answers managers that send the addresses of the cluster's managers.

    The cluster listener has already checked the caller's certificate.
    """

    def __init__(self, take: Callable[[ManagerNotice], str], cluster_id: str) -> None:
        """Create the route.

        `take` handles a `ManagerNotice`. It returns the address of the manager with which this node
        has a session, or "".
        """
        self._take = take
        self._cluster_id = cluster_id

    async def post(self, request: web.Request) -> web.StreamResponse:
        """Handle a `ManagerNotice`.

        Raises Invalid, and Forbidden unless a manager of this cluster sent it.
        """
        if request.transport is None:
            raise ConnectionResetError("the caller has disconnected")
        peer = peer_identity(request.transport.get_extra_info("ssl_object"))
        require(peer, self._cluster_id, MANAGER)
        if (request.content_length or 0) > BODY_MAX:
            raise Invalid(
                f"a notice of more than {BODY_MAX} bytes is too long: send the addresses of "
                "managers only"
            )
        try:
            notice = msgspec.json.decode(await request.read(), type=ManagerNotice)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise Invalid(f"the notice cannot be read: {error}") from error
        answer = NoticeAnswer(connected_to=self._take(notice))
        return web.Response(body=msgspec.json.encode(answer), content_type="application/json")
