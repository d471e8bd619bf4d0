"""Converts a service of a compose file to the ServiceSpec of Docker's API. Does no I/O.

The settings under `deploy` are for Swarm. The other settings are for the compose command. Shoal
applies them if they make sense in a cluster. It ignores those in `_LEFT_OUT` with a note, as
`docker stack deploy` does. It refuses those in `_REFUSED`, and the error says what to use instead.
"""

from collections.abc import Mapping
from typing import Any

from common import generic_resources
from common.compose.containers import Spec, compact, container
from common.compose.ports import ports
from common.compose.problems import Keys
from common.compose.section import Section
from common.docker import docker_values
from common.model import extension_labels

_RESTART = {"no": "none", "always": "any", "unless-stopped": "any", "on-failure": "on-failure"}
_TAKE_OUT = "remove it"
_ON_A_NODE = "remove it, or run the container on one node with `shoal run`"
_PULLED = "a deployment takes the image that the tag names then"
# Keys that are ignored with a note, as `docker stack deploy` does.
_LEFT_OUT = {
    "external_links": "put both services on one external network",
    "mac_address": "the cluster gives addresses",
    "domainname": "write the whole name as hostname:",
    "cgroup_parent": "nodes put tasks into their own",
    "cgroupns_mode": "each task has its own",
    "cgroup": "each task has its own",
    "userns_mode": "the node decides",
    "ipc": "each task has its own",
    "pid": "each task has its own",
    "cpuset": "to limit the service, write cpus:",
    "memswap_limit": "to limit the service, write mem_limit:",
    "oom_kill_disable": "to protect the service, write oom_score_adj:",
}
_HARMLESS = {
    "credential_spec": "it is for Windows",
    "pull_refresh_after": _PULLED,
    "cpu_shares": "all tasks have the same weight",
    "mem_swappiness": "the node decides",
}
_CPU_PERIOD_US = 100_000  # the kernel's default
_REFUSED = {
    "volumes_from": "name the volume in both services",
    "volume_driver": "write driver: under the volume, in volumes: of the file",
    "label_file": "write the labels as labels:",
    "cpu_rt_period": _TAKE_OUT,
    "cpu_rt_runtime": _TAKE_OUT,
    "cpu_percent": "use cpus",
    "pre_start": "do it in the image's entrypoint",
    "post_start": "do it in the image's entrypoint",
    "pre_stop": "do it when the process gets its stop signal",
    "provider": _TAKE_OUT,
    "models": _TAKE_OUT,
    "use_api_socket": "give the service the label shoal.api under deploy:, such as shoal.api: view",
    "annotations": _TAKE_OUT,
} | dict.fromkeys(("device_cgroup_rules", "uts", "blkio_config", "storage_opt"), _ON_A_NODE)


def service(
    section: Section,
    name: str,
    networks: list[Spec],
    depends_on: Mapping[str, str],
    *,
    env: list[str],
    mounts: list[Spec],
    files: Mapping[str, list[Spec]],
) -> Spec:
    """Return the ServiceSpec of the service `name`, and add its problems to `section`.

    The caller calculates the other arguments, because they depend on the rest of the project.
    """
    section.refuse(_REFUSED)
    section.leave_out(_LEFT_OUT)
    section.leave_out(_HARMLESS, is_harmless=True)
    if section.text("runtime") != "runc":  # Docker's default
        section.refuse({"runtime": "set the node's default runtime"})
    section.size("shm_size")  # see translations.py
    section.texts("profiles")
    for key in ("expose", "attach", "develop"):
        section.raw(key)  # mark these keys as known: they need no action here
    # Nodes always pull missing images, so these values need no action.
    if section.text("pull_policy") not in ("", "missing", "if_not_present"):
        section.detail("pull_policy", f"is left out: {_PULLED}")
    if section.text("container_name"):
        why = "is only an alias on the stack's own networks; for external ones, add it to aliases:"
        section.detail("container_name", why)
    deploy = section.section("deploy")
    mode = _mode(deploy, section)
    published = ports(section)
    if published and {"Target": "host"} in networks:
        section.note("ports", "is left out: on network host, the program's own ports are open")
        published = []
    spec = {
        "Name": name,
        "Labels": _labels(deploy, section, depends_on),
        "TaskTemplate": compact(
            {
                "ContainerSpec": container(section, env, mounts, files),
                "Resources": _resources(deploy, section),
                "RestartPolicy": _restart(deploy, section),
                "Placement": _placement(deploy, section),
                "LogDriver": _logging(section.section("logging")),
                "Networks": networks,
            }
        ),
        "Mode": mode,
        "UpdateConfig": _policy(deploy, "update_config"),
        "RollbackConfig": _policy(deploy, "rollback_config"),
        "EndpointSpec": compact(
            {
                "Mode": deploy.choice_as_docker("endpoint_mode", ("vip", "dnsrr")),
                "Ports": published,
            }
        ),
    }
    if not section.text("image") and "build" not in section:
        why = "is missing; name an image, or the directory of a Dockerfile as build:"
        if section.keys[-1:] and str(section.keys[-1]).startswith("x-"):
            why = "is missing; an extension that is not a service belongs to the top of the file"
        section.bad("image", why)
    deploy.report_unknown_keys()
    section.report_unknown_keys()
    return compact(spec)


