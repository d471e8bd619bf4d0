"""Serves the requests of other daemons at the cluster's port, on managers and on workers.

`ClusterListener.routes` lists each request, who may send it, and which nodes answer it. A handler
runs only after `authorization.CallerAuthorizer` has admitted the caller.
"""

import asyncio
import contextlib
import enum
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import NamedTuple, TypeVar

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from common.crypto.tls import MANAGER, Identity, peer_not_before
from common.errors import Forbidden, Invalid, NotLeader, ShoalError, Unavailable
from common.log import rate_limited_logger
from common.model import audit
from common.protocol import api_socket, manager_addresses, usage_history
from common.protocol.ca import (
    IssueCertRequest,
    IssuedCertificate,
    LeaveRequest,
    RaftJoin,
    RenewCertRequest,
    WithdrawJoin,
)
from common.protocol.layer_peers import OFFER_PATH, ImageOfferRequest
from common.protocol.manager_addresses import ManagerListNotice, ManagerListReply
from common.protocol.usage_history import RouteTraffic, UsageSeries
from common.version import VERSION
from common.waiting import at_most
from common.wire import rpc, socket_relay
from common.wire.frames import receive_frames
from common.wire.transport_compat import abort
from manager.audit.storage import append_from_node
from manager.manager import Manager
from node.host.daemon_limits import API_BODY_LIMIT
from node.listeners.cluster_server import ClusterServer, mark_authenticated
from node.listeners.leader_proxy import LEADER_WAIT_S, NOT_LEADER
from node.membership.addresses import clone_detection
from node.membership.peer_api import (
    authorization,
    image_replication,
    layer_transfer,
    overlay_status,
    task_api_relay,
    volume_transfer,
)
from node.membership.peer_api.authorization import AllowedCallers, CallerAuthorizer

log = rate_limited_logger(__name__)

T = TypeVar("T")
Answer = Callable[[web.Request, Identity], Awaitable[web.StreamResponse]]
LeaderAction = Callable[[Manager, Identity, T], Awaitable[object]]

# Highest size of a request's body, in bytes. Only requests that managers forward may be larger.
BODY_LIMIT = 64 * 1024
# Only the leader knows for sure that a join token is wrong. This many requests with such a token,
# or that withdraw a join, can wait for its answer at the same time.
DOUBTFUL_JOINS_MAX = 16
CLOSE_S = 1.0  # when the listener closes, how long it waits for open requests
SESSION_LIMIT = 16 * 1024 * 1024  # the longest message of an agent, in bytes
_FORWARDED = "X-Shoal-Handed-On"


class ServedBy(enum.Enum):
    """The nodes that answer a request."""

    NODE = enum.auto()
    MANAGER = enum.auto()
    LEADER = enum.auto()  # other managers forward the request, and add the caller's identity


class Route(NamedTuple):
    method: str
    path: str
    who: AllowedCallers
    at: ServedBy
    answer: Answer


class PeerApiHandlers(msgspec.Struct, frozen=True, kw_only=True):
    """What a node offers at its port, apart from its manager."""

    root: Callable[[], bytes]  # the root certificate that signed this node's own
    api: Callable[[], web.Application]
    layers: layer_transfer.LayerDownloadHandler
    read_volume: volume_transfer.VolumeReader
    take_notice: Callable[[ManagerListNotice], str]  # returns `ManagerListReply.connected_to`
    usage: Callable[[str], UsageSeries]  # by service id; "": of the whole machine
    traffic: Callable[[], Awaitable[list[RouteTraffic]]]
    copies: clone_detection.CloneDetector
    images: image_replication.ImageReplicator
    sockets: task_api_relay.TaskApiRelay


