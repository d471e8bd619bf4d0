"""Serves the requests of other daemons to this manager, and checks who may send them.

Callers without a certificate can only send the requests that joining needs. A follower forwards
some requests to the leader, and adds the caller's identity. The leader accepts such an identity
from managers only.
"""

import asyncio
import contextlib
import hashlib
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import TypeVar

import msgspec
from aiohttp import web

from common.crypto.tls import (
    MANAGER,
    ROLES,
    WORKER,
    Identity,
    outdated_fingerprint,
    peer_identity,
    require,
    start_of,
)
from common.errors import Forbidden, Invalid, NotFound, NotLeader, ShoalError, Unavailable
from common.log import limited_logger
from common.model import audit
from common.protocol import api_socket, manager_notice, usage_history
from common.protocol.ca import Issued, IssueRequest, Leaving, RaftJoin, RaftJoined, RenewRequest
from common.protocol.dispatcher import Revoked
from common.wire import rpc, socket_relay
from common.wire.frames import accept_frames
from common.wire.transports import abort
from manager.audit.pages import append_reported
from manager.manager import Manager
from node.host.limits import API_BODY_LIMIT
from node.listeners.cluster_server import ClusterServer, keep_connection
from node.listeners.leader_proxy import LEADER_WAIT_S, NOT_LEADER
from node.membership.addresses import copied_machine
from node.membership.credentials import revoked_certificates
from node.membership.serving import api_socket_route, image_holder, volume_route
from node.membership.serving.layer_route import PATH, LayerRoute
from node.membership.serving.notice_route import NoticeRoute
from node.membership.serving.usage_route import UsageRoute
from node.membership.serving.volume_route import VolumeRoute

log = limited_logger(__name__)

T = TypeVar("T")
R = TypeVar("R")
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

# Highest size of a request's body, in bytes. Only requests that managers forward may be larger.
BODY_LIMIT = 64 * 1024
# Only the leader knows for sure that a join token is wrong. This many requests with such a token
# can wait for its answer at the same time.
DOUBTFUL_JOINS_MAX = 16
CLOSE_S = 1.0  # when the listener closes, how long it waits for open requests
SESSION_LIMIT = 16 * 1024 * 1024  # the longest message of an agent, in bytes
# Header of a forwarded request, with the node id and role of the original caller. If the caller's
# certificate has expired or is not valid yet, the header also has the certificate's fingerprint.
_IDENTITY = "X-Shoal-Identity"
# Header of a forwarded request, with the fingerprint of the original caller's certificate.
# Release 0.1.0 does not send it.
_CERTIFICATE = "X-Shoal-Certificate"
_FORWARDED = "X-Shoal-Handed-On"


