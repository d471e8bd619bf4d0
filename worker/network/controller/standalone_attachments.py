"""Gets addresses on the cluster's networks for containers of this node that belong to no task.

    held ──Attach──► manager ──endpoint table──► applied ──► the sandbox is created
    no sandbox uses the address any more ──► on_sandbox_change or applied ──Detach──► manager
    a manager refuses the address ──AttachFailed──► failed

The sandboxes show which addresses are needed, and the endpoint table shows which exist. So nothing
else has to be stored for a restart: missing addresses are requested, and unused ones are released.
All of this runs on the event loop.
"""

import asyncio
import logging
import random
import re
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from ipaddress import ip_address, ip_network

from msgspec.structs import replace

from common.errors import Forbidden, NotFound, ShoalError, Unavailable
from common.ids import IdGenerator
from common.protocol.endpoint_table import OverlayEndpoint, OverlayNetwork
from common.protocol.network_attachments import Attach, AttachFailed, Detach, FromAgentAttach
from common.wire.rpc import error_from_response
from worker.network.endpoint_table import EndpointTable
from worker.network.local.network_store import dns_names
from worker.network.model import AssignedAddresses, Attachment, SandboxSpec

ATTACH_TIMEOUT_S = 10.0  # seconds to wait until a manager is connected and has answered
DETACH_MAX = 500  # maximum number of ids in one Detach message

# the name of the network, and the container's addresses on it
Answer = asyncio.Future[tuple[str, AssignedAddresses]]
Lost = Callable[[str, str], Awaitable[None]]
Send = Callable[[FromAgentAttach], Awaitable[None]]
# names that may become DNS aliases; a host name may contain other characters
_NAME = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9_.-]{0,252}")
_UNSAID = Attach(id="", network="", container_id="", name="")

log = logging.getLogger(__name__)


