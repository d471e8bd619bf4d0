"""Shows containers in the form of Docker's API. Does no I/O."""

import datetime as dt
from pathlib import Path
from typing import Any

import msgspec

from common.model.base import to_builtins
from common.model.container import HostConfig
from worker.engine.config import mount_points, oci_spec
from worker.engine.config.container_settings import BRIDGE, network_name
from worker.engine.config.exposed_ports import expand_port_ranges
from worker.engine.config.oci_runtimes import BUILT_IN
from worker.engine.model.container import Container, ContainerRecord, HealthCheckResult, MountPoint
from worker.engine.model.container_store import CONFIG
from worker.network.local.api_json import ID_LENGTH, endpoint_id
from worker.network.local.network_store import dns_names
from worker.network.model import Attachment, HostPort, Interface, Sandbox
from worker.runtime import logfile

_DRIVER = "overlay2"
_OMIT_IF_EMPTY = {"Annotations", "Init", "Mounts", "StorageOpt", "Sysctls", "Tmpfs"}
# These fields are shown even if the user did not set them, because scripts rely on them.
_HOST_DEFAULTS = {
    field.encode_name: field.default
    for field in msgspec.structs.fields(HostConfig)
    if field.default is not msgspec.NODEFAULT and field.encode_name not in _OMIT_IF_EMPTY
}
# Shoal does not have these settings, so their fields are always 0 or empty.
_HOST_DEFAULTS |= dict.fromkeys(
    (
        "CpuCount",
        "CpuPercent",
        "CpuRealtimePeriod",
        "CpuRealtimeRuntime",
        "IOMaximumBandwidth",
        "IOMaximumIOps",
    ),
    0,
) | {"Cgroup": ""}


def inspect_container(
    container: Container, directory: Path, runtime: str = BUILT_IN
) -> dict[str, Any]:
    """Return a container for GET /containers/{id}/json.

    `runtime` is shown as the runtime if the container does not choose one.
    """
    record, at = container.record, str(directory)
    exposed: dict[str, dict[str, str]] = {
        port: {} for port in expand_port_ranges(record.config.exposed_ports)
    }
    config = msgspec.structs.replace(record.config, exposed_ports=exposed or None)
    host = to_builtins(oci_spec.effective_host_config(record.host_config))
    if record.host_config.links:
        # As in Docker, links on other networks are shown at their endpoint only.
        shown = [_format_link(text, record.name) for text in record.host_config.links]
        host["Links"] = shown if network_name(record.host_config.network_mode) == BRIDGE else None
    return {
        "Id": record.id,
        "Created": format_time(record.created_at),
        "Path": record.path,
        "Args": list(record.args),
        "State": state_json(container),
        "Image": record.image_id,
        "ResolvConfPath": f"{at}/resolv.conf",
        "HostnamePath": f"{at}/hostname",
        "HostsPath": f"{at}/hosts",
        "LogPath": f"{at}/{logfile.NAME}",
        "Name": f"/{record.name}",
        "RestartCount": container.current.restart_count,
        "Driver": _DRIVER,
        "Platform": "linux",
        "MountLabel": "",
        "ProcessLabel": "",
        "AppArmorProfile": "",
        "ExecIDs": list(container.exec_ids) or None,
        "HostConfig": _HOST_DEFAULTS | {"Runtime": runtime} | host,
        "GraphDriver": {
            "Name": _DRIVER,
            "Data": {"UpperDir": f"{at}/upper", "WorkDir": f"{at}/work"},
        },
        "Mounts": mounts_json(record),
        "Config": {**to_builtins(config), "Image": config.image},
        "NetworkSettings": network_settings(container),
        "ConfigPath": f"{at}/{CONFIG}",
    }


def state_json(container: Container) -> dict[str, Any]:
    """Return the `State` member of a container in Docker's JSON."""
    current = container.current
    shown: dict[str, Any] = {
        "Status": container.state,
        "Running": current.status in ("running", "paused", "restarting"),
        "Paused": current.status == "paused",
        "Restarting": current.status == "restarting",
        "OOMKilled": current.oom_killed,
        "Dead": container.state == "dead",
        "Pid": current.pid,
        "ExitCode": current.exit_code,
        "Error": container.error,
        "StartedAt": format_time(current.started_at),
        "FinishedAt": format_time(current.finished_at),
    }
    if container.health:
        shown["Health"] = {
            "Status": health_status(container),
            "FailingStreak": container.failing_streak,
            "Log": [health_result_json(entry) for entry in container.probes],
        }
    return shown


