"""Finds the paths of its node that a service needs. Does no I/O."""

from common.model import project_mounts
from common.model.mounts import TIME_ZONE_FILES
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec
from common.protocol.api_socket import NODE_SOCKET
from manager.specs import extensions


def required_host_paths(spec: ServiceSpec) -> list[str]:
    """Return the paths that a node has to have for `spec`, and does not provide by itself."""
    container = spec.task_template.container_spec or ContainerSpec()
    created = {one.target for one in project_mounts.from_spec(container) if one.kind == "host"}
    sources = [
        mount.source
        for mount in container.mounts
        if mount.type == "bind"
        and not (mount.bind_options and mount.bind_options.create_mountpoint)
        and mount.target not in created
        and mount.source not in (NODE_SOCKET, *TIME_ZONE_FILES)
    ]
    sources += [device.partition(":")[0] for device in extensions.parse_stored(spec).devices]
    return [path for path in dict.fromkeys(sources) if path.startswith("/") and "{{" not in path]
