"""Converts a service of a compose file to the ServiceSpec of Docker's API. Does no I/O.

The settings under `deploy` are for Swarm. The other settings are for the compose command. Shoal
applies them if they make sense in a cluster. It ignores those in `_IGNORED_KEYS` with a note, as
`docker stack deploy` does. It refuses those in `_REFUSED`, and the error says what to use instead.
"""

from collections.abc import Mapping
from typing import Any

from common import generic_resources
from common.compose.container_spec import Spec, convert_container, drop_empty_values
from common.compose.error_collector import Keys
from common.compose.ports import parse_ports
from common.compose.section_reader import Section
from common.compose.stack_labels import RESTART_WITH
from common.compose.start_order import restarting_dependencies
from common.docker import value_syntax
from common.errors import Invalid
from common.model import extension_labels
from common.protocol import route_options

_RESTART = {"no": "none", "always": "any", "unless-stopped": "any", "on-failure": "on-failure"}
_TAKE_OUT = "remove it"
_ON_A_NODE = "remove it, or run the container on one node with `shoal run`"
# Keys that are ignored with a note, as `docker stack deploy` does.
_IGNORED_KEYS = {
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
    "cpu_shares": "all tasks have the same weight",
    "mem_swappiness": "the node decides",
}
_PULL_POLICIES = ("", "always", "never", "missing", "if_not_present", "build")
_REFRESH_INTERVALS = {"daily": "1d", "weekly": "1w"}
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


def refresh_interval_ns(section: Section) -> int | None:
    """Return how old a service's image may get by its `pull_policy`; None if that names no time."""
    policy = section.get_string("pull_policy")
    key = "pull_policy"
    if policy == "refresh":
        key = "pull_refresh_after"
        text = section.get_string(key) or "0"
    elif policy.startswith("every_"):
        text = policy.removeprefix("every_")
    elif policy in _REFRESH_INTERVALS:
        text = _REFRESH_INTERVALS[policy]
    else:
        return None
    try:
        return value_syntax.parse_duration(text)
    except Invalid as error:
        section.add_note(key, f"counts as always: {error}")
        return 0


def _check_pull_policy(section: Section) -> None:
    """Add notes for what has no effect. `cli/deploy/pull_policies.py` applies the policy."""
    policy = section.get_string("pull_policy")
    if policy != "refresh":
        why = "it is for pull_policy: refresh"
        section.note_ignored_keys({"pull_refresh_after": why}, is_harmless=True)
    if refresh_interval_ns(section) is None and policy not in _PULL_POLICIES:
        why = f"is left out: {policy[:80]!r} is not known; write always, missing, never or daily"
        section.add_note("pull_policy", why)


