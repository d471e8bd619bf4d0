"""Adapts requests and responses to the client's version of Docker's API.

Most of the API's handlers work with the newest version. The tables here list fields and parameters
that only some versions have. If the client's version does not have a field or parameter, it is
removed from the request or response. In a path such as `Networks.*.DNSNames`, `*` stands for all
members of `Networks`. If a value has another form in some versions, a function converts it.

The version numbers are those of Docker's API reference. Differences that Docker's daemon itself
ignores are left out.
"""

import functools
import itertools
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from aiohttp import web

from common.errors import Invalid
from common.model.container import ContainerCreate, NetworkConnect
from common.model.network import NetworkSpec
from common.model.service import ServiceSpec
from node.api.server.route import CLIENT_API_VERSION, Handler
from worker.engine.config.container_update import ContainerUpdate
from worker.engine.exec import ExecConfig

Version = tuple[int, int]

OLDEST, NEWEST = "1.24", "1.56"


def parse_version(text: str) -> Version:
    major, _, minor = text.partition(".")
    return int(major), int(minor)


_NEWEST = parse_version(NEWEST)


def client_version(request: web.Request) -> Version:
    """Return the API version that the client of `request` uses."""
    version: Version = request.get(CLIENT_API_VERSION, _NEWEST)
    return version


def supports_cluster_volumes(request: web.Request) -> bool:
    """Whether the client's API version has cluster volumes."""
    return client_version(request) >= (1, 42)


def supports_event(version: Version, event: Mapping[str, object]) -> bool:
    """Whether clients of this API version receive this event."""
    return version >= (1, 46) or (event["Type"], event["Action"]) != ("image", "create")


class VersionRule(msgspec.Struct, frozen=True):
    """Lists the fields or parameters that only the API versions from `first` to `last` have.

    A rule with `change` lists nothing. Instead, `change` converts responses for these versions.
    """

    first: Version
    last: Version
    parts: tuple[list[str], ...] = ()
    change: Callable[[Any], None] | None = None


def since_version(version: str, *parts: str) -> VersionRule:
    return VersionRule(
        parse_version(version), parse_version(NEWEST), tuple(part.split(".") for part in parts)
    )


def until_version(version: str, *parts: str) -> VersionRule:
    return VersionRule(
        parse_version(OLDEST), parse_version(version), tuple(part.split(".") for part in parts)
    )


def convert_until_version(version: str, change: Callable[[Any], None]) -> VersionRule:
    return VersionRule(parse_version(OLDEST), parse_version(version), change=change)


Tree = dict[str, Any]  # {"Config": {"Hostname": {}, "Image": {}}}: Config.Hostname and Config.Image


class VersionRules:
    """All rules for one kind of response, request body or query."""

    def __init__(self, *rules: VersionRule) -> None:
        self._rules = rules

    @functools.cache  # noqa: B019 - few versions exist, and rules are never deleted
    def unsupported_fields(self, version: Version) -> Tree:
        """Return the fields and parameters that this API version does not have."""
        tree: Tree = {}
        absent = (rule.parts for rule in self._rules if not rule.first <= version <= rule.last)
        paths = itertools.chain.from_iterable(absent)
        # Longer paths come first, so that a shorter path replaces the paths below it.
        for *above, last in sorted(paths, key=len, reverse=True):
            below = tree
            for name in above:
                below = below.setdefault(name, {})
            below[last] = {}
        return tree

    @functools.cache  # noqa: B019
    def _changes(self, version: Version) -> tuple[Callable[[Any], None], ...]:
        return tuple(r.change for r in self._rules if r.change and r.first <= version <= r.last)

    def adapt_to_version(self, version: Version, value: dict[str, Any]) -> dict[str, Any]:
        """Change `value` into the form of `version`, and return it."""
        _drop(value, self.unsupported_fields(version))
        for change in self._changes(version):
            change(value)
        return value

    def adapt_response(self, request: web.Request, answer: dict[str, Any]) -> dict[str, Any]:
        """Change `answer` into the form of the client's API version, and return it."""
        return self.adapt_to_version(client_version(request), answer)


