"""Formats the most important fields of an object for `inspect --pretty`, with docker's names."""

import base64
import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from cli.flags.service.mode import mode_name
from cli.output import format as fmt
from cli.output.timestamps import format_timestamp
from common.release_versions import release_in_engine_version

Item = Mapping[str, Any]


def format_fields(fields: Item) -> str:
    """Return `fields` as indented lines, without empty fields."""
    lines = _lines(_held(fields), "")
    return "\n".join("\t".join(map(fmt.replace_control_chars, line.split("\t"))) for line in lines)


def _held(fields: Item) -> dict[str, Any]:
    full = {  # a label needs no value
        name: _held(value) if isinstance(value, Mapping) and "Labels" not in name else value
        for name, value in fields.items()
    }
    return {name: value for name, value in full.items() if value not in (None, "", {}, [])}


def _lines(fields: Item, indent: str) -> Iterator[str]:
    short = [name for name, value in fields.items() if not isinstance(value, Mapping | list)]
    width = max(map(len, short), default=0) + 2
    for name, value in fields.items():
        if name in short:
            shown = str(value).lower() if isinstance(value, bool) else value
            yield f"{indent}{name + ':':{width}}{shown}"
            continue
        yield f"{indent}{name}:"
        if isinstance(value, Mapping):
            yield from _lines(value, indent + "  ")
        else:
            yield from (f"{indent}  {line}" for line in value)


def pretty_service(item: Item, networks: Mapping[str, str]) -> str:
    """Return a service as text.

    `networks` maps the ids of networks to their names.
    """
    spec, template = item["Spec"], item["Spec"]["TaskTemplate"]
    mode, status = spec["Mode"], item.get("UpdateStatus") or {}
    placement, resources = template.get("Placement") or {}, template.get("Resources") or {}
    counts = next(iter(mode.values()), None) or {}
    endpoint = spec.get("EndpointSpec") or {}
    attached = [attachment["Target"] for attachment in template.get("Networks") or ()]
    return format_fields(
        {
            "ID": item["ID"],
            "Name": spec["Name"],
            "Labels": spec.get("Labels"),
            "Service Mode": fmt.capitalize_state(mode_name(mode)),
            "Replicas": counts.get("Replicas"),
            "Total Completions": counts.get("TotalCompletions"),
            "Max Concurrent": counts.get("MaxConcurrent"),
            "UpdateStatus": {
                "State": status.get("State"),
                "Started": _since(status.get("StartedAt")),
                "Completed": _since(status.get("CompletedAt")),
                "Message": status.get("Message"),
            },
            "Placement": {
                "Constraints": placement.get("Constraints"),
                "Preferences": [
                    f"spread={each['Spread']['SpreadDescriptor']}"
                    for each in placement.get("Preferences") or ()
                ],
                "Max Replicas Per Node": placement.get("MaxReplicas") or None,
            },
            "UpdateConfig": _pace(spec.get("UpdateConfig")),
            "RollbackConfig": _pace(spec.get("RollbackConfig")),
            "ContainerSpec": _container(template.get("ContainerSpec") or {}),
            "Log Driver": _driver(template.get("LogDriver") or {}),
            "Resources": {
                "Reservations": _amounts(resources.get("Reservations") or {}),
                "Limits": _amounts(resources.get("Limits") or {}),
            },
            "Networks": [networks.get(id, id) for id in attached],
            "Endpoint Mode": endpoint.get("Mode"),
            "Ports": [_port(port) for port in (item.get("Endpoint") or {}).get("Ports") or ()],
        }
    )


def _container(spec: Item) -> Item:
    health = spec.get("Healthcheck") or {}
    return {
        "Image": spec.get("Image"),
        "Command": shlex.join(spec.get("Command") or ()),
        "Args": shlex.join(spec.get("Args") or ()),
        "Env": spec.get("Env"),
        "Dir": spec.get("Dir"),
        "User": spec.get("User"),
        "Hostname": spec.get("Hostname"),
        "Init": spec.get("Init"),
        "Labels": spec.get("Labels"),
        "Capabilities": {
            "Add": " ".join(spec.get("CapabilityAdd") or ()),
            "Drop": " ".join(spec.get("CapabilityDrop") or ()),
        },
        "SysCtls": spec.get("Sysctls"),
        "Ulimits": {u["Name"]: f"{u['Soft']}:{u['Hard']}" for u in spec.get("Ulimits") or ()},
        "Mounts": {mount["Target"]: _mount(mount) for mount in spec.get("Mounts") or ()},
        "Configs": _files(spec, "Config"),
        "Secrets": _files(spec, "Secret"),
        "Healthcheck": {
            "Test": shlex.join(health.get("Test") or ()),
            "Interval": fmt.go_duration(health.get("Interval")),
            "Timeout": fmt.go_duration(health.get("Timeout")),
            "StartPeriod": fmt.go_duration(health.get("StartPeriod")),
            "Retries": health.get("Retries"),
        },
    }


