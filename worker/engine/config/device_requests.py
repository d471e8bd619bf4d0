"""Gives containers access to the node's generic resources, such as GPUs (`--gpus`). Does no I/O.

This needs no container toolkit of the GPU's vendor. The node's settings list its resources
(`node_generic_resources`), and say which device files, mounts and variables a container gets with
each resource (`resource_access`).
"""

from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from common import generic_resources
from common.config import GenericResourceConfig
from common.errors import Invalid, NotSupported
from common.generic_resources import GenericResource
from common.model.container import ContainerCreate, DeviceMapping, DeviceRequest

_DRIVERS = ("", "nvidia")  # accepted driver names; all have the same effect


def apply_device_requests(
    body: ContainerCreate,
    have: Iterable[GenericResource],
    access: Mapping[str, GenericResourceConfig],
) -> ContainerCreate:
    """Return the request `body` with the devices, mounts and variables for its device requests.

    `have`: the generic resources of the node. Raises Invalid, NotSupported.
    """
    have = tuple(have)
    keys = [key for one in body.host_config.device_requests or () for key in _keys(one, have)]
    for key in keys:
        kind = key.partition("=")[0]
        if kind not in access and key not in access:
            raise Invalid(
                f"HostConfig.DeviceRequests: this node has no devices for {key}: "
                f"add [resource_access.{kind}] to its settings"
            )
    return add_device_access(body, keys, access)


def add_generic_resources(
    body: ContainerCreate,
    resources: Iterable[GenericResource],
    access: Mapping[str, GenericResourceConfig],
) -> ContainerCreate:
    """Return a task's `body` with access to the generic resources that were assigned to the task.

    The task gets the devices, mounts and variables that `access` lists for these resources. It also
    gets the variables in which Docker lists the assigned resources.
    """
    resources = tuple(resources)
    keys = [
        f"{kind}={name}"
        for kind, own in generic_resources.names_by_kind(resources).items()
        for name in own
    ]
    keys += [
        kind
        for kind in generic_resources.counts_by_kind(resources)
        if kind not in generic_resources.names_by_kind(resources)
    ]
    told = (*(body.env or ()), *generic_resources.to_env_vars(resources))
    return add_device_access(replace(body, env=told or body.env), keys, access)


def add_device_access(
    body: ContainerCreate, keys: Iterable[str], access: Mapping[str, GenericResourceConfig]
) -> ContainerCreate:
    """Return `body` with the devices, mounts and variables that `access` lists for some resources.

    `keys`: the resources, such as gpu=GPU-1, or gpu for a resource without a name. A key of
    `access` can be a single resource or a whole kind of resources.
    """
    wanted = dict.fromkeys(part for key in keys for part in (key.partition("=")[0], key))
    found = [access[key] for key in wanted if key in access]
    if not found:
        return body
    host = body.host_config
    devices = [parse_device_mapping(line) for one in found for line in one.devices]
    binds = [line for one in found for line in one.binds]
    env = [line for one in found for line in one.env]
    # A request that was copied from `inspect` has them already.
    more = replace(
        host,
        devices=tuple(dict.fromkeys((*(host.devices or ()), *devices))) or None,
        binds=tuple(dict.fromkeys((*(host.binds or ()), *binds))) or None,
    )
    return replace(body, host_config=more, env=(*(body.env or ()), *env))


def _keys(request: DeviceRequest, have: tuple[GenericResource, ...]) -> Iterator[str]:
    """Yield the resources for a request, such as gpu=GPU-1, or only gpu if they have no names."""
    if request.driver not in _DRIVERS or request.options:
        raise NotSupported(
            f"HostConfig.DeviceRequests: driver {request.driver!r} and options are not supported; "
            "leave them out: the node's configuration says what a container gets"
        )
    kind = _kind(request, have)
    names, ids = generic_resources.names_by_kind(have).get(kind, ()), request.device_ids or ()
    if ids and request.count:
        raise Invalid("HostConfig.DeviceRequests: Count and DeviceIDs exclude each other")
    if unknown := [id for id in ids if id not in names]:
        raise Invalid(
            f"HostConfig.DeviceRequests: no {kind} is named {unknown[0]!r} here; there are "
            f"{', '.join(names) or 'none with names'}"
        )
    total = generic_resources.counts_by_kind(have)[kind]
    count = total if request.count == -1 else request.count or len(ids) or 1
    if not 0 < count <= total:
        raise Invalid(
            f"HostConfig.DeviceRequests: {count} x {kind} requested, but this node has {total}"
        )
    yield from (f"{kind}={name}" for name in (ids or names[:count])) if names else (kind,)


def _kind(request: DeviceRequest, have: tuple[GenericResource, ...]) -> str:
    """Return the kind of resource that a request asks for in its capabilities. Raises Invalid."""
    wanted = request.capabilities or ()
    kinds = {kind.lower(): kind for kind in generic_resources.counts_by_kind(have)}
    for each in wanted:
        if len(set(each)) == 1 and each[0].lower() in kinds:
            return kinds[each[0].lower()]
    shown = " or ".join("+".join(each) for each in wanted) or "nothing"
    raise Invalid(
        f"could not select a device driver with capabilities {shown}: this node has "
        f"{', '.join(kinds.values()) or 'no generic resources'}; "
        "node_generic_resources in its configuration names them"
    )


def parse_device_mapping(line: str) -> DeviceMapping:
    """Parse the mapping of a device: /dev/a, /dev/a:/dev/b or /dev/a:/dev/b:rwm."""
    here, _, rest = line.partition(":")
    there, _, access = rest.partition(":")
    return DeviceMapping(
        path_on_host=here, path_in_container=there or here, cgroup_permissions=access or "rwm"
    )