def _drop(value: object, parts: Tree) -> None:
    for name, below in parts.items():
        if name == "*":
            for member in value.values() if isinstance(value, dict) else _listed(value):
                _drop(member, below)
        elif isinstance(value, dict) and name in value:
            if below:
                _drop(value[name], below)
            else:
                del value[name]


def _listed(value: object) -> list[object]:
    return value if isinstance(value, list) else []


# --- functions that convert responses for some versions


def _ids_among_aliases(container: dict[str, Any]) -> None:
    """Add the container's short id and host name to its aliases on user-defined networks."""
    own = [container["Id"][:12], container["Config"].get("Hostname", "")]
    for name, point in container["NetworkSettings"]["Networks"].items():
        if name not in ("bridge", "host", "none"):
            aliases = [*(point["Aliases"] or ()), *own]
            point["Aliases"] = list(dict.fromkeys(alias for alias in aliases if alias))


def _default_bridge_on_top(container: dict[str, Any]) -> None:
    """Copy the settings of the bridge network into `NetworkSettings` itself.

    Clients of old API versions look for these settings there.
    """
    settings = container["NetworkSettings"]
    get = settings["Networks"].get("bridge", {}).get
    settings |= {
        "Bridge": "",
        "HairpinMode": False,
        "LinkLocalIPv6Address": "",
        "LinkLocalIPv6PrefixLen": 0,
        "SecondaryIPAddresses": None,
        "SecondaryIPv6Addresses": None,
        "EndpointID": get("EndpointID", ""),
        "Gateway": get("Gateway", ""),
        "GlobalIPv6Address": get("GlobalIPv6Address", ""),
        "GlobalIPv6PrefixLen": get("GlobalIPv6PrefixLen", 0),
        "IPAddress": get("IPAddress", ""),
        "IPPrefixLen": get("IPPrefixLen", 0),
        "IPv6Gateway": get("IPv6Gateway", ""),
        "MacAddress": get("MacAddress", ""),
    }


def _legacy_image(image: dict[str, Any]) -> None:
    """Add the empty fields of an image that clients before API version 1.52 expect."""
    for name in ("Parent", "Comment", "DockerVersion", "Author"):
        image.setdefault(name, "")
    for name in ("Cmd", "Entrypoint", "Env", "Labels", "OnBuild", "Volumes"):
        image["Config"].setdefault(name, None)
    for name in ("User", "WorkingDir"):
        image["Config"].setdefault(name, "")


def _container_words_in_image(image: dict[str, Any]) -> None:
    """Add fields of a container's configuration to an image.

    Old API versions have these fields, but they are always empty.
    """
    empty = {"Hostname": "", "Domainname": "", "Image": ""}
    flags = ("AttachStdin", "AttachStdout", "AttachStderr", "Tty", "OpenStdin", "StdinOnce")
    image["Config"] |= empty | dict.fromkeys(flags, False)


def _container_committed(image: dict[str, Any]) -> None:
    """Add the fields for the container from which an image was committed.

    Old API versions have these fields for every image.
    """
    image |= {"Container": "", "ContainerConfig": image["Config"]}


def _nameless(image: dict[str, Any]) -> None:
    if not image["RepoTags"] and not image["RepoDigests"]:
        image |= {"RepoTags": ["<none>:<none>"], "RepoDigests": ["<none>@<none>"]}


def _event_on_top(event: dict[str, Any]) -> None:
    """Copy the event's action, id and image to its top level, where old clients read them."""
    if event["Type"] in ("container", "image"):
        event |= {"status": event["Action"], "id": event["Actor"]["ID"]}
    if event["Type"] == "container":
        event["from"] = event["Actor"]["Attributes"].get("image", "")


def _without_containers(network: dict[str, Any]) -> None:
    """Remove the containers from a network's JSON.

    Since API version 1.28, lists of networks do not show the containers of each network.
    """
    network["Containers"] = {}


def _uncounted(image: dict[str, Any]) -> None:
    image["Containers"] = -1


# --- rules for responses, by the kind of object

