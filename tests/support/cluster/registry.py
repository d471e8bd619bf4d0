"""Serves images under each registry's name, and knows how their programs behave."""

import dataclasses
import functools
import json
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from aiohttp import web

from common.docker.image_reference import parse
from lab.images import architecture
from tests.support.registry import MANIFEST, TestImage, digest, layer

if TYPE_CHECKING:
    from tests.support.cluster.shim import Process

# Values of `Program.http_status` for a program behind a front
REFUSES = 502  # it takes no connection, so no packet with a request goes to it
HANGS = 599  # it gets the request, and never answers


@dataclasses.dataclass(frozen=True, kw_only=True)
class Program:
    """The behaviour of a container's process."""

    boot_s: float = 0.0  # until it listens, and passes its health check
    stop_s: float = 0.0  # from its stop signal to its end
    ports: tuple[int, ...] = (80,)
    exits_after_s: float | None = None
    exit_code: int = 0
    is_healthy: bool = True
    http_status: int = 200
    upstream: str = ""  # the service of its stack to which it passes requests, if any
    keeps_connection: bool = False  # it passes all requests to the task that got the first
    cpus: float = 0.0
    memory: int = 10 << 20
    start_error: str = ""  # why it cannot be executed
    on_start: Callable[["Process"], object] = lambda process: None


_SERVER = Program()


class Registry:
    """A tag that no test has pushed or removed has an image with a plain server."""

    def __init__(self) -> None:
        self.is_down = False
        self._tags: dict[tuple[str, str], TestImage | None] = {}
        self._contents: dict[str, bytes] = {}  # manifests and blobs, by digest
        self._programs: dict[str, Program] = {}  # by image id

    def push(
        self,
        name: str,
        program: Program = _SERVER,
        *,
        volumes: tuple[str, ...] = (),
        files: Mapping[str, str] | None = None,
        **config: Any,
    ) -> None:
        """Give the tag `name` to a new image. `config` has fields of the image, such as `Env`."""
        reference = parse(name)
        defaults = {
            "Cmd": ["serve"],
            "Volumes": {path: {} for path in volumes},
            "Labels": {"name": reference.path, "push": str(len(self._programs))},
        }
        contents = {path.lstrip("/"): text.encode() for path, text in (files or {}).items()}
        layers = [layer(contents)] if contents else []
        image = TestImage(*layers, architecture=architecture(), **defaults | config)
        self._tags[reference.path, reference.tag] = image
        self._contents |= image.blobs
        self._contents[digest(image.manifest)] = image.manifest
        self._programs[image.id] = program

    def remove(self, name: str) -> None:
        reference = parse(name)
        self._tags[reference.path, reference.tag] = None

    def digest_of(self, name: str) -> str:
        reference = parse(name)
        manifest = self._find(f"/v2/{reference.path}/manifests/{reference.tag}")
        assert manifest is not None, f"{name} was removed"
        return digest(manifest)

    def program_of(self, image_id: str) -> Program:
        return self._programs.get(image_id, _SERVER)

    @functools.cached_property
    def server(self) -> web.Server:
        return web.Server(self._answer, access_log=None)

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        if self.is_down:
            return web.Response(status=503)
        if request.path == "/v2/":
            return web.json_response({})
        content = self._find(request.path)
        if content is None:
            errors = [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]
            return web.Response(status=404, text=json.dumps({"errors": errors}))
        headers = {"Content-Type": MANIFEST, "Docker-Content-Digest": digest(content)}
        return web.Response(body=content, headers=headers)

    def _find(self, path: str) -> bytes | None:
        name = path.rpartition("/")[2]
        repository, is_manifest, _ = path.removeprefix("/v2/").rpartition("/manifests/")
        if not is_manifest or name.startswith("sha256:"):
            return self._contents.get(name)
        if (repository, name) not in self._tags:
            self.push(f"registry.test/{repository}:{name}")
        image = self._tags[repository, name]
        return image.manifest if image else None