def _labels(deploy: Section, section: Section, depends_on: Mapping[str, str]) -> dict[str, str]:
    """Return the service's labels, and extra labels for settings without a field in Docker's API.

    docs/reference/service-labels.md lists the extra labels.
    """
    found = deploy.table("labels")
    if depends_on:
        wishes = [f"{service}:{condition}" for service, condition in depends_on.items()]
        own = found.get(extension_labels.DEPENDS_ON)
        found[extension_labels.DEPENDS_ON] = ",".join([own, *wishes] if own else wishes)
    if section.flag("privileged"):
        found[extension_labels.PRIVILEGED] = "on"
    if devices := [_device(section, item, keys) for item, keys in section.items("devices")]:
        found[extension_labels.DEVICES] = ",".join(devices)
    return found


def _device(section: Section, item: Any, keys: Keys) -> str:
    """Return a device as SOURCE[:TARGET[:PERMISSIONS]]."""
    if not isinstance(item, dict):
        return str(item)
    one = Section(item, keys, section.problems)
    source = one.text("source")
    parts = [source, one.text("target") or source, one.text("permissions") or "rwm"]
    one.report_unknown_keys()
    return ":".join(parts)


def _mode(deploy: Section, section: Section) -> Spec:
    kinds = ("replicated", "global", "replicated-job", "global-job")
    kind = deploy.choice("mode", kinds) or "replicated"
    replicas, scale = deploy.number("replicas"), section.number("scale")
    replicas = scale if replicas is None else replicas
    if kind == "replicated":
        return {"Replicated": compact({"Replicas": replicas})}
    if kind == "replicated-job":
        return {"ReplicatedJob": compact({"MaxConcurrent": replicas, "TotalCompletions": replicas})}
    if replicas is not None:
        deploy.bad("replicas", f"a {kind} service has one task on each node; remove it")
    return {"Global": {}} if kind == "global" else {"GlobalJob": {}}


def _resources(deploy: Section, section: Section) -> Spec:
    resources = deploy.section("resources")
    limits, reserved = resources.section("limits"), resources.section("reservations")
    gpus = _gpus(section, "gpus")
    found = {
        "Limits": compact(
            {
                "NanoCPUs": _either(limits.cpus("cpus"), _cpu_limit(section)),
                "MemoryBytes": _either(limits.size("memory"), section.size("mem_limit")),
                "Pids": _either(limits.number("pids"), section.number("pids_limit")),
            }
        ),
        "Reservations": compact(
            {
                "NanoCPUs": reserved.cpus("cpus"),
                "MemoryBytes": _either(reserved.size("memory"), section.size("mem_reservation")),
                "GenericResources": _generic(reserved) + _gpus(reserved, "devices") + gpus,
            }
        ),
    }
    for part in (limits, reserved, resources):
        part.report_unknown_keys()
    return compact(found)


def _cpu_limit(section: Section) -> int | None:
    """Return the limit of `cpus`, `cpu_quota` or `cpu_count`, in billionths of a CPU."""
    quota, period = section.number("cpu_quota") or 0, section.number("cpu_period")
    share = quota * 10**9 // (period or _CPU_PERIOD_US) if quota > 0 else None
    return _either(section.cpus("cpus"), _either(share, section.cpus("cpu_count")))


def _generic(reserved: Section) -> list[Spec]:
    """Return the generic resources that a service reserves."""
    found = []
    for item, keys in reserved.items("generic_resources"):
        outer = Section(item, keys, reserved.problems)
        one = outer.section("discrete_resource_spec")
        kind, value = one.text("kind"), one.number("value")
        if kind and value is not None:
            found.append(generic_resources.counted(kind, value))
        else:
            one.bad("kind", "write kind: and value:, a number")
        one.report_unknown_keys()
        outer.report_unknown_keys()
    return found