_ENDPOINTS = "NetworkSettings.Networks.*."

CONTAINER = VersionRules(
    convert_until_version("1.44", _ids_among_aliases),
    since_version("1.43", "HostConfig.Annotations"),
    since_version("1.44", f"{_ENDPOINTS}DNSNames"),
    since_version("1.48", f"{_ENDPOINTS}GwPriority"),
    convert_until_version("1.51", _default_bridge_on_top),
    until_version("1.51", "Config.MacAddress"),
)
CONTAINER_ROW = VersionRules(
    since_version("1.44", f"{_ENDPOINTS}DNSNames"),
    since_version("1.46", "HostConfig.Annotations"),
    since_version("1.48", f"{_ENDPOINTS}GwPriority"),
    since_version("1.52", "Health"),
)
IMAGE = VersionRules(
    until_version("1.43", "VirtualSize"),
    convert_until_version("1.44", _container_committed),
    convert_until_version("1.49", _container_words_in_image),
    convert_until_version("1.51", _legacy_image),
)
IMAGE_ROW = VersionRules(
    convert_until_version("1.42", _nameless),
    until_version("1.43", "VirtualSize"),
    convert_until_version("1.50", _uncounted),
)
NETWORK = VersionRules(since_version("1.48", "EnableIPv4"), since_version("1.52", "Status"))
NETWORK_ROW = VersionRules(
    VersionRule(parse_version("1.28"), parse_version(NEWEST), change=_without_containers),
    since_version("1.48", "EnableIPv4"),
)
STATS = VersionRules(since_version("1.52", "os_type"))
EVENT = VersionRules(convert_until_version("1.51", _event_on_top))
INFO = VersionRules(
    since_version("1.44", "Runtimes.*.status", "CDISpecDirs"),
    until_version(
        "1.48", "ContainerdCommit.Expected", "RuncCommit.Expected", "InitCommit.Expected"
    ),
    since_version("1.49", "FirewallBackend"),
    until_version("1.49", "BridgeNfIptables", "BridgeNfIp6tables"),
    since_version("1.50", "DiscoveredDevices"),
)
USAGE = VersionRules(
    until_version("1.41", "BuilderSize"),
    until_version("1.43", "Images.*.VirtualSize", "ImageUsage.Items.*.VirtualSize"),
    until_version("1.52", "LayersSize", "Images", "Containers", "Volumes", "BuildCache"),
    since_version("1.52", "ImageUsage", "ContainerUsage", "VolumeUsage", "BuildCacheUsage"),
    since_version("1.52", "LogUsage", "SharedImageUsage", "Largest"),
)

# --- rules for request bodies, by the type of the body

_CONTAINER_SPEC = "TaskTemplate.ContainerSpec."
_BODIES: dict[type, VersionRules] = {
    ContainerCreate: VersionRules(
        # Older clients remove the container themselves.
        since_version("1.25", "HostConfig.AutoRemove"),
        until_version("1.41", "HostConfig.KernelMemory"),
        since_version(
            "1.42", "HostConfig.ConsoleSize", "HostConfig.Mounts.*.BindOptions.CreateMountpoint"
        ),
        since_version("1.43", "HostConfig.Annotations"),
        since_version("1.44", "Healthcheck.StartInterval"),
        since_version(
            "1.48",
            "NetworkingConfig.EndpointsConfig.*.GwPriority",
            "HostConfig.Mounts.*.ImageOptions",
        ),
        until_version("1.51", "HostConfig.KernelMemoryTCP"),
    ),
    ContainerUpdate: VersionRules(
        since_version("1.40", "PidsLimit"),
        until_version("1.41", "KernelMemory"),
        until_version("1.51", "KernelMemoryTCP"),
    ),
    ExecConfig: VersionRules(since_version("1.42", "ConsoleSize")),
    NetworkSpec: VersionRules(since_version("1.48", "EnableIPv4")),
    NetworkConnect: VersionRules(since_version("1.48", "EndpointConfig.GwPriority")),
    ServiceSpec: VersionRules(
        since_version("1.40", f"{_CONTAINER_SPEC}Sysctls", "TaskTemplate.Placement.MaxReplicas"),
        since_version(
            "1.41",
            *(f"{_CONTAINER_SPEC}{name}" for name in ("CapabilityAdd", "CapabilityDrop")),
            f"{_CONTAINER_SPEC}Ulimits",
            "TaskTemplate.Resources.Limits.Pids",
        ),
        since_version(
            "1.44",
            *(f"{_CONTAINER_SPEC}Privileges.{name}" for name in ("Seccomp", "AppArmor")),
            f"{_CONTAINER_SPEC}Privileges.NoNewPrivileges",
            f"{_CONTAINER_SPEC}Healthcheck.StartInterval",
        ),
        since_version("1.46", f"{_CONTAINER_SPEC}OomScoreAdj"),
        since_version("1.46", f"{_CONTAINER_SPEC}Mounts.*.TmpfsOptions.Options"),
        since_version(
            "1.52", *(f"TaskTemplate.Resources.{n}" for n in ("SwapBytes", "MemorySwappiness"))
        ),
    ),
}

