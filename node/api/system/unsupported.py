"""Refuses requests for features of Docker that Shoal does not have, with a clear error."""

from aiohttp import web

from common.errors import NotFound, NotSupported
from node.api.server.route import Handler, Route, json_response

_REFUSED = {
    ("GET", "/images/{name:.+}/attestations"): "attestations of images",
    ("DELETE", "/containers/{id}/{link}"): "removing links without their container",
    ("*", "/containers/{id}/checkpoints{rest:(/.*)?}"): "checkpoints of containers",
}


class UnsupportedRoutes:
    def routes(self) -> list[Route]:
        return [
            *(Route(method, path, _refuse(what)) for (method, path), what in _REFUSED.items()),
            Route("GET", "/plugins/privileges", _no_installing),
            Route("POST", "/plugins/{rest:.+}", _no_installing),
            Route("GET", "/plugins", _no_plugins),
            Route("GET", "/plugins/{name:.+}/json", _no_such_plugin),
            Route("DELETE", "/plugins/{name:.+}", _no_such_plugin),
        ]


def _refuse(what: str) -> Handler:
    async def refused(request: web.Request) -> web.StreamResponse:
        raise NotSupported(f"{what} is not supported by this version of Shoal")

    return refused


async def _no_installing(request: web.Request) -> web.StreamResponse:
    raise NotSupported(
        "installing and managing plugins is not supported by this version of Shoal: run the plugin "
        "by itself, in a container or as a service of the machine; drivers of volumes and secrets "
        "are found by their socket or .spec file in /run/docker/plugins or /etc/docker/plugins"
    )


async def _no_plugins(request: web.Request) -> web.StreamResponse:
    return json_response([])


async def _no_such_plugin(request: web.Request) -> web.StreamResponse:
    raise NotFound(
        f"plugin {request.match_info['name']!r} not found: none is installed here; `docker info` "
        "lists those that run by themselves"
    )