def convert_service(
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
    section.reject_keys(_REFUSED)
    section.note_ignored_keys(_IGNORED_KEYS)
    section.note_ignored_keys(_HARMLESS, is_harmless=True)
    if section.get_string("runtime") != "runc":  # Docker's default
        section.reject_keys({"runtime": "set the node's default runtime"})
    section.get_size("shm_size")  # see swarm_ignored_keys.py
    section.get_strings("profiles")
    for key in ("expose", "attach", "develop"):
        section.get_raw(key)  # mark these keys as known: they need no action here
    _check_pull_policy(section)
    if container_name := section.get_string("container_name"):
        why = "is only a name in DNS; containers are named after their tasks"
        if "." in container_name:
            why = "has a dot, so it resolves on external networks only if it is under aliases:"
        section.add_verbose_note("container_name", why)
    deploy = section.section("deploy")
    mode = _mode(deploy, section)
    published = parse_ports(section)
    if published and {"Target": "host"} in networks:
        section.add_note("ports", "is left out: on network host, the program's own ports are open")
        published = []
    spec = {
        "Name": name,
        "Labels": _labels(deploy, section, depends_on),
        "TaskTemplate": drop_empty_values(
            {
                "ContainerSpec": convert_container(section, env, mounts, files),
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
        "EndpointSpec": drop_empty_values(
            {
                "Mode": deploy.get_lenient_choice("endpoint_mode", ("vip", "dnsrr")),
                "Ports": published,
            }
        ),
    }
    if not section.get_string("image") and "build" not in section:
        why = "is missing; name an image, or the directory of a Dockerfile as build:"
        if section.keys[-1:] and str(section.keys[-1]).startswith("x-"):
            why = "is missing; an extension that is not a service belongs to the top of the file"
        section.add_error("image", why)
    deploy.report_unknown_keys()
    section.report_unknown_keys()
    return drop_empty_values(spec)


def _labels(deploy: Section, section: Section, depends_on: Mapping[str, str]) -> dict[str, str]:
    """Return the service's labels, and extra labels for settings without a field in Docker's API.

    docs/reference/service-labels.md lists the extra labels.
    """
    found = deploy.get_mapping("labels")
    _check_route_options(deploy, found)
    if depends_on:
        dependencies = [f"{service}:{condition}" for service, condition in depends_on.items()]
        own = found.get(extension_labels.DEPENDS_ON)
        found[extension_labels.DEPENDS_ON] = ",".join([own, *dependencies] if own else dependencies)
        if restarting := restarting_dependencies(section, depends_on):
            found[RESTART_WITH] = ",".join(restarting)
    if section.get_bool("privileged"):
        found[extension_labels.PRIVILEGED] = "on"
    if devices := [_device(section, item, keys) for item, keys in section.list_items("devices")]:
        found[extension_labels.DEVICES] = ",".join(devices)
    return found


def _check_route_options(deploy: Section, labels: Mapping[str, str]) -> None:
    """Report bad values here, because the managers, which refuse them too, know no lines."""
    for label in route_options.option_labels(labels):
        try:
            route_options.with_label(route_options.Options(), label)
        except Invalid as error:
            deploy.problems.add((*deploy.keys, "labels", label.key), str(error))


def _device(section: Section, item: Any, keys: Keys) -> str:
    """Return a device as SOURCE[:TARGET[:PERMISSIONS]]."""
    if not isinstance(item, dict):
        return str(item)
    one = Section(item, keys, section.problems)
    source = one.get_string("source")
    parts = [source, one.get_string("target") or source, one.get_string("permissions") or "rwm"]
    one.report_unknown_keys()
    return ":".join(parts)


def _mode(deploy: Section, section: Section) -> Spec:
    kinds = ("replicated", "global", "replicated-job", "global-job")
    kind = deploy.get_choice("mode", kinds) or "replicated"
    replicas, scale = deploy.get_int("replicas"), section.get_int("scale")
    replicas = scale if replicas is None else replicas
    if kind == "replicated":
        return {"Replicated": drop_empty_values({"Replicas": replicas})}
    if kind == "replicated-job":
        return {
            "ReplicatedJob": drop_empty_values(
                {"MaxConcurrent": replicas, "TotalCompletions": replicas}
            )
        }
    if replicas is not None:
        deploy.add_error("replicas", f"a {kind} service has one task on each node; remove it")
    return {"Global": {}} if kind == "global" else {"GlobalJob": {}}


def _resources(deploy: Section, section: Section) -> Spec:
    resources = deploy.section("resources")
    limits, reserved = resources.section("limits"), resources.section("reservations")
    gpus = _gpus(section, "gpus")
    found = {
        "Limits": drop_empty_values(
            {
                "NanoCPUs": _either(limits.get_nano_cpus("cpus"), _cpu_limit(section)),
                "MemoryBytes": _either(limits.get_size("memory"), section.get_size("mem_limit")),
                "Pids": _either(limits.get_int("pids"), section.get_int("pids_limit")),
            }
        ),
        "Reservations": drop_empty_values(
            {
                "NanoCPUs": reserved.get_nano_cpus("cpus"),
                "MemoryBytes": _either(
                    reserved.get_size("memory"), section.get_size("mem_reservation")
                ),
                "GenericResources": _generic(reserved) + _gpus(reserved, "devices") + gpus,
            }
        ),
    }
    for part in (limits, reserved, resources):
        part.report_unknown_keys()
    return drop_empty_values(found)


def _cpu_limit(section: Section) -> int | None:
    """Return the limit of `cpus`, `cpu_quota` or `cpu_count`, in billionths of a CPU."""
    quota, period = section.get_int("cpu_quota") or 0, section.get_int("cpu_period")
    share = quota * 10**9 // (period or _CPU_PERIOD_US) if quota > 0 else None
    return _either(
        section.get_nano_cpus("cpus"), _either(share, section.get_nano_cpus("cpu_count"))
    )


def _generic(reserved: Section) -> list[Spec]:
    """Return the generic resources that a service reserves."""
    found = []
    for item, keys in reserved.list_items("generic_resources"):
        outer = Section(item, keys, reserved.problems)
        one = outer.section("discrete_resource_spec")
        kind, value = one.get_string("kind"), one.get_int("value")
        if kind and value is not None:
            found.append(generic_resources.discrete_resource(kind, value))
        else:
            one.add_error("kind", "write kind: and value:, a number")
        one.report_unknown_keys()
        outer.report_unknown_keys()
    return found


def _gpus(holder: Section, name: str) -> list[Spec]:
    """Return GPUs as a generic resource, with the number that each task reserves."""
    one_of_all = "each task reserves one GPU, not all; for more, write count: NUMBER"
    if holder.get_raw(name) == "all":
        holder.add_note(name, one_of_all)
        return [generic_resources.discrete_resource("gpu", 1)]
    if isinstance(holder.get_raw(name), str):
        holder.add_error(name, "say how many each task should have: [{count: 1}]")
        return []
    wanted = 0
    for item, keys in holder.list_items(name):
        one = Section(item, keys, holder.problems)
        kinds = one.get_strings("capabilities")
        if kinds and "gpu" not in kinds:
            one.add_error("capabilities", f"{', '.join(kinds)} is not known; use gpu")
        one.reject_keys({"device_ids": "say how many: count:", "options": "remove it"})
        one.get_choice("driver", ("nvidia",))
        if one.get_raw("count") in (None, "all", "-1"):
            one.add_note("count", one_of_all)
            wanted += 1
        else:
            wanted += one.get_int("count") or 0
        one.report_unknown_keys()
    return [generic_resources.discrete_resource("gpu", wanted)] if wanted else []


def _either(first: int | None, second: int | None) -> int | None:
    return second if first is None else first


def _restart(deploy: Section, section: Section) -> Spec:
    """Return the restart policy from `deploy`, or else from `restart`."""
    policy = deploy.section("restart_policy")
    plain = None
    if section.get_string("restart"):
        plain = section.get_parsed("restart", value_syntax.parse_restart_policy)
    found = {
        "Condition": policy.get_choice("condition", ("none", "on-failure", "any"), _RESTART),
        "Delay": policy.get_duration("delay"),
        "MaxAttempts": policy.get_int("max_attempts"),
        "Window": policy.get_duration("window"),
    }
    policy.report_unknown_keys()
    if plain is not None and "restart_policy" not in deploy:
        if plain["Name"] == "no":
            why = "is no: tasks that end are not replaced, as with compose"
            section.add_verbose_note("restart", f"{why}; `docker stack deploy` would replace them")
        found["Condition"] = _RESTART[plain["Name"]]
        found["MaxAttempts"] = plain["MaximumRetryCount"] or None
    return drop_empty_values(found)


def _placement(deploy: Section, section: Section) -> Spec:
    placement = deploy.section("placement")
    spreads = []
    for item, keys in placement.list_items("preferences"):
        preference = Section(item, keys, section.problems)
        spreads.append({"Spread": {"SpreadDescriptor": preference.get_string("spread")}})
        preference.report_unknown_keys()
    # The platform can end with a variant of the architecture, as in linux/arm/v7.
    system, machine, *_ = [*section.get_string("platform").split("/"), ""]
    found = {
        "Constraints": placement.get_strings("constraints"),
        "Preferences": spreads,
        "MaxReplicas": placement.get_int("max_replicas_per_node"),
        "Platforms": [drop_empty_values({"OS": system, "Architecture": machine})] if system else [],
    }
    placement.report_unknown_keys()
    return drop_empty_values(found)


def _logging(section: Section) -> Spec:
    found = {"Name": section.get_string("driver"), "Options": section.get_mapping("options")}
    section.report_unknown_keys()
    return drop_empty_values(found)


def _policy(deploy: Section, name: str) -> Spec:
    policy = deploy.section(name)
    if not policy.key_names():
        return {}
    found = {
        "Parallelism": policy.get_int("parallelism"),
        "Delay": policy.get_duration("delay"),
        "FailureAction": policy.get_choice("failure_action", ("continue", "rollback", "pause")),
        "Monitor": policy.get_duration("monitor"),
        "MaxFailureRatio": policy.get_float("max_failure_ratio"),
        "Order": policy.get_choice("order", ("stop-first", "start-first")),
    }
    policy.report_unknown_keys()
    return drop_empty_values(found)


def convert_environment(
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
        section.add_verbose_note(
            "environment", f"{why} here. Write the name without = to have that"
        )
    return [name if value is None else f"{name}={value}" for name, value in sorted(found.items())]