class Listener:
    """Receives the requests of other daemons to this manager, from `start` to `close`."""

    def __init__(
        self,
        *,
        cluster_id: str,
        root: Callable[[], bytes],
        client: rpc.Client,
        api: Callable[[], web.Application],
        layers: LayerRoute,
        volumes: VolumeRoute | None = None,
        notices: NoticeRoute | None = None,
        usage: UsageRoute | None = None,
        revoked: Callable[[], Revoked] = Revoked,
        copies: copied_machine.Copies | None = None,
        images: image_holder.ImageHolder | None = None,
        sockets: api_socket_route.ApiSocketRoute | None = None,
    ) -> None:
        """Create a listener that is not open yet.

        `root` returns the root certificate that signed this manager's own certificate. `revoked`
        returns the revoked certificates, as the leader has last sent them to this node.
        """
        self._cluster_id = cluster_id
        self._root = root
        self._client = client
        self._api = api
        self._layers = layers
        self._volumes = volumes
        self._notices = notices
        self._usage = usage
        self._revoked = revoked
        self._copies = copies
        self._images = images
        self._sockets = sockets
        self._server: ClusterServer | None = None
        self._doubtful_joins = 0  # number of open requests with a token that seems to be wrong
        self._closing: asyncio.Task[None] | None = None
        self._streams: dict[asyncio.Transport, asyncio.Event] = {}
        # None until this manager is a member of the Raft group; the listener starts earlier.
        self.manager: Manager | None = None

    async def start(self, listening: socket.socket, context: ssl.SSLContext) -> ClusterServer:
        app = web.Application(middlewares=[self._guard], client_max_size=BODY_LIMIT)
        app.add_routes(
            [
                web.get("/ping", self._ping),
                web.get("/ca/root", self._ca_root),
                web.post("/ca/issue", self._issue),
                web.post("/ca/renew", self._renew),
                web.post("/ca/confirm", self._confirm),
                web.post("/ca/abandon", self._abandon),
                web.post("/raft/join", self._raft_join),
                web.post("/raft/leave", self._raft_leave),
                web.post("/node/leave", self._node_leave),
                web.post("/node/pause", self._node_pause),
                web.post(audit.PATH, self._audit),
                web.post("/raft/read-index", self._read_index),
                web.get("/raft/stream", self._raft_stream),
                web.get("/session", self._session),
                web.get(PATH, self._layer),
                web.get(volume_route.PATH, self._volume),
                web.post(manager_notice.PATH, self._notice),
            ]
        )
        if self._usage is not None:
            app.add_routes([web.get(usage_history.PATH, self._usage_history)])
        if self._copies is not None:
            app.add_routes([web.post(copied_machine.PATH, self._copy)])
        if self._images is not None:
            app.add_routes([web.post(image_holder.PATH, self._hold_image)])
            app.add_routes([web.post(image_holder.NAME_PATH, self._image_name)])
        if self._sockets is not None:
            app.add_routes([web.get(api_socket.PATH, self._api_socket)])
        app.add_subapp("/forward", self._api())
        self._server = ClusterServer(app, self._role_of, CLOSE_S)
        await self._server.start(listening, context)
        return self._server

    def drop_streams_at(self, host: str) -> None:
        """Break the streams that came to the address `host`, which this node has given up.

        They would only fall silent, and the leader would not tell their nodes the new address.
        """
        for transport in list(self._streams):
            if (transport.get_extra_info("sockname") or ("",))[0] == host:
                abort(transport)

    async def close(self) -> None:
        """Close the socket and all connections, even if cancelled meanwhile. Safe to repeat.

        A connection that stays open could still bring requests to a manager that has ended.
        """
        if self._server is None:
            return
        if self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(self._close(self._server))
        try:
            await asyncio.shield(self._closing)
        finally:
            await asyncio.wait([self._closing])

    async def _close(self, server: ClusterServer) -> None:
        server.is_closed = True
        await server.stop_accepting()
        await self.end_streams()
        await server.close()

    async def end_streams(self) -> None:
        """Break the connections of all open streams at once.

        Closing the streams properly would wait for nodes that may be lost.
        """
        streams = dict(self._streams)
        for transport in streams:
            abort(transport)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                for ended in streams.values():
                    await ended.wait()

    # --- checks of the sender of a request

    def _role_of(self, connection: ssl.SSLObject) -> str:
        """Return the role of the node at the other end of `connection`, or "" for a stranger."""
        try:
            return self._node_at(connection, *ROLES).role
        except Forbidden:
            return ""

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            if request.path.startswith("/forward/") or _IDENTITY in request.headers:
                await self._check_manager(self._caller(request, MANAGER))
                request = request.clone(client_max_size=API_BODY_LIMIT)
            return await handler(request)
        except ShoalError as error:
            return _refusal(error)
        except (web.HTTPException, ConnectionError, asyncio.CancelledError):
            raise
        except Exception:
            log.exception("request of another daemon failed", extra={"path": request.path})
            return _refusal(ShoalError("internal error; that manager's log says more"))

    async def _check_manager(self, caller: Identity) -> None:
        """Raise Forbidden if the caller is not a manager any more, even if its certificate says so.

        Only the leader knows the current managers for sure. Any other manager raises NotLeader, and
        the caller has to ask the leader itself.
        """
        manager = self._ready()
        if not manager.is_leader:
            await manager.wait_leader(LEADER_WAIT_S)
        if not manager.is_leader:
            raise NotLeader("this manager does not lead; ask the one that does")
        manager.authority.check_manager(caller)

    def _caller(self, request: web.Request, *roles: str, outdated_too: bool = False) -> Identity:
        connection = request.get_extra_info("ssl_object")
        return self._node_at(connection, *roles, outdated_too=outdated_too)

    def _node_at(
        self, connection: ssl.SSLObject | None, *roles: str, outdated_too: bool = False
    ) -> Identity:
        identity = require(peer_identity(connection), self._cluster_id, *roles)
        assert connection is not None
        if not outdated_too and outdated_fingerprint(connection):
            raise Forbidden(
                f"the certificate of node {identity.node_id} has expired, or is not valid yet: "
                "it gets a new one by itself if the machines' clocks are right"
            )
        self._check_revoked(identity, start_of(connection), as_manager=WORKER not in roles)
        return identity

    def _check_revoked(self, identity: Identity, start: float, *, as_manager: bool) -> None:
        """Raise Forbidden if the node was removed or, with `as_manager`, demoted.

        A follower does not take demotions from its store: if it had missed the next promotion, it
        would refuse the very leader from which it has to learn that.
        """
        manager = self.manager
        if manager is not None:
            manager.authority.check(identity)
        if manager is not None and manager.is_leader:
            if as_manager:
                manager.authority.check_not_demoted(identity)
        else:
            revoked_certificates.check(self._revoked(), identity, start, as_manager=as_manager)

    def _original(self, request: web.Request, *roles: str, outdated_too: bool = False) -> Identity:
        """Return the caller, or the original caller if a follower forwarded the request.

        `_guard` has already checked the follower.
        """
        told = request.headers.get(_IDENTITY)
        if told is None:
            return self._caller(request, *roles, outdated_too=outdated_too)
        node_id, role, *_ = f"{told} ".split(" ")
        identity = require(Identity(node_id, role, self._cluster_id), self._cluster_id, *roles)
        self._ready().authority.check(identity)
        return identity

    def _ready(self) -> Manager:
        if self.manager is None:
            raise Unavailable(
                "this manager is still joining the cluster, or waits for space on its disk; try "
                "again in a moment"
            )
        return self.manager

    # --- requests that only the leader answers

    async def _at_leader(
        self,
        request: web.Request,
        kind: type[T],
        caller: Identity | None,
        do: Callable[[Manager, T], Awaitable[R]],
    ) -> web.StreamResponse:
        manager = self._ready()
        body = await _body(request, kind)
        if not manager.is_leader:
            await manager.wait_leader(LEADER_WAIT_S)
        if manager.is_leader:
            return _json(await do(manager, body))
        if _FORWARDED in request.headers:
            raise NotLeader("leadership moved while the request was under way; send it again")
        return await self._forward(request, manager.leader_address, caller)

    async def _forward(
        self, request: web.Request, leader: str, caller: Identity | None
    ) -> web.StreamResponse:
        headers = {_FORWARDED: "1"}
        if caller is not None:
            headers[_IDENTITY] = f"{caller.node_id} {caller.role} {_outdated(request)}".strip()
            headers[_CERTIFICATE] = _fingerprint(request)
        content = await self._client.call(
            leader, "POST", request.path, msgspec.Raw(await request.read()), headers=headers
        )
        return web.Response(body=content, content_type="application/json")

    async def _issue(self, request: web.Request) -> web.StreamResponse:
        async def do(manager: Manager, asked: IssueRequest) -> Issued:
            return await manager.authority.issue(asked)

        token = (await _body(request, IssueRequest)).token
        if self._ready().authority.is_join_token(token):
            keep_connection(request)
            return await self._at_leader(request, IssueRequest, None, do)
        if self._doubtful_joins >= DOUBTFUL_JOINS_MAX:
            raise Unavailable("too many machines ask to join with an unknown token; try again")
        self._doubtful_joins += 1
        try:
            return await self._at_leader(request, IssueRequest, None, do)
        finally:
            self._doubtful_joins -= 1

    async def _renew(self, request: web.Request) -> web.StreamResponse:
        """Renew the caller's certificate.

        `Authority.renew` decides whether an expired certificate is accepted.
        """
        caller = self._original(request, *ROLES, outdated_too=True)
        outdated = _outdated_caller(request)
        held = outdated or _held(request)

        async def do(manager: Manager, asked: RenewRequest) -> Issued:
            return await manager.authority.renew(caller, asked, held, outdated=bool(outdated))

        return await self._at_leader(request, RenewRequest, caller, do)

    async def _confirm(self, request: web.Request) -> web.StreamResponse:
        """Record that the caller has stored its new certificate, with which it sends this."""
        caller, held = self._original(request, *ROLES), _held(request)

        async def do(manager: Manager, _: object) -> None:
            await manager.authority.confirm(caller, held)

        return await self._at_leader(request, object, caller, do)

    async def _abandon(self, request: web.Request) -> web.StreamResponse:
        caller = self._original(request, *ROLES)

        async def do(manager: Manager, _: object) -> None:
            await manager.authority.abandon(caller)

        return await self._at_leader(request, object, caller, do)

    async def _raft_join(self, request: web.Request) -> web.StreamResponse:
        caller = self._original(request, MANAGER)

        async def do(manager: Manager, asked: RaftJoin) -> RaftJoined:
            return await manager.admit(caller, asked)

        return await self._at_leader(request, RaftJoin, caller, do)

    async def _raft_leave(self, request: web.Request) -> web.StreamResponse:
        caller = self._original(request, MANAGER, WORKER)

        async def do(manager: Manager, _: object) -> None:
            await manager.demote_leaving_manager(caller)

        return await self._at_leader(request, object, caller, do)

    async def _read_index(self, request: web.Request) -> web.StreamResponse:
        self._caller(request, MANAGER)
        return _json(await self._ready().read_index())

    async def _node_leave(self, request: web.Request) -> web.StreamResponse:
        caller = self._original(request, *ROLES)

        async def do(manager: Manager, leaving: Leaving) -> None:
            await manager.node_left(caller, for_good=leaving.for_good)

        return await self._at_leader(request, Leaving, caller, do)

    async def _node_pause(self, request: web.Request) -> web.StreamResponse:
        caller = self._original(request, *ROLES)

        async def do(manager: Manager, _: object) -> None:
            await manager.node_pauses(caller)

        return await self._at_leader(request, object, caller, do)

    async def _audit(self, request: web.Request) -> web.StreamResponse:
        caller = self._original(request, *ROLES)

        async def do(manager: Manager, records: list[audit.AuditRecord]) -> None:
            await manager.store.update(lambda tx: append_reported(tx, caller.node_id, records))

        return await self._at_leader(request, list[audit.AuditRecord], caller, do)

    # --- requests that every manager answers

    async def _ping(self, request: web.Request) -> web.StreamResponse:
        """Answer another manager that checks whether this one runs and can be reached."""
        self._caller(request, MANAGER)
        return web.Response(text="OK")

    async def _ca_root(self, request: web.Request) -> web.StreamResponse:
        """Return the root certificate, which a joining node checks with its join token.

        Raises Unavailable if the root was just replaced, and this manager still has a certificate
        from the former one.
        """
        root = self._root()
        if self.manager is not None and self.manager.authority.root != root:
            raise Unavailable("the root certificate is being replaced; try again in a moment")
        return web.Response(body=root, content_type="application/x-pem-file")

    async def _raft_stream(self, request: web.Request) -> web.StreamResponse:
        caller = require(self._caller(request, *ROLES), self._cluster_id, MANAGER)
        manager = self._ready()
        start = start_of(request.get_extra_info("ssl_object"))

        def is_former() -> bool:
            """Whether the caller is a lost manager that has come back. Raises Forbidden.

            Raft has to tell it that it was removed, or lost managers would elect their own leader.
            """
            try:
                self._check_revoked(caller, start, as_manager=True)
            except Forbidden:
                if manager.authority.has_left_raft(caller):
                    raise
                return True
            return False

        def take(message: bytes) -> None:
            try:  # the stream may be older than the caller's demotion
                former = is_former()
            except Forbidden:
                abort(request.transport)
                return
            if former:
                manager.raft.answer_former_member(message, caller.node_id)
            else:
                manager.receive_raft(caller.node_id, message)

        is_former()
        with self._registered(request):
            return await accept_frames(request, take)

    async def _session(self, request: web.Request) -> web.StreamResponse:
        caller = self._caller(request, *ROLES)
        manager = self._ready()
        if manager.is_leader:
            # The node may still use its old certificate, for example because its disk was full
            await manager.authority.confirm(caller, _fingerprint(request))
        return await self._serve(
            request, lambda stream: manager.serve_agent(caller.node_id, stream), SESSION_LIMIT
        )

    async def _api_socket(self, request: web.Request) -> web.StreamResponse:
        node_id, task_id = self._caller(request, *ROLES).node_id, request.match_info["task"]
        manager, sockets = self._ready(), self._sockets
        assert sockets is not None
        await api_socket_route.catch_up(manager, task_id)
        with sockets.admitted(manager.store, node_id, task_id) as connection:
            serve = partial(sockets.serve, connection)
            return await self._serve(request, serve, socket_relay.LIMIT)

    async def _layer(self, request: web.Request) -> web.StreamResponse:
        self._caller(request, *ROLES)
        with self._registered(request):
            return await self._layers.get(request)

    async def _hold_image(self, request: web.Request) -> web.StreamResponse:
        self._caller(request, MANAGER)
        assert self._images is not None
        return await self._images.post(self._ready(), await _body(request, image_holder.Hold))

    async def _image_name(self, request: web.Request) -> web.StreamResponse:
        self._caller(request, MANAGER)
        assert self._images is not None
        return self._images.post_name(await _body(request, image_holder.Hold))

    async def _volume(self, request: web.Request) -> web.StreamResponse:
        self._caller(request, *ROLES)
        if self._volumes is None:
            raise NotFound("this node has no volumes")
        with self._registered(request):
            return await self._volumes.get(request)

    async def _usage_history(self, request: web.Request) -> web.StreamResponse:
        self._caller(request, MANAGER)
        assert self._usage is not None
        return await self._usage.get(request)

    async def _copy(self, request: web.Request) -> web.StreamResponse:
        self._caller(request, *ROLES)
        assert self._copies is not None
        return await self._copies.post(request)

    async def _notice(self, request: web.Request) -> web.StreamResponse:
        self._caller(request, MANAGER)
        if self._notices is None:
            raise NotFound("this node does not accept notices about managers")
        return await self._notices.post(request)

    async def _serve(
        self,
        request: web.Request,
        serve: Callable[[rpc.WebSocketStream], Awaitable[None]],
        limit: int = rpc.MESSAGE_LIMIT,
    ) -> web.StreamResponse:
        try:
            stream = await rpc.accept_stream(request, limit)
        except ConnectionError:  # the caller has already disconnected
            return web.Response()
        with self._registered(request):
            try:
                with contextlib.suppress(ConnectionError):
                    await serve(stream)
            finally:
                await stream.close()
        return web.Response()

    @contextlib.contextmanager
    def _registered(self, request: web.Request) -> Iterator[None]:
        """Register the connection of `request` within this context, so that `close` can end it."""
        transport = request.transport
        if transport is None:
            raise ConnectionResetError("the caller has disconnected")
        ended = self._streams[transport] = asyncio.Event()
        try:
            yield
        finally:
            del self._streams[transport]
            ended.set()