class ClusterListener:
    """Receives the requests to a node with `role`, from `server.start` to `close`."""

    def __init__(
        self, role: str, guard: CallerAuthorizer, client: rpc.Client, services: PeerApiHandlers
    ) -> None:
        self.role = role
        self._guard = guard
        self._client = client
        self._services = services
        self._doubtful_joins = 0  # number of open requests that count for `DOUBTFUL_JOINS_MAX`
        self._closing: asyncio.Task[None] | None = None
        self._streams: dict[asyncio.Transport, asyncio.Event] = {}
        app = web.Application(middlewares=[self._receive], client_max_size=BODY_LIMIT)
        app.add_routes(
            web.route(route.method, route.path, partial(self._answer, route))
            for route in self.routes()
            if role == MANAGER or route.at is ServedBy.NODE
        )
        if role == MANAGER:
            app.add_subapp("/forward", services.api())
        self.server = ClusterServer(app, guard.peer_role, CLOSE_S)

    def routes(self) -> list[Route]:
        """Return all routes, except the API under /forward, which is for managers only."""

        def lead(kind: type[T], action: LeaderAction[T]) -> Answer:
            return partial(self._at_leader, kind, action)

        abandon = lead(object, lambda manager, node, _: manager.authority.abort_join(node))
        admit = lead(RaftJoin, lambda manager, node, asked: manager.add_raft_member(node, asked))
        demote = lead(object, lambda manager, node, _: manager.demote_leaving_manager(node))
        leave = lead(LeaveRequest, lambda manager, node, how: manager.mark_node_down(node, how))
        pause = lead(object, lambda manager, node, _: manager.extend_node_grace(node))
        overlay = lead(object, overlay_status.answer)
        return [
            Route("GET", layer_transfer.PATH, AllowedCallers.NODE, ServedBy.NODE, self._layer),
            Route("POST", OFFER_PATH, AllowedCallers.NODE, ServedBy.NODE, self._image_offer),
            Route("GET", volume_transfer.PATH, AllowedCallers.NODE, ServedBy.NODE, self._volume),
            Route(
                "POST",
                clone_detection.PATH,
                AllowedCallers.NODE,
                ServedBy.NODE,
                self._services.copies.handle_notice,
            ),
            Route(
                "POST", manager_addresses.PATH, AllowedCallers.MANAGER, ServedBy.NODE, self._notice
            ),
            Route("GET", usage_history.PATH, AllowedCallers.MANAGER, ServedBy.NODE, self._usage),
            Route("GET", "/ca/root", AllowedCallers.ANYBODY, ServedBy.MANAGER, self._ca_root),
            Route("GET", "/session", AllowedCallers.NODE, ServedBy.MANAGER, self._session),
            Route("GET", api_socket.PATH, AllowedCallers.NODE, ServedBy.MANAGER, self._api_socket),
            Route(
                "GET",
                "/raft/stream",
                AllowedCallers.MANAGER_EVEN_DEMOTED,
                ServedBy.MANAGER,
                self._raft_stream,
            ),
            Route("GET", "/ping", AllowedCallers.MANAGER, ServedBy.MANAGER, self._ping),
            Route(
                "POST",
                "/raft/read-index",
                AllowedCallers.MANAGER,
                ServedBy.MANAGER,
                self._read_index,
            ),
            Route(
                "POST",
                image_replication.PATH,
                AllowedCallers.MANAGER,
                ServedBy.MANAGER,
                self._hold_image,
            ),
            Route(
                "POST",
                image_replication.NAME_PATH,
                AllowedCallers.MANAGER,
                ServedBy.MANAGER,
                self._image_name,
            ),
            Route("POST", "/ca/issue", AllowedCallers.ANYBODY, ServedBy.LEADER, self._issue),
            Route(
                "POST", "/ca/renew", AllowedCallers.NODE_EVEN_EXPIRED, ServedBy.LEADER, self._renew
            ),
            Route("POST", "/ca/confirm", AllowedCallers.NODE, ServedBy.LEADER, self._confirm),
            Route("POST", "/ca/abandon", AllowedCallers.NODE, ServedBy.LEADER, abandon),
            Route("POST", "/ca/withdraw", AllowedCallers.ANYBODY, ServedBy.LEADER, self._withdraw),
            Route("POST", "/raft/leave", AllowedCallers.NODE, ServedBy.LEADER, demote),
            Route("POST", "/node/leave", AllowedCallers.NODE, ServedBy.LEADER, leave),
            Route("POST", "/node/pause", AllowedCallers.NODE, ServedBy.LEADER, pause),
            Route("POST", overlay_status.PATH, AllowedCallers.NODE, ServedBy.LEADER, overlay),
            Route(
                "POST",
                audit.PATH,
                AllowedCallers.NODE,
                ServedBy.LEADER,
                lead(list[audit.AuditRecord], _audit),
            ),
            Route("POST", "/raft/join", AllowedCallers.MANAGER, ServedBy.LEADER, admit),
        ]

    def abort_streams_to_host(self, host: str) -> None:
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
        if self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(self._close())
        try:
            await asyncio.shield(self._closing)
        finally:
            await asyncio.wait([self._closing])

    async def _close(self) -> None:
        self.server.is_closed = True
        await self.server.stop_accepting()
        await self.abort_streams()
        await self.server.close()

    async def abort_streams(self) -> None:
        """Break the connections of all open streams at once.

        Closing the streams properly would wait for nodes that may be lost.
        """
        streams = dict(self._streams)
        for transport in streams:
            abort(transport)
        async with at_most(CLOSE_S):
            for ended in streams.values():
                await ended.wait()

    @web.middleware
    async def _receive(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            if self.role != MANAGER:
                if request.match_info.http_exception is not None:
                    raise Unavailable(
                        "this node is not a manager; use the address of a manager of the cluster"
                    )
            elif request.path.startswith("/forward/") or authorization.IDENTITY in request.headers:
                await self._guard.check_forwarder(request)
                request = request.clone(client_max_size=API_BODY_LIMIT)
            return await handler(request)
        except ShoalError as error:
            return _refusal(error)
        except (web.HTTPException, ConnectionError, asyncio.CancelledError):
            raise
        except Exception:
            log.exception("request of another daemon failed", extra={"path": request.path})
            return _refusal(ShoalError("internal error; that node's log says more"))

    async def _answer(self, route: Route, request: web.Request) -> web.StreamResponse:
        caller = self._guard.authorize(
            request, route.who, forwarded_too=route.at is ServedBy.LEADER
        )
        return await route.answer(request, caller)

    # --- requests that only the leader answers

    async def _at_leader(
        self, kind: type[T], action: LeaderAction[T], request: web.Request, caller: Identity
    ) -> web.StreamResponse:
        manager = self._guard.running_manager()
        body = await _body(request, kind)
        if not manager.is_leader:
            await manager.wait_leader(LEADER_WAIT_S)
        if manager.is_leader:
            return _json(await action(manager, caller, body))
        if _FORWARDED in request.headers:
            raise NotLeader("leadership moved while the request was under way; send it again")
        leader, headers = (
            manager.leader_address,
            {_FORWARDED: "1", **authorization.forwarding_headers(caller, request)},
        )
        content = await self._client.call(
            leader, "POST", request.path, msgspec.Raw(await request.read()), headers=headers
        )
        return web.Response(body=content, content_type="application/json")

    async def _issue(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        async def do(manager: Manager, _: Identity, asked: IssueCertRequest) -> IssuedCertificate:
            issued = await manager.authority.issue(asked)
            if request.transport is None:
                # The machine has stopped waiting, and gets another id with its next attempt.
                await manager.authority.abort_join(
                    Identity(issued.node_id, issued.role, issued.cluster_id)
                )
            return issued

        token = (await _body(request, IssueCertRequest)).token
        if self._guard.running_manager().authority.is_valid_join_token(token):
            mark_authenticated(request)
            return await self._at_leader(IssueCertRequest, do, request, caller)
        with self._counted_as_doubtful():
            return await self._at_leader(IssueCertRequest, do, request, caller)

    async def _withdraw(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        async def do(manager: Manager, _: Identity, asked: WithdrawJoin) -> None:
            await manager.authority.withdraw_join(asked.secret)

        await _body(request, WithdrawJoin)  # a slow sender must not hold one of the few places
        with self._counted_as_doubtful():
            return await self._at_leader(WithdrawJoin, do, request, caller)

    @contextlib.contextmanager
    def _counted_as_doubtful(self) -> Iterator[None]:
        if self._doubtful_joins >= DOUBTFUL_JOINS_MAX:
            raise Unavailable("too many machines ask to join with an unknown token; try again")
        self._doubtful_joins += 1
        try:
            yield
        finally:
            self._doubtful_joins -= 1

    async def _renew(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        """Renew the caller's certificate.

        `CertificateAuthority.renew` decides whether an expired certificate is accepted.
        """
        outdated = authorization.expired_caller_fingerprint(request)
        held = outdated or authorization.caller_fingerprint(request)

        async def do(manager: Manager, _: Identity, asked: RenewCertRequest) -> IssuedCertificate:
            return await manager.authority.renew(caller, asked, held, outdated=bool(outdated))

        return await self._at_leader(RenewCertRequest, do, request, caller)

    async def _confirm(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        """Record that the caller has stored its new certificate, with which it sends this."""
        held = authorization.caller_fingerprint(request)
        return await self._at_leader(
            object,
            lambda manager, node, _: manager.authority.record_certificate_use(node, held),
            request,
            caller,
        )

    # --- requests that every manager answers

    async def _ping(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        """Tell another manager that this one runs, and its release. Up to 0.5.0, that was "OK"."""
        return web.Response(text=VERSION)

    async def _read_index(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        return _json(await self._guard.running_manager().read_index())

    async def _ca_root(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        """Return the root certificate, which a joining node checks with its join token.

        Raises Unavailable if the root was just replaced, and this manager still has a certificate
        from the former one.
        """
        root, manager = self._services.root(), self._guard.manager()
        if manager is not None and manager.authority.root != root:
            raise Unavailable("the root certificate is being replaced; try again in a moment")
        return web.Response(body=root, content_type="application/x-pem-file")

    async def _raft_stream(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        manager = self._guard.running_manager()
        start = peer_not_before(request.get_extra_info("ssl_object"))

        def is_former() -> bool:
            """Whether the caller is a lost manager that has come back. Raises Forbidden.

            Raft has to tell it that it was removed, or lost managers would elect their own leader.
            """
            try:
                self._guard.check_not_revoked(caller, start, as_manager=True)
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
            return await receive_frames(request, take)

    async def _session(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        manager = self._guard.running_manager()
        if manager.is_leader:
            # The node may still use its old certificate, for example because its disk was full
            await manager.authority.record_certificate_use(
                caller, authorization.peer_fingerprint(request)
            )
        serve = partial(manager.serve_agent, caller.node_id, source=request.remote or "")
        return await self._serve(request, serve, SESSION_LIMIT)

    async def _api_socket(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        node_id, task_id = caller.node_id, request.match_info["task"]
        manager, sockets = self._guard.running_manager(), self._services.sockets
        await task_api_relay.wait_for_task_in_store(manager, task_id)
        with sockets.admit_connection(manager.store, node_id, task_id) as connection:

            async def serve(stream: rpc.WebSocketStream) -> None:
                stream.allow_slow_reader()
                await sockets.serve(connection, stream)

            return await self._serve(request, serve, socket_relay.LIMIT)

    async def _hold_image(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        manager = self._guard.running_manager()
        return await self._services.images.handle_replicate(
            manager, await _body(request, image_replication.ReplicateRequest)
        )

    async def _image_name(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        return self._services.images.handle_image_query(
            await _body(request, image_replication.ReplicateRequest)
        )

    # --- requests that every node answers

    async def _layer(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        with self._registered(request):
            return await self._services.layers.get(request)

    async def _image_offer(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        return self._services.images.handle_offer_request(await _body(request, ImageOfferRequest))

    async def _volume(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        with self._registered(request):
            return await volume_transfer.send_volume(
                self._services.read_volume, request, caller.node_id
            )

    async def _usage(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        """Return the CPU and memory use of the service in the query, or the routes' traffic."""
        if usage_history.OF_ROUTES in request.query:
            body = msgspec.msgpack.encode(await self._services.traffic())
        else:
            body = msgspec.msgpack.encode(self._services.usage(request.query.get("service", "")))
        return web.Response(body=body, content_type="application/msgpack")

    async def _notice(self, request: web.Request, caller: Identity) -> web.StreamResponse:
        """Take the managers' addresses, in case this node has lost contact with all of them."""
        notice = await _body(request, ManagerListNotice)
        return _json(ManagerListReply(connected_to=self._services.take_notice(notice)))

    # --- streams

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


async def _audit(manager: Manager, caller: Identity, records: list[audit.AuditRecord]) -> None:
    await manager.store.update(lambda tx: append_from_node(tx, caller.node_id, records))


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