class StandaloneAttachments:
    """Requests and releases addresses on the cluster's networks for containers without a task.

    `specs` returns the specs of all sandboxes. `node_id` returns "" outside a cluster.
    `lost(container id, network id)` disconnects a container that has lost its address.
    """

    def __init__(
        self,
        *,
        table: EndpointTable,
        specs: Callable[[], Iterable[SandboxSpec]],
        node_id: Callable[[], str],
        rng: random.Random,
        lost: Lost,
        patience_s: float = ATTACH_TIMEOUT_S,
    ) -> None:
        self._table = table
        self._specs = specs
        self._node_id = node_id
        self._ids = IdGenerator(rng)
        self._lost = lost
        self._patience_s = patience_s
        # request id -> request for an address, for sandboxes that are being created or changed
        self._held: dict[str, Attach] = {}
        self._answers: dict[str, Answer] = {}  # request id -> a manager's answer
        # request id -> last request to this session's manager; None: the address was released
        self._told: dict[str, Attach | None] = {}
        self._outbox: deque[Attach | Detach] = deque()
        self._refused: deque[str] = deque()
        self._news = asyncio.Event()
        self._in_session = False
        self._synced = False  # whether the endpoint table comes from the manager of this session

    @asynccontextmanager
    async def reserve_addresses(self, spec: SandboxSpec) -> AsyncIterator[SandboxSpec]:
        """Yield `spec` with the managers' answer in `place` for each of its `shared` networks.

        Create the sandbox inside this context. At its end, addresses that no sandbox uses are
        released.

        Raises Unavailable if no manager answers, and the errors of the managers: NotFound, Invalid,
        Forbidden, Conflict, Unavailable.
        """
        items = list(spec.attachments)
        asked = {
            self._ids.new(): number
            for number, item in enumerate(items)
            if item.shared and item.place is None
        }
        try:
            if asked:
                granted = await self._ask(spec, {id: items[at] for id, at in asked.items()})
                for id, item in granted.items():
                    items[asked[id]] = item
                _check_different(spec, items)
            yield replace(spec, attachments=tuple(items))
        finally:
            for id in asked:
                self._held.pop(id, None)
                self._answers.pop(id, None)
            self.on_sandbox_change()

    async def _ask(
        self, spec: SandboxSpec, asked: Mapping[str, Attachment]
    ) -> dict[str, Attachment]:
        first = next(iter(asked.values())).network_name
        if not self._node_id():
            raise NotFound(f"network {first} not found")
        loop = asyncio.get_running_loop()
        for id, item in asked.items():
            self._held[id] = _request(id, spec, item)
            self._answers[id] = loop.create_future()
        answers = [self._answers[id] for id in asked]
        self.on_sandbox_change()
        try:
            async with asyncio.timeout(self._patience_s):
                found = await asyncio.gather(*answers)
        except TimeoutError:
            why = "gave no address in time" if self._synced else "cannot be reached"
            raise Unavailable(
                f"cannot connect container {spec.name or spec.id[:12]} to network {first}: the "
                f"cluster's managers {why}; try again when more than half of them are running"
            ) from None
        return {
            id: replace(item, network_id=place.network_id, network_name=name, place=place)
            for (id, item), (name, place) in zip(asked.items(), found, strict=True)
        }

    async def run(self, send: Send) -> None:
        """Send requests to the manager of a session, until cancelled at the session's end.

        Also disconnect containers that have lost an address.
        """
        # Forget the messages of the last session, because it may have been with another manager.
        for said in (self._told, self._outbox, self._refused):
            said.clear()
        self._in_session = True
        try:
            while True:
                self._news.clear()
                while self._outbox:
                    await send(self._outbox.popleft())
                while self._refused:
                    await self._disconnect(self._refused.popleft())
                await self._news.wait()
        finally:
            self._in_session = self._synced = False

    def on_table_change(self) -> None:
        """Request or release addresses after a change of the endpoint table.

        Call this when the endpoint table matches what this session's manager has sent. Without a
        session, nothing happens.
        """
        self._synced = self._in_session
        if self._synced:
            self._compare()

    def on_attach_failed(self, message: AttachFailed) -> None:
        """Pass on a manager's refusal of an address to the caller that waits for the address.

        If no caller waits, the container that uses the address has lost it, and is disconnected
        from the network. Nothing happens if no container uses the address any more.
        """
        answer = self._answers.get(message.id)
        if answer is None:
            self._refused.append(message.id)
            self._news.set()
        elif not answer.done():
            answer.set_exception(error_from_response(message.status, b"", message.error))

    async def _disconnect(self, id: str) -> None:
        """Disconnect a running container from a network, because it has lost its address there.

        `id`: id of this address. Usually, the managers gave it to another container, because this
        node had no connection to them for too long.
        """
        for spec, item in self._used():
            if item.place is not None and item.place.id == id:
                name = spec.name or spec.id[:12]
                log.warning(
                    "disconnecting container %s: its address in network %s was given away",
                    name,
                    item.network_name,
                )
                try:
                    await self._lost(spec.id, item.network_id)
                except ShoalError as error:
                    log.warning("cannot disconnect container %s: %s", name, error)
                return

    def on_sandbox_change(self) -> None:
        """Request or release addresses after a sandbox was created, changed or removed.

        If this session's manager has not sent the endpoint table yet, nothing happens. Then
        `on_table_change` requests and releases the addresses later.
        """
        if self._synced and (self._held or self._there()):
            self._compare()

    def _there(self) -> dict[str, OverlayEndpoint]:
        return {item.task_id: item for item in self._table.standalone_endpoints(self._node_id())}

    def _compare(self) -> None:
        """Request missing addresses, send changed names, and release unused addresses.

        Callers that wait for an address get it if the endpoint table now has it.
        """
        there, wanted = self._there(), dict(self._held)
        for spec, item in self._used():
            if item.place is not None:
                wanted[item.place.id] = _request(item.place.id, spec, item)
        # Release first, because a restarted container may ask for its old address.
        self._give_back([id for id in there if id not in wanted])
        for id, ask in wanted.items():
            found = there.get(id)
            if found is None or (found.task_name, found.aliases) != (ask.name, ask.aliases):
                self._tell(ask)
            else:
                # The endpoint table has this address, so the request is done. Forget the request:
                # if the address disappears later, it must be requested again.
                self._told.pop(id, None)
            if found is not None and id in self._answers:
                self._grant(self._answers[id], found)
        self._told = {id: ask for id, ask in self._told.items() if id in there or id in wanted}

    def _used(self) -> Iterator[tuple[SandboxSpec, Attachment]]:
        for spec in self._specs():
            for item in spec.attachments:
                if item.place is not None:
                    yield spec, item

    def _tell(self, ask: Attach) -> None:
        if self._told.get(ask.id) != ask:
            self._told[ask.id] = ask
            self._outbox.append(ask)
            self._news.set()

    def _give_back(self, ids: Iterable[str]) -> None:
        fresh = [id for id in ids if self._told.get(id, _UNSAID) is not None]
        self._told |= dict.fromkeys(fresh)
        for first in range(0, len(fresh), DETACH_MAX):
            self._outbox.append(Detach(ids=tuple(fresh[first : first + DETACH_MAX])))
            self._news.set()

    def _grant(self, answer: Answer, found: OverlayEndpoint) -> None:
        if answer.done():
            return
        place = AssignedAddresses(id=found.task_id, network_id=found.network_id, mac=found.mac)
        here = self._table.node_local_network(found.network_id)
        network = self._table.network(found.network_id)
        if here is not None:
            answer.set_result((here.spec.name, place))
        elif network is not None:
            address, address6 = (_cidr(at, network) for at in (found.address, found.address6 or ""))
            answer.set_result((network.name, replace(place, address=address, address6=address6)))


def _cidr(text: str, network: OverlayNetwork) -> str:
    """Return `text` with the prefix length of its subnet in `network`; "" if `text` is empty."""
    if not text:
        return ""
    subnets = (ip_network(item.subnet, strict=False) for item in network.subnets)
    return f"{text}/{next(found.prefixlen for found in subnets if ip_address(text) in found)}"


def _request(id: str, spec: SandboxSpec, item: Attachment) -> Attach:
    """Return the request for an address on the network of `item`.

    If `item` has an address, or the user asked for one, the request contains this address.
    """
    name, *others = dns_names(spec.name or spec.id[:12], item.aliases, spec.id, spec.hostname)
    return Attach(
        id=id,
        # another network can have this name by now, so use the network's id if it is known
        network=item.network_id if item.place else item.network_name,
        container_id=spec.id,
        name=name,
        aliases=tuple(other for other in others if _NAME.fullmatch(other)),
        address=(item.place or item).address.partition("/")[0],
        address6=(item.place or item).address6.partition("/")[0],
    )


def _check_different(spec: SandboxSpec, items: Iterable[Attachment]) -> None:
    """Check that no network occurs twice in `items`.

    Raises Forbidden.
    """
    seen = set()
    for item in items:
        if item.network_id in seen:
            name = spec.name or spec.id[:12]
            raise Forbidden(
                f"endpoint with name {name} already exists in network {item.network_name}"
            )
        seen.add(item.network_id)