# --- rules for query parameters, by the request's path

_PARAMETERS: dict[str, VersionRules] = {
    "/containers/create": VersionRules(since_version("1.41", "platform")),
    "/containers/{id}/stats": VersionRules(since_version("1.41", "one-shot")),
    "/containers/{id}/stop": VersionRules(since_version("1.42", "signal")),
    "/containers/{id}/restart": VersionRules(since_version("1.42", "signal")),
    "/containers/{id}/wait": VersionRules(since_version("1.30", "condition")),
    "/images/json": VersionRules(
        since_version("1.42", "shared-size"),
        since_version("1.47", "manifests"),
        since_version("1.54", "identity"),
    ),
    "/images/create": VersionRules(since_version("1.32", "platform")),
    "/images/load": VersionRules(since_version("1.48", "platform")),
    "/images/get": VersionRules(since_version("1.48", "platform")),
    "/images/{name:.+}": VersionRules(since_version("1.50", "platforms")),
    "/images/{name:.+}/get": VersionRules(since_version("1.48", "platform")),
    "/images/{name:.+}/history": VersionRules(since_version("1.48", "platform")),
    "/images/{name:.+}/json": VersionRules(
        since_version("1.48", "manifests"), since_version("1.49", "platform")
    ),
    "/images/{name:.+}/push": VersionRules(since_version("1.46", "platform")),
    "/services": VersionRules(since_version("1.41", "status")),
    "/system/df": VersionRules(since_version("1.42", "type"), since_version("1.52", "verbose")),
}


# --- functions that apply the rules


def drop_unsupported_fields(version: Version, kind: type, data: object) -> object:
    """Return the request body `data` without the fields that API `version` does not have.

    `kind` is the type of the body. `data` itself is changed.
    """
    if isinstance(data, dict) and kind in _BODIES:
        _BODIES[kind].adapt_to_version(version, data)
    return data


@functools.lru_cache(64)
def parse_path_version(text: str) -> Version:
    """Parse `text`, the API version in a request's path. Without a version, return the newest one.

    Raises Invalid if Shoal does not support this version.
    """
    version = parse_version(text or NEWEST)
    if version > parse_version(NEWEST):
        raise Invalid(
            f"client version {text} is too new. Maximum supported API version is {NEWEST}"
        )
    if version < parse_version(OLDEST):
        raise Invalid(
            f"client version {text} is too old. Minimum supported API version is {OLDEST}, "
            "please upgrade your client to a newer version"
        )
    return version


def ignore_unsupported_params(path: str, handler: Handler) -> Handler:
    """Return a handler that ignores query parameters that the client's version does not have."""
    rules = _PARAMETERS.get(path)
    if rules is None:
        return handler

    async def read(request: web.Request) -> web.StreamResponse:
        names = set(rules.unsupported_fields(client_version(request))) & set(request.query)
        if names:
            request = request.clone(rel_url=request.rel_url.without_query_params(*names))
        return await handler(request)

    return read
