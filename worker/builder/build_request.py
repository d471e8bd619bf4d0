"""Defines the request for a build, and the questions that a build can ask its client."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec

from common.docker.image_reference import Reference, matching_auth_keys, parse
from common.errors import Invalid
from common.model.container import HostConfig
from common.model.image import RegistryAuth

HOST_NETWORK = "network.host"  # the entitlement for RUN --network=host


def normalize_context_name(name: str) -> str:
    """Return the key of a --build-context, which all spellings of an image's name share."""
    try:
        return parse(name.lower()).familiar_name.removesuffix(":latest")
    except Invalid:
        return name.lower()


class BuildSession(Protocol):
    """The client of a build, which can be asked for credentials and secrets during it."""

    async def credentials(self, reference: Reference) -> RegistryAuth | None:
        """Return the credentials for the registry of an image, or None."""
        ...

    async def secret(self, id: str) -> bytes | None:
        """Return the value of a secret, or None if the client does not have it."""
        ...

    async def has_ssh_agent(self, id: str) -> bool:
        """Whether the client offers an SSH agent with this id."""
        ...

    async def forward_ssh_agent(
        self, id: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Connect `reader` and `writer` with the client's SSH agent, until the client ends this."""
        ...


class StaticAuthSession:
    """A client that sends its registry credentials with the request.

    Secrets and SSH agents come from its `session`, if it has one.
    """

    def __init__(
        self,
        auth: Mapping[str, RegistryAuth] | None = None,
        session: BuildSession | None = None,
    ) -> None:
        """Create a client with the credentials `auth`, by registry."""
        self._auth = auth or {}
        self._session = session

    async def credentials(self, reference: Reference) -> RegistryAuth | None:
        return next(
            (self._auth[key] for key in matching_auth_keys(self._auth, reference.host)), None
        )

    async def secret(self, id: str) -> bytes | None:
        return await self._session.secret(id) if self._session is not None else None

    async def has_ssh_agent(self, id: str) -> bool:
        return self._session is not None and await self._session.has_ssh_agent(id)

    async def forward_ssh_agent(
        self, id: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        assert self._session is not None
        await self._session.forward_ssh_agent(id, reader, writer)


# A function that requests files from the client. It gets their paths ("." for all files), and
# yields a tar archive.
Ask = Callable[[Collection[str]], AsyncIterator[bytes]]
# A function that receives the files of an image, as the descriptor of their root directory.
Take = Callable[[int], Awaitable[None]]


class BuildTenant(NamedTuple):
    """A user of the builder who shares no cache with others, and must not reach the host.

    `needs_registry` says whether the node's copy of an image may be somebody else's. It raises
    ShoalError for an image that the tenant may not use.
    """

    id: str
    needs_registry: Callable[[str], bool]


class KeptContext(NamedTuple):
    """A build context that stays on the node, after an upload of its changes.

    - `changed`: the paths that differ from those of the upload before.
    - `written`: those, and the paths that were sent again. A build may delete these.
    - `indexes`: a directory for what this build notes about the files (`copy_index.py`).
    - `earlier_indexes`: that of the upload before; it may not exist.
    """

    files: Path
    changed: frozenset[str]
    written: frozenset[str]
    indexes: Path
    earlier_indexes: Path


class BuildRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for a build.

    - `text`: the Dockerfile, if it is not among the files.
    - `ask`: a function that requests files from the client when they are needed.
    - `remote`: the address of the files, if the client does not send them.
    - `arguments`: the values of --build-arg; None for a name without a value.
    - `host`: limits and network of RUN commands.
    - `allowed`: the entitlements that the user has granted with --allow, such as network.host.
    - `take`: a function that receives the files of the built image.
    - `keep`: whether to store the result as an image.
    - `images` and `directories`: the values of --build-context, by normalized name. A value in
      `directories` is an address, or a function that requests the files.
    """

    dockerfile: str = "Dockerfile"
    text: str | None = None
    ask: Ask | None = None
    remote: str = ""
    service: str = ""  # the service of a stack for which the image is
    keep_deployed: bool = False  # all services that get the result run the `cache_from` image
    kept_as: str = ""  # the client sends only changes to the context with this name
    kept_version: str = ""
    kept: KeptContext | None = None  # that context, once the node has applied the changes
    names: tuple[Reference, ...] = ()
    arguments: Mapping[str, str | None] = {}
    labels: Mapping[str, str] = {}
    target: str = ""
    fresh: bool = False  # do not use the build cache
    pull: bool = False  # pull base images again, even if they exist here
    cache_from: tuple[str, ...] = ()
    images: Mapping[str, str] = {}
    directories: Mapping[str, Ask | str] = {}
    platform: str = ""
    host: HostConfig = HostConfig()
    allowed: frozenset[str] = frozenset()
    client: BuildSession = StaticAuthSession()
    take: Take | None = None
    keep: bool = True
    tenant: BuildTenant | None = None
    notes: tuple[str, ...] = ()  # lines for the user about parts of the request that are ignored

    @property
    def user(self) -> str:
        """The id of the tenant, or "" for an admin."""
        return "" if self.tenant is None else self.tenant.id