def health_status(container: Container) -> str:
    """Return the status of the health check, or "". A container that has ended is unhealthy."""
    return container.health and (container.health if container.has_process else "unhealthy")


def health_result_json(entry: HealthCheckResult) -> dict[str, Any]:
    return {
        "Start": format_time(entry.start),
        "End": format_time(entry.end),
        "ExitCode": entry.exit_code,
        "Output": entry.output,
    }


def mounts_json(record: ContainerRecord) -> list[dict[str, Any]]:
    """Return the `Mounts` member of a container in Docker's JSON, without those of `--tmpfs`."""
    plain = {
        mount_points.normalize_destination(target) for target in record.host_config.tmpfs or ()
    }
    return [mount_json(point) for point in record.mounts if point.destination not in plain]


def mount_json(point: MountPoint) -> dict[str, Any]:
    """Return one entry of `Mounts` of a container in Docker's JSON."""
    shown: dict[str, Any] = {
        "Type": point.type,
        "Source": point.source,
        "Destination": point.destination,
        "Mode": point.mode,
        "RW": not (point.read_only or "ro" in point.options),
        "Propagation": point.propagation or ("rprivate" if point.type == "bind" else ""),
    }
    if point.type == "volume":
        shown |= {"Name": point.name, "Driver": point.driver}
    return shown


def network_settings(container: Container) -> dict[str, Any]:
    """Return the `NetworkSettings` member of a container in Docker's JSON.

    If the container has no network sandbox, as before its start, the addresses are empty.
    """
    sandbox, record = container.sandbox, container.record
    asked = record.attachments if sandbox is None else sandbox.attachments
    items = {item.network_id: item for item in asked}
    networks: dict[str, Any] = {}
    if sandbox is not None:
        for interface in sandbox.interfaces:
            item = items.get(interface.network_id)
            networks[interface.network_name] = endpoint_json(container, interface, item)
    elif record.network_mode == "private":
        for item in record.attachments:
            empty = _unconnected(item.network_name, item.network_id)
            networks[item.network_name] = endpoint_json(container, empty, item)
        if not record.attachments and not record.detached:
            networks["bridge"] = endpoint_json(container, _unconnected("bridge"))
    if record.network_mode in ("host", "none"):
        networks.setdefault(record.network_mode, endpoint_json(container, _unconnected("")))
    return {
        "SandboxID": sandbox.id if sandbox is not None else "",
        "SandboxKey": sandbox.netns if sandbox is not None else "",
        "Ports": ports_json(container),
        "Networks": networks,
    }


def _unconnected(name: str, id: str = "") -> Interface:
    return Interface(name="", network_id=id, network_name=name, address="")


def endpoint_json(
    container: Container, interface: Interface, item: Attachment | None = None
) -> dict[str, Any]:
    """Return one entry of `Networks`, for the network of `interface`.

    `item` has the settings that were requested for this network.
    """
    address, _, prefix = interface.address.partition("/")
    address6, _, prefix6 = interface.address6.partition("/")
    record = container.record
    own = len(interface.network_id) == ID_LENGTH  # a network of this node
    named = item is not None and (own or item.shared) and interface.network_name != "bridge"
    aliases = item.aliases if item is not None else ()
    requested = {"IPv4Address": item.address, "IPv6Address": item.address6} if item else {}
    fixed: dict[str, Any] = {name: text for name, text in requested.items() if text and named}
    if item is not None and item.link_local:
        fixed["LinkLocalIPs"] = list(item.link_local)
    connected = bool(address or address6)
    return {
        "IPAMConfig": fixed or None,
        "Links": list(item.links) if named and item and item.links else None,
        "Aliases": list(aliases) or None,
        "MacAddress": interface.mac or (item.mac if item is not None else ""),
        "DriverOpts": (item.options or None) if item is not None else None,
        "GwPriority": item.priority if item is not None else 0,
        "NetworkID": interface.network_id,
        "EndpointID": endpoint_id(record.id, interface.network_id) if connected else "",
        "Gateway": interface.gateway,
        "IPAddress": address,
        "IPPrefixLen": int(prefix or 0),
        "IPv6Gateway": interface.gateway6,
        "GlobalIPv6Address": address6,
        "GlobalIPv6PrefixLen": int(prefix6 or 0),
        "DNSNames": list(dns_names(record.name, aliases, record.id, record.config.hostname))
        if named
        else None,
    }


