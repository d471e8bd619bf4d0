"""Decides which namespaces are created for a container, and which it shares. Does no I/O."""

from common.errors import Invalid, NotSupported
from common.model.container import ContainerCreate, HostConfig

CONTAINER = "container:"
_PLAIN = {
    "PidMode": ("", "private", "host"),
    "IpcMode": ("", "private", "shareable", "none", "host"),
    "UTSMode": ("", "host"),
    "UsernsMode": ("", "host"),
    "CgroupnsMode": ("", "private", "host"),
}
# These modes can be `container:REF`, to share the namespace of another container. Docker does not
# allow this for the UTS namespace.
_SHARED = ("PidMode", "IpcMode", "NetworkMode", "UTSMode")


def check_modes(body: ContainerCreate) -> None:
    """Check the namespace modes and the parent cgroup.

    Raises NotSupported for unknown modes, and Invalid for contradictions or a wrong parent cgroup.
    """
    host = body.host_config
    for name, value in _modes(host).items():
        shared = name in _SHARED and parse_container_mode(value)
        if name in _PLAIN and not shared and value not in _PLAIN[name]:
            raise NotSupported(f"HostConfig.{name} = {value!r} is not supported")
    if host.uts_mode and (body.hostname or body.domainname):
        raise Invalid("conflicting options: hostname and the UTS mode")
    if parse_container_mode(host.network_mode):
        _check_shared_network(body, host)
    elif host.network_mode == "host" and host.links:
        raise Invalid("conflicting options: links and the machine's own network")
    parts = host.cgroup_parent.split("/")
    if ".." in parts or host.cgroup_parent.endswith(".slice"):
        raise Invalid(
            f"HostConfig.CgroupParent = {host.cgroup_parent!r} must be a path of plain names: "
            "systemd slices are not supported"
        )


def _modes(host: HostConfig) -> dict[str, str]:
    return {
        "PidMode": host.pid_mode,
        "IpcMode": host.ipc_mode,
        "UTSMode": host.uts_mode,
        "UsernsMode": host.userns_mode,
        "CgroupnsMode": host.cgroupns_mode,
        "NetworkMode": host.network_mode,
    }


def _check_shared_network(body: ContainerCreate, host: HostConfig) -> None:
    others = {
        "hostname": body.hostname,
        "dns": host.dns or host.dns_search or host.dns_options,
        "custom host-to-IP mapping": host.extra_hosts,
        "port publishing": host.port_bindings or host.publish_all_ports,
        "port exposing": body.exposed_ports,
        "links": host.links,
        "net.* sysctls": any(name.startswith("net.") for name in host.sysctls or {}),
    }
    for what, given in others.items():
        if given:
            raise Invalid(f"conflicting options: {what} and the container type network mode")


def parse_container_mode(mode: str) -> str:
    """Return REF from the mode `container:REF`; "" for other modes. Raises Invalid without REF."""
    if not mode.startswith(CONTAINER):
        return ""
    if mode == CONTAINER:
        raise Invalid(f"mode {mode!r} names no container")
    return mode.removeprefix(CONTAINER)


def namespace_owner_ids(host: HostConfig) -> dict[str, str]:
    """Return the ids of the other containers whose namespaces a container uses, by kind.

    `host`: the settings of the container.
    """
    wanted = {"pid": host.pid_mode, "ipc": host.ipc_mode, "network": host.network_mode}
    wanted["uts"] = host.uts_mode
    return {
        kind: parse_container_mode(mode)
        for kind, mode in wanted.items()
        if parse_container_mode(mode)
    }


def is_ipc_shareable(host: HostConfig) -> bool:
    """Whether other containers are allowed to share this container's IPC namespace and /dev/shm."""
    return host.ipc_mode in ("shareable", "host") or bool(parse_container_mode(host.ipc_mode))


def oci_namespaces(host: HostConfig, netns: str, joins: dict[str, str]) -> list[dict[str, str]]:
    """Return the list `linux.namespaces` of the OCI configuration.

    If the list lacks a kind of namespace, the container uses that of the machine. Only the user
    namespace is described elsewhere (`security_annotations` in `oci_spec.py`).

    `netns`: the path of the container's network namespace, or "" for the machine's own network.
    `joins`: the paths of namespaces that the container shares with other containers, by kind.
    """
    own = {
        "pid": host.pid_mode != "host",
        "mount": True,
        "ipc": host.ipc_mode != "host",
        "uts": host.uts_mode != "host",
        "cgroup": host.cgroupns_mode != "host",
    }
    found: list[dict[str, str]] = []
    for kind, wanted in own.items():
        if kind in joins:
            found.append({"type": kind, "path": joins[kind]})
        elif wanted:
            found.append({"type": kind})
    network = joins.get("network", netns)
    return [*found, {"type": "network", "path": network}] if network else found
