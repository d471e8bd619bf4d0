"""Routes that contact registries, except for pulls: login, search, inspect and push."""

import re
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from aiohttp import web

from common.config import DaemonConfig, HttpProxyConfig
from common.docker.image_reference import DEFAULT_HOST, is_shared_image, parse
from common.docker.list_filters import check_filter_names, parse_bool
from common.errors import Hidden, Invalid
from common.model.caller_context import non_admin_caller
from common.model.image import RegistryAuth
from common.redaction import redact_credentials
from node.api.images.images import Progress, run_with_progress
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from worker.images.registry.search import SearchResult

_HITS, _HITS_MAX = 25, 100


class RegistryRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/auth", self.login),
            Route("GET", "/images/search", self.search),
            Route("GET", "/distribution/{name:.+}/json", self.inspect_distribution),
            Route("GET", "/distribution/{name:.+}/digest", self.look_up_digest),
            Route("POST", "/images/{name:.+}/push", self.push),
        ]

    async def login(self, request: web.Request) -> web.StreamResponse:
        token = await self._daemon.images.login(await params.read_body(request, RegistryAuth))
        return json_response({"Status": "Login Succeeded", "IdentityToken": token})

    async def search(self, request: web.Request) -> web.StreamResponse:
        limit = params.number(request, "limit") or _HITS
        if not 1 <= limit <= _HITS_MAX:
            raise Invalid(f"limit = {limit}: ask for 1 to {_HITS_MAX} repositories")
        wanted = params.filters(request)
        passes = search_result_filter(wanted)
        hits = await self._daemon.images.search(
            request.query.get("term", ""), limit, params.registry_auth(request)
        )
        return json_response([msgspec.to_builtins(hit) for hit in hits if passes(hit)])

    async def inspect_distribution(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info["name"]
        # Only those who know its digest can use a shared image.
        if non_admin_caller() and is_shared_image(name) and not parse(name).digest:
            raise Hidden(f"No such image: {name}")
        found = await self._daemon.images.resolve(name, params.registry_auth(request))
        return json_response(
            {
                "Descriptor": {
                    "mediaType": found.media_type,
                    "digest": found.digest,
                    "size": found.size,
                },
                "Platforms": found.platforms,
            }
        )

    async def look_up_digest(self, request: web.Request) -> web.StreamResponse:
        """Return only the digest of a tag, which costs no pull. Docker's API has no such route."""
        name = request.match_info["name"]
        if is_shared_image(name):
            raise Invalid(f"{name} is an image of the cluster; name one in a registry")
        digest = await self._daemon.images.resolve_digest(name, params.registry_auth(request))
        return json_response({"Digest": digest})

    async def push(self, request: web.Request) -> web.StreamResponse:
        params.reject_unsupported(request, "platform")
        auth = params.registry_auth(request)

        async def push(progress: Progress) -> None:
            await self._daemon.images.push(
                request.match_info["name"], request.query.get("tag", ""), auth, progress
            )

        return await run_with_progress(request, push)


def search_result_filter(wanted: params.Filters) -> Callable[[SearchResult], bool]:
    """Return a function that checks whether a search result matches the filters. Raises Invalid."""
    check_filter_names(wanted, ("is-official", "is-automated", "stars"))
    stars = wanted.get("stars", [])
    for value in stars:
        if not re.fullmatch("[0-9]{1,9}", value):
            raise Invalid(f"invalid filter 'stars={value[:20]}': write a number")
    least = max(map(int, stars), default=0)
    official = {parse_bool("is-official", value) for value in wanted.get("is-official", ())}
    automated = {parse_bool("is-automated", value) for value in wanted.get("is-automated", ())}
    return lambda hit: (
        hit.star_count >= least
        and official <= {hit.is_official}
        and automated <= {hit.is_automated}
    )


def registry_config_json(config: DaemonConfig) -> dict[str, Any]:
    """Return the RegistryConfig of /info."""
    networks = [one for one in config.insecure_registries if "/" in one]
    hosts = [one for one in config.insecure_registries if "/" not in one]
    mirrors = {
        name: [redact_credentials(f"{url}/") for url in urls]
        for name, urls in config.registry_mirrors.items()
    }

    def about(name: str, *, secure: bool) -> dict[str, Any]:
        found: Sequence[str] = mirrors.get(name, [])
        return {
            "Name": name,
            "Mirrors": found,
            "Secure": secure,
            "Official": name == DEFAULT_HOST,
        }

    return {
        "InsecureRegistryCIDRs": ["127.0.0.0/8", "::1/128", *networks],
        "IndexConfigs": {
            name: about(name, secure=name not in hosts)
            for name in dict.fromkeys((DEFAULT_HOST, *hosts, *mirrors))
        },
        "Mirrors": mirrors.get(DEFAULT_HOST, []),
    }


def http_proxy_info(used: HttpProxyConfig) -> dict[str, str]:
    """Return the addresses of the proxies in use, without passwords, for /info."""
    return {
        "HttpProxy": used.http.rpartition("@")[2],
        "HttpsProxy": used.https.rpartition("@")[2],
        "NoProxy": ",".join(used.none_for),
    }
