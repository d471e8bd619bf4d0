"""Opens connections to registries, with the operator's settings for each."""

from collections.abc import Sequence

from common.asyncio_tasks import read_in_thread
from common.config import DaemonConfig
from common.docker.image_reference import SHARED_HOST, Reference, registry_host
from common.errors import Invalid, Unauthorized
from common.model.image import RegistryAuth
from worker.images.registry.blob_upload import RepositoryUploader
from worker.images.registry.registry_client import HttpSessions, RegistryConnection
from worker.images.registry.registry_hosts import RegistryHosts
from worker.images.registry.repository import Repository, registry_error
from worker.images.registry.search import SearchResult, search, split_search_term


class RegistryPool:
    """Opens connections to registries when they are needed.

    Raises Invalid if a certificate in the settings of the registry has errors.
    """

    def __init__(self, config: DaemonConfig) -> None:
        self._hosts = RegistryHosts(config)
        self.proxies = config.proxies
        self._open: HttpSessions | None = None

    async def open_repository(self, reference: Reference, auth: RegistryAuth | None) -> Repository:
        """Return a repository for pulls, with its mirrors. Mirrors get no credentials."""
        scopes = (f"repository:{reference.path}:pull",)
        mirrors = await read_in_thread(self._hosts.mirrors, reference.host)
        sources = [
            RegistryConnection(self._web, mirror, scopes, None, self._hosts.host_settings)
            for mirror in mirrors
        ]
        return Repository(
            reference, [*sources, await self._connection(reference.host, scopes, auth)]
        )

    async def open_uploader(
        self, reference: Reference, auth: RegistryAuth | None
    ) -> RepositoryUploader:
        """Return a repository for pushes."""
        scopes = (f"repository:{reference.path}:pull,push",)
        return RepositoryUploader(reference, await self._connection(reference.host, scopes, auth))

    async def login(self, auth: RegistryAuth) -> str:
        """Check credentials at their registry. Return a token that replaces the password, or "".

        Raises Unauthorized, Forbidden, Unavailable, Invalid.
        """
        connection = await self._connection(registry_host(auth.serveraddress), (), auth)
        async with connection.get("/v2/") as response:
            if response.status == 401:
                raise Unauthorized(
                    f"registry {connection.host}: unauthorized: incorrect username or password"
                )
            if response.status != 200:
                raise registry_error(connection.host, response.status, "", "the login")
        return connection.identity_token

    async def search(self, term: str, limit: int, auth: RegistryAuth | None) -> list[SearchResult]:
        """Search a registry for repositories.

        Raises NotFound, Unauthorized, Forbidden, Unavailable, Invalid.
        """
        host, words = split_search_term(term)
        return await search(await self._connection(host, (), auth), words, limit)

    async def close(self) -> None:
        if self._open is not None:
            await self._open.close()

    @property
    def _web(self) -> HttpSessions:
        if self._open is None:
            self._open = HttpSessions(self.proxies)
        return self._open

    async def _connection(
        self, host: str, scopes: Sequence[str], auth: RegistryAuth | None
    ) -> RegistryConnection:
        if host.lower().partition(":")[0] == SHARED_HOST:
            raise Invalid(
                f"{host} is not a registry; use the whole name that `shoal image share` prints"
            )
        found = await read_in_thread(self._hosts.host_settings, host)
        return RegistryConnection(self._web, found, scopes, auth, self._hosts.host_settings)