def _mount(mount: Item) -> str:
    source = f" {mount['Source']}" if mount.get("Source") else ""
    return f"{mount['Type']}{source}{' (read-only)' if mount.get('ReadOnly') else ''}"


def _files(spec: Item, kind: str) -> Item:
    """Return the names of a service's secrets or configs by their paths in the container."""
    return {
        (each.get("File") or {}).get("Name") or each[f"{kind}Name"]: each[f"{kind}Name"]
        for each in spec.get(f"{kind}s") or ()
    }


def _pace(config: Item | None) -> Item:
    if not config:
        return {}
    return {
        "Parallelism": config.get("Parallelism"),
        "Delay": fmt.go_duration(config.get("Delay")),
        "On failure": config.get("FailureAction"),
        "Monitoring Period": fmt.go_duration(config.get("Monitor")),
        "Max failure ratio": f"{config.get('MaxFailureRatio', 0):g}",
        "Order": config.get("Order"),
    }


def _driver(driver: Item) -> Item:
    return {"Name": driver.get("Name"), "LogOpts": driver.get("Options")}


def _amounts(amounts: Item) -> Item:
    cpus, memory = amounts.get("NanoCPUs"), amounts.get("MemoryBytes")
    return {
        "CPU": f"{cpus / 1e9:g}" if cpus else None,
        "Memory": fmt.human_size_binary(memory) if memory else None,
        "PIDs": amounts.get("Pids") or None,
    }


def _port(port: Item) -> str:
    published = port.get("PublishedPort", "any")
    return f"{published}->{port['TargetPort']}/{port['Protocol']} ({port['PublishMode']})"


def _since(moment: str | None) -> str:
    since = fmt.time_since(moment or "")
    return f"{since} ago" if since else ""


def pretty_node(item: Item) -> str:
    """Return a node of the cluster as text."""
    spec, status, about = item["Spec"], item["Status"], item.get("Description") or {}
    manager, engine = item.get("ManagerStatus") or {}, about.get("Engine") or {}
    platform, tls = about.get("Platform") or {}, about.get("TLSInfo") or {}
    plugins: dict[str, list[str]] = {}
    for plugin in engine.get("Plugins") or ():
        plugins.setdefault(plugin["Type"], []).append(plugin["Name"])
    return format_fields(
        {
            "ID": item["ID"],
            "Name": spec.get("Name"),
            "Labels": spec.get("Labels"),
            "Hostname": about.get("Hostname"),
            "Joined at": format_timestamp(item["CreatedAt"]),
            "Status": {
                "State": fmt.capitalize_state(status["State"]),
                "Message": status.get("Message"),
                "Availability": fmt.capitalize_state(spec["Availability"]),
                "Address": status.get("Addr"),
            },
            "Manager Status": {
                "Address": manager.get("Addr"),
                "Raft Status": fmt.capitalize_state(manager.get("Reachability", "")),
                "Leader": ("Yes" if manager.get("Leader") else "No") if manager else None,
            },
            "Platform": {
                "Operating System": platform.get("OS"),
                "Architecture": platform.get("Architecture"),
            },
            "Resources": _amounts(about.get("Resources") or {}),
            "Plugins": {kind: ", ".join(names) for kind, names in plugins.items()},
            "Engine Version": release_in_engine_version(engine.get("EngineVersion", "")),
            "Engine Labels": engine.get("Labels"),
            "TLS Info": {
                "TrustRoot": (tls.get("TrustRoot") or "").split("\n")[:-1],
                "Issuer Subject": tls.get("CertIssuerSubject"),
                "Issuer Public Key": tls.get("CertIssuerPublicKey"),
            },
        }
    )


def pretty_secret_or_config(item: Item) -> str:
    """Return a secret or config as text. The daemon does not send the data of secrets."""
    spec = item["Spec"]
    return format_fields(
        {
            "ID": item["ID"],
            "Name": spec["Name"],
            "Labels": spec.get("Labels"),
            "Driver": (spec.get("Driver") or {}).get("Name"),
            "Created at": format_timestamp(item["CreatedAt"]),
            "Updated at": format_timestamp(item["UpdatedAt"]),
            "Data": base64.b64decode(spec.get("Data") or "").decode(errors="replace").splitlines(),
        }
    )