def _format_link(text: str, name: str) -> str:
    """Return the link CONTAINER[:ALIAS] of container `name` as Docker shows it.

    Tools parse the result, which has the form /CONTAINER:/NAME/ALIAS.
    """
    target, _, alias = text.strip("/").partition(":")
    return f"/{target}:/{name}/{(alias or target).rpartition('/')[2]}"


def ports_json(container: Container) -> dict[str, list[dict[str, str]] | None]:
    """Return the container's ports, each with the addresses and ports of the node that lead to it.

    A port that is exposed, but not published, has None instead. A stopped container has no ports.
    """
    if not container.has_process and container.sandbox is None:
        return {}
    shown: dict[str, list[dict[str, str]] | None] = dict.fromkeys(
        expand_port_ranges(container.config.exposed_ports)
    )
    for port in _published(container.sandbox):
        key = f"{port.target}/{port.protocol}"
        binding = {"HostIp": port.host_ip or "0.0.0.0", "HostPort": str(port.published)}
        shown[key] = [*(shown.get(key) or []), binding]
    return shown


def _published(sandbox: Sandbox | None) -> tuple[HostPort, ...]:
    """Return the ports that lead to a sandbox. None do after its last open network has gone."""
    if sandbox is None:
        return ()
    is_open = sandbox.node_address or any(one.gateway or one.gateway6 for one in sandbox.interfaces)
    return sandbox.host_ports if is_open else ()


def container_summary(container: Container, now: dt.datetime) -> dict[str, Any]:
    """Return the container's entry in the answer to GET /containers/json."""
    record, settings = container.record, network_settings(container)
    return {
        "Id": record.id,
        "Names": [f"/{record.name}"],
        "Image": record.config.image,
        "ImageID": record.image_id,
        "Command": " ".join((record.path, *map(_quoted, record.args))),
        "Created": int(record.created_at.timestamp()),
        "Ports": _port_rows(container),
        "Labels": dict(record.config.labels or {}),
        "State": container.state,
        "Status": status_text(container, now),
        "HostConfig": {
            "NetworkMode": record.host_config.network_mode,
            "Annotations": record.host_config.annotations,
        },
        "NetworkSettings": {"Networks": settings["Networks"]},
        "Mounts": mounts_json(record),
        "Health": {
            "Status": health_status(container) or "none",
            "FailingStreak": container.failing_streak,
        },
    }


def _quoted(argument: str) -> str:
    return f"'{argument}'" if " " in argument else argument


def _port_rows(container: Container) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    for key, bindings in ports_json(container).items():
        private, _, kind = key.partition("/")
        base = {"PrivatePort": int(private), "Type": kind}
        if not bindings:
            rows.append(base)
        rows += [
            {"IP": binding["HostIp"], **base, "PublicPort": int(binding["HostPort"])}
            for binding in bindings or ()
        ]
    return rows


def status_text(container: Container, now: dt.datetime) -> str:
    """Return a text such as `Up 3 minutes (healthy)` or `Exited (0) 2 hours ago`."""
    current = container.current
    if current.status in ("running", "paused"):
        text = f"Up {format_duration(now - current.started_at)}"
        if current.status == "paused":
            return f"{text} (Paused)"
        if container.health == "starting":
            return f"{text} (health: starting)"
        return f"{text} ({container.health})" if container.health else text
    if current.status == "restarting":
        ago = format_duration(now - current.finished_at)
        return f"Restarting ({current.exit_code}) {ago} ago"
    if container.state == "exited":
        return f"Exited ({current.exit_code}) {format_duration(now - current.finished_at)} ago"
    return {"removing": "Removal In Progress"}.get(container.state, container.state.capitalize())


def format_duration(span: dt.timedelta) -> str:
    """Return a duration in Docker's words, such as "About an hour"."""
    seconds = int(span.total_seconds())
    if seconds < 1:
        return "Less than a second"
    if seconds < 60:
        return "1 second" if seconds == 1 else f"{seconds} seconds"
    minutes = seconds // 60
    if minutes < 60:
        return "About a minute" if minutes == 1 else f"{minutes} minutes"
    hours = (seconds + 1800) // 3600
    if hours < 48:
        return "About an hour" if hours == 1 else f"{hours} hours"
    days = hours // 24
    if days < 14:
        return f"{days} days"
    if days < 60:
        return f"{days // 7} weeks"
    return f"{days // 30} months" if days < 730 else f"{days // 365} years"


def format_time(moment: dt.datetime) -> str:
    """Return a time as RFC 3339 text in UTC. A time that is not set is in the year 1, as in Go."""
    if moment.year == 1:
        return "0001-01-01T00:00:00Z"
    return moment.astimezone(dt.UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
