"""Handles POST /containers/create: creates a container, and returns warnings for the client."""

import msgspec
from aiohttp import web

from common.errors import Invalid
from common.model.container import ContainerCreate
from node.api.images.platforms import check_platform
from node.api.server import api_versions, params
from node.api.server.daemon_interface import Backend
from node.api.server.route import json_response
from worker.engine.config import unsupported_limits
from worker.engine.model.container import Container
from worker.images.store.manifest import parse_platform


async def create_container(request: web.Request, daemon: Backend) -> web.StreamResponse:
    spec = await params.read_body(request, ContainerCreate)
    if not spec.image:
        raise Invalid("Image is missing: name the image that the container is made from")
    image, wanted = daemon.images.get(spec.image), request.query.get("platform", "")
    if wanted:
        check_platform(image, wanted)
    if spec.runtime and not spec.host_config.runtime:
        changed = msgspec.structs.replace(spec.host_config, runtime=spec.runtime)
        spec = msgspec.structs.replace(spec, host_config=changed)
    version = api_versions.client_version(request)
    spec, notes = _without_unbound_ports(spec, version)
    container_id = await daemon.engine.create(spec, request.query.get("name", ""))
    host, made = spec.host_config, daemon.engine.find(container_id)
    if host.network_mode in ("host", "none") and (host.port_bindings or host.publish_all_ports):
        notes.append(f"Published ports are discarded when using {host.network_mode} network mode")
    elif made.record.host_ports and _is_sealed(daemon, made):
        notes.append("Published ports are discarded: the container is on internal networks only")
    notes += unsupported_limits.dropped_limit_warnings(host, made.host_config)
    own, here = image.platform, parse_platform()
    if not wanted and not own.matches(here):
        notes.append(
            f"The requested image's platform ({own}) does not match the detected host platform "
            f"({here}) and no specific platform was requested"
        )
    if spec.mac_address and version >= (1, 44):
        notes.append(
            "The container-wide MacAddress field is deprecated: give it in EndpointsConfig instead"
        )
    return json_response({"Id": container_id, "Warnings": notes}, status=201)


def _is_sealed(daemon: Backend, container: Container) -> bool:
    inner = {row["Id"] for row in daemon.networks.list() if row["Internal"]}
    networks = {item.network_id for item in container.record.attachments}
    return bool(networks) and networks <= inner


def _without_unbound_ports(
    spec: ContainerCreate, version: api_versions.Version
) -> tuple[ContainerCreate, list[str]]:
    """Return `spec` without the ports that this API version does not publish, and warnings.

    Up to version 1.52, a port with an empty list of bindings is published at any free port of the
    machine. Later versions do not publish it.
    """
    bindings = spec.host_config.port_bindings or {}
    empty = [port for port, places in bindings.items() if not places]
    if not empty or version < (1, 52):
        return spec, []
    if version == (1, 52):
        return spec, [
            f"Following container port(s) have an empty list of port-bindings: {', '.join(empty)}. "
            "Starting with API 1.53, such bindings will be discarded."
        ]
    left = {port: places for port, places in bindings.items() if places}
    host = msgspec.structs.replace(spec.host_config, port_bindings=left)
    return msgspec.structs.replace(spec, host_config=host), []
