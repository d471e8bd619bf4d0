"""Searches registries for images, as Docker does.

The search belongs to version 1 of the registry API. Version 2 has no search.
"""

from urllib.parse import quote

import msgspec

from common.docker import go_json_reader
from common.docker.image_reference import DEFAULT_HOST, registry_host
from common.errors import Invalid, NotFound, Unavailable
from worker.images.registry.registry_client import RegistryConnection, read_limited_body
from worker.images.registry.repository import registry_error

HUB = "index.docker.io"  # Docker Hub's search is on another server than its registry
_MAX_ANSWER = 4 * 1024 * 1024


class SearchResult(msgspec.Struct, frozen=True, kw_only=True):
    """A repository, in the form that Docker's API returns."""

    name: str
    description: str = ""
    star_count: int = 0
    is_official: bool = False
    is_automated: bool = False


class _SearchResponse(msgspec.Struct, frozen=True, kw_only=True):
    results: list[SearchResult] = []


def split_search_term(term: str) -> tuple[str, str]:
    """Split a search term such as `registry.lan:5000/web` into the registry and the words.

    Raises Invalid.
    """
    host, slash, rest = term.partition("/")
    named = bool(slash) and (host == "localhost" or "." in host or ":" in host)
    words = rest if named else term
    if not words:
        raise Invalid("the term parameter is missing: give the words to search for")
    found = registry_host(host) if named else DEFAULT_HOST
    return (HUB if found == DEFAULT_HOST else found), words


async def search(connection: RegistryConnection, words: str, limit: int) -> list[SearchResult]:
    """Return at most `limit` repositories that match `words`.

    Raises NotFound if the registry has no search, Unauthorized, Forbidden, Unavailable, Invalid.
    """
    path = f"/v1/search?q={quote(words, safe='')}&n={limit}"
    async with connection.get(path) as response:
        if response.status == 404:
            raise NotFound(f"registry {connection.host} has no search")
        if response.status != 200:
            raise registry_error(connection.host, response.status, "", "the search")
        data = await read_limited_body(response, _MAX_ANSWER, "the answer to a search")
    try:
        return go_json_reader.decode(data, _SearchResponse).results[:limit]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Unavailable(f"registry {connection.host} sent an invalid answer: {error}") from error