def _gpus(holder: Section, name: str) -> list[Spec]:
    """Return GPUs as a generic resource, with the number that each task reserves."""
    one_of_all = "each task reserves one GPU, not all; for more, write count: NUMBER"
    if holder.raw(name) == "all":
        holder.note(name, one_of_all)
        return [generic_resources.counted("gpu", 1)]
    if isinstance(holder.raw(name), str):
        holder.bad(name, "say how many each task should have: [{count: 1}]")
        return []
    wanted = 0
    for item, keys in holder.items(name):
        one = Section(item, keys, holder.problems)
        kinds = one.texts("capabilities")
        if kinds and "gpu" not in kinds:
            one.bad("capabilities", f"{', '.join(kinds)} is not known; use gpu")
        one.refuse({"device_ids": "say how many: count:", "options": "remove it"})
        one.choice("driver", ("nvidia",))
        if one.raw("count") in (None, "all", "-1"):
            one.note("count", one_of_all)
            wanted += 1
        else:
            wanted += one.number("count") or 0
        one.report_unknown_keys()
    return [generic_resources.counted("gpu", wanted)] if wanted else []


def _either(first: int | None, second: int | None) -> int | None:
    return second if first is None else first


def _restart(deploy: Section, section: Section) -> Spec:
    """Return the restart policy from `deploy`, or else from `restart`."""
    policy = deploy.section("restart_policy")
    plain = None
    if section.text("restart"):
        plain = section.read("restart", docker_values.restart_policy)
    found = {
        "Condition": policy.choice("condition", ("none", "on-failure", "any"), _RESTART),
        "Delay": policy.duration("delay"),
        "MaxAttempts": policy.number("max_attempts"),
        "Window": policy.duration("window"),
    }
    policy.report_unknown_keys()
    if plain is not None and "restart_policy" not in deploy:
        if plain["Name"] == "no":
            why = "is no: tasks that end are not replaced, as with compose"
            section.detail("restart", f"{why}; `docker stack deploy` would replace them")
        found["Condition"] = _RESTART[plain["Name"]]
        found["MaxAttempts"] = plain["MaximumRetryCount"] or None
    return compact(found)


def _placement(deploy: Section, section: Section) -> Spec:
    placement = deploy.section("placement")
    spreads = []
    for item, keys in placement.items("preferences"):
        preference = Section(item, keys, section.problems)
        spreads.append({"Spread": {"SpreadDescriptor": preference.text("spread")}})
        preference.report_unknown_keys()
    # The platform can end with a variant of the architecture, as in linux/arm/v7.
    system, machine, *_ = [*section.text("platform").split("/"), ""]
    found = {
        "Constraints": placement.texts("constraints"),
        "Preferences": spreads,
        "MaxReplicas": placement.number("max_replicas_per_node"),
        "Platforms": [compact({"OS": system, "Architecture": machine})] if system else [],
    }
    placement.report_unknown_keys()
    return compact(found)


def _logging(section: Section) -> Spec:
    found = {"Name": section.text("driver"), "Options": section.table("options")}
    section.report_unknown_keys()
    return compact(found)


def _policy(deploy: Section, name: str) -> Spec:
    policy = deploy.section(name)
    found = {
        "Parallelism": policy.number("parallelism"),
        "Delay": policy.duration("delay"),
        "FailureAction": policy.choice("failure_action", ("continue", "rollback", "pause")),
        "Monitor": policy.duration("monitor"),
        "MaxFailureRatio": policy.decimal("max_failure_ratio"),
        "Order": policy.choice("order", ("stop-first", "start-first")),
    }
    policy.report_unknown_keys()
    return compact(found)


def environment(
    section: Section, values: Mapping[str, str | None], present: Mapping[str, str]
) -> list[str]:
    """Return the variables in `values` as lines of NAME=VALUE.

    A name without a value gets the value from `present`. If `present` does not have the name, the
    line is NAME alone, which removes this variable of the image.
    """
    found = {name: present.get(name) if value is None else value for name, value in values.items()}
    if given := [name for name, value in values.items() if value == "" and present.get(name)]:
        names = ", ".join(sorted(given))
        why = f"{names}: is empty, as written; `docker stack deploy` passes the value that is set"
        section.detail("environment", f"{why} here. Write the name without = to have that")
    return [name if value is None else f"{name}={value}" for name, value in sorted(found.items())]
