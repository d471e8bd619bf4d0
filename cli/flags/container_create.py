"""Turns the options of `run` and `create` into the request that creates a container."""

import re
from collections.abc import Collection
from typing import Any

import click

from cli.flags import flag_types
from cli.flags.flag_types import SIZE
from cli.flags.network import build_endpoint_configs, parse_network, parse_port_bindings
from cli.flags.resource_limits import parse_limits


def build_create_request(
    flags: dict[str, Any], present: dict[str, str], streams: Collection[str]
) -> dict[str, Any]:
    """Return the body of the API's request that creates a container. Raises click.UsageError.

    `present` is the environment of this command. `streams` are the standard streams to attach to.
    """
    stdin = bool(flags.get("interactive"))
    asked: dict[str, Any] = {
        "Image": flags["image"],
        "Tty": bool(flags.get("tty")),
        "OpenStdin": stdin,
        "StdinOnce": stdin and "stdin" in streams,
        "AttachStdin": "stdin" in streams,
        "AttachStdout": "stdout" in streams,
        "AttachStderr": "stderr" in streams,
        "Env": flag_types.parse_environment(
            flags.get("env", ()), flags.get("env_file", ()), present
        ),
        "Labels": flag_types.parse_key_values(
            (
                *flag_types.read_key_value_files(flags.get("label_file", ()), "--label-file"),
                *flags.get("label", ()),
            ),
            "--label",
        ),
        "HostConfig": _host(flags),
    }
    if command := flags.get("command"):
        asked["Cmd"] = list(command)
    if "entrypoint" in flags:
        asked["Entrypoint"] = [flags["entrypoint"]] if flags["entrypoint"] else [""]
    for flag, field in (("hostname", "Hostname"), ("user", "User"), ("workdir", "WorkingDir"),
                        ("stop_signal", "StopSignal"), ("stop_timeout", "StopTimeout"),
                        ("domainname", "Domainname")):  # fmt: skip
        if flag in flags:
            asked[field] = flags[flag]
    if check := _health(flags):
        asked["Healthcheck"] = check
    networks = dict(parse_network(text) for text in flags.get("network", ()))
    if networks:
        asked["HostConfig"]["NetworkMode"] = next(iter(networks))
    if points := build_endpoint_configs(flags, networks or {"bridge": {}}):
        asked["NetworkingConfig"] = {"EndpointsConfig": points}
    exposed = [text if "/" in text else f"{text}/tcp" for text in flags.get("expose", ())]
    if ports := flags.get("publish"):
        bindings = parse_port_bindings(ports)
        exposed += bindings
        asked["HostConfig"]["PortBindings"] = bindings
    if unnamed := [text for text in flags.get("volume", ()) if ":" not in text]:
        asked["Volumes"] = {target: {} for target in unnamed}
    if exposed:
        asked["ExposedPorts"] = {key: {} for key in exposed}
    return asked


def _health(flags: dict[str, Any]) -> dict[str, Any]:
    if flag_types.is_healthcheck_disabled(flags):
        return {"Test": ["NONE"]}
    check = {field: flags[flag] for flag, field in _HEALTH.items() if flag in flags}
    return check | ({"Test": ["CMD-SHELL", flags["health_cmd"]]} if flags.get("health_cmd") else {})