def _outdated(request: web.Request) -> str:
    connection = request.transport and request.transport.get_extra_info("ssl_object")
    return outdated_fingerprint(connection) if connection else ""


def _fingerprint(request: web.Request) -> str:
    """Return the fingerprint of the certificate at the other end of the connection, or ""."""
    connection = request.transport and request.transport.get_extra_info("ssl_object")
    der = connection.getpeercert(binary_form=True) if connection else None
    return hashlib.sha256(der).hexdigest() if der else ""


def _held(request: web.Request) -> str:
    """Return the fingerprint of the original caller's certificate, or "" if it is unknown."""
    is_forwarded = _IDENTITY in request.headers
    return request.headers.get(_CERTIFICATE, "") if is_forwarded else _fingerprint(request)


def _outdated_caller(request: web.Request) -> str:
    """Return the fingerprint of the original caller's certificate if it has expired, or else "".

    A certificate that is not valid yet counts as expired.
    """
    told = request.headers.get(_IDENTITY)
    return _outdated(request) if told is None else told.partition(" ")[2].partition(" ")[2]


async def _body(request: web.Request, kind: type[T]) -> T:
    try:
        raw = await request.read()
    except ConnectionError as error:
        error.__traceback__ = None  # a cycle, which would keep the unfinished body until a GC
        raise Invalid("the caller has disconnected") from None
    try:
        return msgspec.json.decode(raw or b"{}", type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"cannot read the request's body: {error}") from error


def _json(value: object) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), content_type="application/json")


def _refusal(error: ShoalError) -> web.Response:
    status = error.http_status
    if isinstance(error, Forbidden):
        log.info("refused a request of another daemon", extra={"reason": str(error)})
    response = _json({"message": str(error)})
    response.set_status(status)
    if isinstance(error, NotLeader):
        response.headers[NOT_LEADER] = "1"
    return response
