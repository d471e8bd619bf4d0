"""Writes the flags of `service create` and `service update` into a service's spec.

Reads no files except those of --env-file.
"""

from collections.abc import Callable, Mapping
from typing import Any

import click

from cli.flags import flag_types
from cli.flags.service import options
from cli.flags.service.flag_builders import Spec, add_and_remove_items, field_setter
from cli.flags.service.mode import mode_name


def spec_from_flags(flags: Mapping[str, Any], present_env: dict[str, str]) -> Spec:
    """Return the spec for the flags of `service create`, without its secrets and configs.

    `flags` contains only the flags that the user gave.
    """
    spec: Spec = {
        "Name": flags.get("name", ""),
        "Labels": flag_types.parse_key_values(flags.get("label", ()), "--label"),
        "TaskTemplate": {"ContainerSpec": {}},
        "Mode": _mode(flags),
    }
    options.apply_flags(spec, flags)
    container = spec["TaskTemplate"]["ContainerSpec"]
    _change_capabilities(container, flags)
    env = flag_types.parse_environment(flags.get("env", ()), flags.get("env_file", ()), present_env)
    if env:
        container["Env"] = _last_of_each(env)
    if labels := flag_types.parse_key_values(flags.get("container_label", ()), "--container-label"):
        container["Labels"] = labels
    if sysctls := flag_types.parse_key_values(flags.get("sysctl", ()), "--sysctl"):
        container["Sysctls"] = sysctls
    if ports := flags.get("publish"):
        field_setter("EndpointSpec", "Ports")(
            spec, [port for text in ports for port in flag_types.parse_publish(text)]
        )
    return spec


def apply_update_flags(spec: Spec, flags: Mapping[str, Any], present_env: dict[str, str]) -> Spec:
    """Apply the flags of `service update` to `spec`, and return it."""
    spec["Labels"] = spec.get("Labels") or {}
    options.apply_flags(spec, flags)
    container = spec["TaskTemplate"].setdefault("ContainerSpec", {})
    _change_capabilities(container, flags)
    if ("replicas" in flags or "max_concurrent" in flags) and not apply_scale_flags(
        spec["Mode"], flags
    ):
        raise click.UsageError(f"{_COUNTED}; the mode of this service is {mode_name(spec['Mode'])}")
    if flags.get("force"):
        spec["TaskTemplate"]["ForceUpdate"] = spec["TaskTemplate"].get("ForceUpdate", 0) + 1
    _relabel(spec, "Labels", flags, "label")
    _relabel(container, "Labels", flags, "container_label")
    _relabel(container, "Sysctls", flags, "sysctl")
    env = _last_of_each(flag_types.parse_environment(flags.get("env_add", ()), (), present_env))
    add_and_remove_items(
        container, "Env", env, flags.get("env_rm", ()), lambda text: (text.partition("=")[0],)
    )
    for kind in ("Secret", "Config"):
        files, gone = flags.get(f"{kind.lower()}_add", ()), flags.get(f"{kind.lower()}_rm", ())
        add_and_remove_items(
            container, f"{kind}s", list(files), gone, _names_of_file(f"{kind}Name")
        )
    _change_ports(spec, flags)
    return spec


_COUNTED = "--replicas is for replicated services and jobs, --max-concurrent only for such jobs"


def apply_scale_flags(mode: Spec, flags: Mapping[str, Any]) -> bool:
    """Write the values of --replicas and --max-concurrent into `mode`.

    Returns False, and changes nothing, if one of the given flags does not fit this mode.
    """
    if "Replicated" in mode and "max_concurrent" not in flags:
        mode["Replicated"] = {"Replicas": flags["replicas"]}
        return True
    if "ReplicatedJob" in mode:
        job = mode["ReplicatedJob"]
        job["TotalCompletions"] = flags.get("replicas", job.get("TotalCompletions", 1))
        # A job that was created without replicas has the limit 0, with which no task would start.
        at_once = job.get("MaxConcurrent", 1) or job["TotalCompletions"]
        job["MaxConcurrent"] = flags.get("max_concurrent", at_once)
        return True
    return False


def _mode(flags: Mapping[str, Any]) -> Spec:
    mode = flags.get("mode", "replicated")
    if mode == "replicated-job":
        total = flags.get("replicas", 1)
        at_once = flags.get("max_concurrent", total)
        return {"ReplicatedJob": {"MaxConcurrent": at_once, "TotalCompletions": total}}
    if "max_concurrent" in flags or (mode != "replicated" and "replicas" in flags):
        raise click.UsageError(f"{_COUNTED}; the mode of this service is {mode}")
    if mode == "replicated":
        return {"Replicated": {"Replicas": flags.get("replicas", 1)}}
    return {"Global": {}} if mode == "global" else {"GlobalJob": {}}


def _change_ports(spec: Spec, flags: Mapping[str, Any]) -> None:
    """Add and remove published ports.

    --publish-rm takes a port of the tasks. All ports at which this port is published are removed.
    """
    added, removed = (
        [port for text in flags.get(flag, ()) for port in flag_types.parse_publish(text)]
        for flag in ("publish_add", "publish_rm")
    )
    if not added and not removed:
        return
    endpoint = spec.setdefault("EndpointSpec", {})
    gone = {_target(port) for port in removed}
    kept = [port for port in endpoint.get("Ports") or [] if _target(port) not in gone]
    present = {_place(port) for port in kept}
    endpoint["Ports"] = kept + [port for port in added if _place(port) not in present]


def _target(port: Spec) -> tuple[int, str]:
    return port.get("TargetPort", 0), port.get("Protocol", "tcp")


def _place(port: Spec) -> tuple[object, ...]:
    fields = (("PublishedPort", 0), ("PublishMode", "ingress"), ("HostIp", ""))
    return *_target(port), *(port.get(name, default) for name, default in fields)


def _change_capabilities(container: Spec, flags: Mapping[str, Any]) -> None:
    """Write --cap-add and --cap-drop into their lists in `container`.

    A capability that is added to one list is removed from the other list.
    """
    added, dropped = (
        [_capability(name) for name in flags.get(flag, ())] for flag in ("cap_add", "cap_drop")
    )
    add_and_remove_items(
        container, "CapabilityAdd", added, dropped, lambda name: (_capability(name),)
    )
    add_and_remove_items(
        container, "CapabilityDrop", dropped, added, lambda name: (_capability(name),)
    )


def _capability(name: str) -> str:
    """Return a capability in docker's form: net_admin becomes CAP_NET_ADMIN."""
    upper = name.upper()
    return upper if upper == "ALL" or upper.startswith("CAP_") else f"CAP_{upper}"


def _last_of_each(env: list[str]) -> list[str]:
    return list({text.partition("=")[0]: text for text in env}.values())


def _names_of_file(field: str) -> Callable[[Spec], tuple[str, ...]]:
    """Name a secret or config first with its target, because a task can have it at several."""

    def names(item: Spec) -> tuple[str, ...]:
        name = str(item.get(field, ""))
        return f"{name}\0{(item.get('File') or {}).get('Name', '')}", name

    return names


def _relabel(holder: Spec, field: str, flags: Mapping[str, Any], flag: str) -> None:
    added = flag_types.parse_key_values(
        flags.get(f"{flag}_add", ()), f"--{flag.replace('_', '-')}-add"
    )
    removed = set(flags.get(f"{flag}_rm", ()))
    if added or removed:
        kept = {name: text for name, text in holder.get(field, {}).items() if name not in removed}
        holder[field] = kept | added