_HEALTH = {
    "health_interval": "Interval",
    "health_timeout": "Timeout",
    "health_retries": "Retries",
    "health_start_period": "StartPeriod",
    "health_start_interval": "StartInterval",
}
_HOST = {
    "remove": "AutoRemove",
    "pid": "PidMode",
    "ipc": "IpcMode",
    "uts": "UTSMode",
    "userns": "UsernsMode",
    "cgroupns": "CgroupnsMode",
    "cgroup_parent": "CgroupParent",
    "init": "Init",
    "read_only": "ReadonlyRootfs",
    "privileged": "Privileged",
    "runtime": "Runtime",
    "volume_driver": "VolumeDriver",
    "publish_all": "PublishAllPorts",
    "shm_size": "ShmSize",
    "memory_swappiness": "MemorySwappiness",
    "oom_score_adj": "OomScoreAdj",
    "oom_kill_disable": "OomKillDisable",
    "cidfile": "ContainerIDFile",
}
_LISTS = {
    "volumes_from": "VolumesFrom",
    "link": "Links",
    "cap_add": "CapAdd",
    "cap_drop": "CapDrop",
    "group_add": "GroupAdd",
    "dns": "Dns",
    "dns_search": "DnsSearch",
    "dns_option": "DnsOptions",
    "device_cgroup_rule": "DeviceCgroupRules",
}
_PAIRS = {
    "sysctl": "Sysctls",
    "annotation": "Annotations",
    "storage_opt": "StorageOpt",
}
_DISKS: dict[str, tuple[str, str, click.ParamType[int]]] = {
    "blkio_weight_device": ("BlkioWeightDevice", "Weight", click.INT),
    "device_read_bps": ("BlkioDeviceReadBps", "Rate", SIZE),
    "device_write_bps": ("BlkioDeviceWriteBps", "Rate", SIZE),
    "device_read_iops": ("BlkioDeviceReadIOps", "Rate", click.INT),
    "device_write_iops": ("BlkioDeviceWriteIOps", "Rate", click.INT),
}


def _option(flag: str) -> str:
    """Return the option for the name of a parameter: --read-only for read_only."""
    return f"--{flag.replace('_', '-')}"


def _host(flags: dict[str, Any]) -> dict[str, Any]:
    host = {field: flags[flag] for flag, field in _HOST.items() if flag in flags} | parse_limits(
        flags
    )
    host |= {field: list(flags[flag]) for flag, field in _LISTS.items() if flag in flags}
    for flag, field in _PAIRS.items():
        if flag in flags:
            host[field] = flag_types.parse_key_values(flags[flag], _option(flag))
    for flag, (field, value, kind) in _DISKS.items():
        if flag in flags:
            host[field] = [
                flag_types.parse_device_limit(t, _option(flag), value, kind) for t in flags[flag]
            ]
    if "ulimit" in flags:
        host["Ulimits"] = [flag_types.parse_ulimit(text) for text in flags["ulimit"]]
    if "volume" in flags:
        host["Binds"] = [
            flag_types.make_source_absolute(text) for text in flags["volume"] if ":" in text
        ]
    if "add_host" in flags:
        host["ExtraHosts"] = [re.sub("^([^:=]*)=", r"\1:", text) for text in flags["add_host"]]
    if "mount" in flags:
        host["Mounts"] = [flag_types.parse_mount(text) for text in flags["mount"]]
    if "tmpfs" in flags:
        host["Tmpfs"] = dict(text.partition(":")[::2] for text in flags["tmpfs"])
    if "log_driver" in flags or "log_opt" in flags:
        host["LogConfig"] = {
            "Type": flags.get("log_driver", ""),
            "Config": flag_types.parse_key_values(flags.get("log_opt", ()), "--log-opt"),
        }
    if "device" in flags:
        host["Devices"] = [parse_device(text) for text in flags["device"]]
    if "gpus" in flags:
        host["DeviceRequests"] = [flag_types.parse_gpus(flags["gpus"])]
    if "security_opt" in flags:
        given, open_paths = flags["security_opt"], "systempaths=unconfined"
        host["SecurityOpt"] = [
            flag_types.parse_security_opt(text) for text in given if text != open_paths
        ]
        if open_paths in given:  # the API has two lists for this
            host |= {"MaskedPaths": [], "ReadonlyPaths": []}
    return host


def parse_device(text: str) -> dict[str, str]:
    """Return PATH, PATH:INSIDE, PATH:INSIDE:rwm or PATH:rwm as a device in the API's form."""
    outside, *rest = text.split(":")
    rights = rest.pop() if rest and set(rest[-1]) <= set("rwm") else "rwm"
    inside = rest[0] if rest else outside
    return {"PathOnHost": outside, "PathInContainer": inside, "CgroupPermissions": rights}
