"""Tests how flags become the spec of a service."""

import copy
from typing import Any

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.client.client import Client
from cli.commands.services.service_create_update import create, update
from cli.flags.flag_types import parse_gpus
from cli.flags.service.options import GROUPS
from cli.flags.service.spec import apply_update_flags, spec_from_flags
from cli.output import command_helpers


def test_default_spec_of_a_service() -> None:
    assert spec_from_flags({"name": "web", "image": "web:1"}, {}) == {
        "Name": "web",
        "Labels": {},
        "TaskTemplate": {"ContainerSpec": {"Image": "web:1"}},
        "Mode": {"Replicated": {"Replicas": 1}},
    }


def test_service_options_set_the_same_fields_as_in_docker() -> None:
    spec = spec_from_flags(
        {
            "image": "web:1",
            "replicas": 6,
            "network": ("net",),
            "publish": ("8080:80",),
            "constraint": ("node.role==worker",),
            "placement_pref": ("spread=node.labels.zone",),
            "health_cmd": "true",
            "limit_memory": 64 << 20,
            "reserve_cpu": 500_000_000,
            "update_parallelism": 0,
            "update_order": "start-first",
            "rollback_monitor": 5,
            "restart_delay": 0,
            "entrypoint": "sh -c 'a b'",
        },
        {},
    )
    template = spec["TaskTemplate"]
    assert spec["Mode"] == {"Replicated": {"Replicas": 6}}
    assert template["Networks"] == [{"Target": "net"}]
    assert template["Placement"] == {
        "Constraints": ["node.role==worker"],
        "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}],
    }
    assert template["Resources"] == {
        "Limits": {"MemoryBytes": 64 << 20},
        "Reservations": {"NanoCPUs": 500_000_000},
    }
    assert template["ContainerSpec"]["Healthcheck"] == {"Test": ["CMD-SHELL", "true"]}
    assert template["ContainerSpec"]["Command"] == ["sh", "-c", "a b"]
    assert template["RestartPolicy"] == {"Delay": 0}
    assert spec["UpdateConfig"] == {"Parallelism": 0, "Order": "start-first"}
    assert spec["RollbackConfig"] == {"Monitor": 5}
    assert spec["EndpointSpec"]["Ports"][0]["PublishedPort"] == 8080


def test_global_services_have_no_replicas() -> None:
    assert spec_from_flags({"image": "a", "mode": "global"}, {})["Mode"] == {"Global": {}}
    with pytest.raises(click.UsageError, match="replicated services and jobs"):
        spec_from_flags({"image": "a", "mode": "global", "replicas": 2}, {})


def test_job_options_set_completions_and_concurrent_tasks() -> None:
    """By default, all tasks of a job run at the same time."""
    asked = {"image": "a", "mode": "replicated-job", "replicas": 4}
    job = {"TotalCompletions": 4, "MaxConcurrent": 4}
    assert spec_from_flags(asked, {})["Mode"] == {"ReplicatedJob": job}
    spec = spec_from_flags(asked | {"max_concurrent": 2}, {})
    assert spec["Mode"] == {"ReplicatedJob": job | {"MaxConcurrent": 2}}
    apply_update_flags(spec, {"replicas": 6}, {})
    assert spec["Mode"] == {"ReplicatedJob": {"TotalCompletions": 6, "MaxConcurrent": 2}}
    assert spec_from_flags({"image": "a", "mode": "global-job"}, {})["Mode"] == {"GlobalJob": {}}
    for wrong in ({"mode": "global-job", "replicas": 2}, {"max_concurrent": 2}):
        with pytest.raises(click.UsageError, match="--max-concurrent"):
            spec_from_flags({"image": "a"} | wrong, {})


def test_an_update_changes_only_the_given_settings() -> None:
    spec = spec_from_flags({"image": "web:1", "env": ("A=1", "B=2"), "label": ("x=1",)}, {})
    before = copy.deepcopy(spec)
    assert apply_update_flags(spec, {}, {}) == before
    changed = apply_update_flags(spec, {"image": "web:2"}, {})
    before["TaskTemplate"]["ContainerSpec"]["Image"] = "web:2"
    assert changed == before


def test_update_options_add_replace_and_remove_values() -> None:
    spec = spec_from_flags(
        {
            "image": "web:1",
            "env": ("A=1", "B=2"),
            "label": ("x=1", "y=2"),
            "publish": ("8080:80",),
            "mount": ("source=v,target=/v",),
            "constraint": ("node.role==worker",),
        },
        {},
    )
    apply_update_flags(
        spec,
        {
            "env_add": ("B=3", "C=4"),
            "env_rm": ("A",),
            "label_rm": ("x",),
            "label_add": ("z=3",),
            "publish_add": ("9090:80",),
            "publish_rm": ("80",),
            "mount_rm": ("/v",),
            "constraint_rm": ("node.role==worker",),
            "force": True,
            "replicas": 3,
        },
        {},
    )
    container = spec["TaskTemplate"]["ContainerSpec"]
    assert container["Env"] == ["B=3", "C=4"]
    assert spec["Labels"] == {"y": "2", "z": "3"}
    assert [port["PublishedPort"] for port in spec["EndpointSpec"]["Ports"]] == [9090]
    assert container["Mounts"] == []
    assert spec["TaskTemplate"]["Placement"]["Constraints"] == []
    assert spec["TaskTemplate"]["ForceUpdate"] == 1
    assert spec["Mode"] == {"Replicated": {"Replicas": 3}}


@pytest.mark.parametrize(
    ("flags", "expect"),
    [
        ({"publish_add": ("9090:80",)}, [(8080, 80), (53, 53), (53, 53), (9090, 80)]),
        ({"publish_add": ("8080:80", "53:53/udp")}, [(8080, 80), (53, 53), (53, 53)]),
        ({"publish_rm": ("53/udp",)}, [(8080, 80), (53, 53)]),
        ({"publish_rm": ("8080:80",), "publish_add": ("80:80",)}, [(53, 53), (53, 53), (80, 80)]),
    ],
)
def test_ports_are_changed_as_the_docker_command_does(
    flags: dict[str, Any], expect: list[tuple[int, int]]
) -> None:
    spec = spec_from_flags({"image": "a", "publish": ("8080:80", "53:53", "53:53/udp")}, {})
    ports = apply_update_flags(spec, flags, {})["EndpointSpec"]["Ports"]
    assert [(port["PublishedPort"], port["TargetPort"]) for port in ports] == expect


def test_a_port_can_be_published_on_two_addresses() -> None:
    at = "published=80,target=80,mode=host,host_ip="
    spec = spec_from_flags({"image": "a", "publish": (f"{at}10.0.0.1",)}, {})
    changed = apply_update_flags(spec, {"publish_add": (f"{at}10.0.0.1", f"{at}10.0.0.2")}, {})
    assert [port["HostIp"] for port in changed["EndpointSpec"]["Ports"]] == ["10.0.0.1", "10.0.0.2"]


def test_replicas_of_a_global_service_cannot_be_changed() -> None:
    spec = spec_from_flags({"image": "a", "mode": "global"}, {})
    with pytest.raises(click.UsageError, match="replicated services and jobs"):
        apply_update_flags(spec, {"replicas": 2}, {})


SETTINGS = {flag.setting for group in GROUPS for flag in group.flags} - {""}
CONVERTED = {"entrypoint", "args", "health_cmd", "log_opt"}


@given(st.sets(st.sampled_from(sorted(SETTINGS - CONVERTED))))
def test_service_options_do_not_affect_each_other(flags: set[str]) -> None:
    """The value of each flag is in the spec, whatever other flags are given, in any order."""
    given_flags = {flag: f"value of {flag}" for flag in flags}
    spec = spec_from_flags({"image": "i"} | given_flags, {})
    reverse = spec_from_flags({"image": "i"} | dict(reversed(given_flags.items())), {})
    assert spec == reverse
    text = repr(spec)
    assert all(f"value of {flag}" in text for flag in flags)


def test_a_new_log_driver_removes_the_options_of_the_old_driver() -> None:
    spec = spec_from_flags({"image": "a", "log_driver": "local", "log_opt": ("max-size=10m",)}, {})
    template = spec["TaskTemplate"]
    assert template["LogDriver"] == {"Name": "local", "Options": {"max-size": "10m"}}
    apply_update_flags(spec, {"log_opt": ("max-file=2",)}, {})
    assert template["LogDriver"] == {"Name": "local", "Options": {"max-file": "2"}}
    apply_update_flags(spec, {"log_driver": "none"}, {})
    assert template["LogDriver"] == {"Name": "none"}


@pytest.mark.parametrize("field", ["TTY", "ReadOnly", "Init"])
def test_an_update_can_turn_off_a_setting(field: str) -> None:
    flag = {"TTY": "tty", "ReadOnly": "read-only", "Init": "init"}[field]
    spec = spec_from_flags({"image": "a"} | flags_in(create, f"--{flag}", "a"), {})
    assert spec["TaskTemplate"]["ContainerSpec"][field] is True
    apply_update_flags(spec, flags_in(update, f"--no-{flag}", "web"), {})
    assert spec["TaskTemplate"]["ContainerSpec"][field] is False


def flags_in(command: click.Command, *words: str) -> dict[str, Any]:
    """Return the flags among `words`."""
    return command_helpers.explicit_flags(command.make_context("", list(words)))


def test_an_update_changes_single_sysctls() -> None:
    spec = spec_from_flags(
        {"image": "a", "sysctl": ("net.core.somaxconn=9", "kernel.msgmax=7")}, {}
    )
    changes = {"sysctl_add": ("net.core.somaxconn=10",), "sysctl_rm": ("kernel.msgmax",)}
    container = apply_update_flags(spec, changes, {})["TaskTemplate"]["ContainerSpec"]
    assert container["Sysctls"] == {"net.core.somaxconn": "10"}


def test_an_update_changes_capabilities_and_generic_resources() -> None:
    spec = spec_from_flags(
        {"image": "web:1", "cap_add": ("A",), "generic_resource": ("gpu=2",)}, {}
    )
    reserved = spec["TaskTemplate"]["Resources"]["Reservations"]
    gpu = {"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}}
    assert reserved == {"GenericResources": [gpu]}
    changes = {
        "cap_drop": ("cap_a",),  # the same capability in another spelling
        "generic_resource_add": ("ssd=1",),
        "generic_resource_rm": ("gpu",),
    }
    container = apply_update_flags(spec, changes, {})["TaskTemplate"]["ContainerSpec"]
    assert (container["CapabilityAdd"], container["CapabilityDrop"]) == ([], ["CAP_A"])
    ssd = {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 1}}
    assert spec["TaskTemplate"]["Resources"]["Reservations"]["GenericResources"] == [ssd]


def test_empty_options_remove_autoscaling_and_affinity() -> None:
    spec = spec_from_flags(
        {"image": "a", "autoscale": "2-5", "autoscale_cpu": "1", "near": "b", "prefer_near": "c"},
        {},
    )
    spec = apply_update_flags(spec, {"autoscale": "", "near": ""}, {})
    assert spec["Labels"] == {"shoal.near.preferred": "c"}


def test_an_empty_health_cmd_restores_the_health_check_of_the_image() -> None:
    spec = spec_from_flags({"image": "web:1", "health_cmd": "true"}, {})
    health = apply_update_flags(spec, {"health_cmd": ""}, {})["TaskTemplate"]["ContainerSpec"][
        "Healthcheck"
    ]
    assert health == {"Test": []}


def test_health_cmd_and_no_healthcheck_exclude_each_other() -> None:
    with pytest.raises(click.UsageError, match="cannot be combined"):
        spec_from_flags({"image": "web:1", "no_healthcheck": True, "health_cmd": "true"}, {})


def test_a_health_option_enables_a_disabled_check() -> None:
    spec = spec_from_flags({"image": "web:1", "no_healthcheck": True}, {})
    container = spec["TaskTemplate"]["ContainerSpec"]
    apply_update_flags(spec, {"replicas": 2}, {})
    assert container["Healthcheck"] == {"Test": ["NONE"]}
    apply_update_flags(spec, {"health_retries": 5}, {})
    assert container["Healthcheck"] == {"Retries": 5}


def test_a_list_of_gpus_may_be_quoted_as_for_docker() -> None:
    assert parse_gpus('"device=0,2"')["DeviceIDs"] == ["0", "2"]


def test_a_command_may_have_the_name_of_its_image(monkeypatch: pytest.MonkeyPatch) -> None:
    sent = []
    monkeypatch.setattr(Client, "post", lambda *words, **_: sent.append(words[2]) or {"ID": "s"})
    words = ["-d", "--no-resolve-image", "--image", "node", "node", "app.js"]
    create.main(words, obj=Client("unix:///none"), standalone_mode=False)
    assert sent[0]["TaskTemplate"]["ContainerSpec"]["Args"] == ["node", "app.js"]


def test_a_host_is_removed_in_the_form_in_which_it_was_added() -> None:
    hosts = ("db=10.0.0.1",)
    spec = apply_update_flags(spec_from_flags({"host": hosts}, {}), {"host_rm": hosts}, {})
    assert spec["TaskTemplate"]["ContainerSpec"]["Hosts"] == []


def test_a_constraint_is_removed_with_or_without_spaces() -> None:
    spec = spec_from_flags({"constraint": ("node.id == a", "node.id!=b", "node.id != a")}, {})
    apply_update_flags(spec, {"constraint_rm": ("node.id==a", "node.id != b")}, {})
    assert spec["TaskTemplate"]["Placement"]["Constraints"] == ["node.id != a"]


def test_a_job_without_replicas_runs_when_it_is_scaled_up() -> None:
    spec = spec_from_flags({"mode": "replicated-job", "replicas": 0}, {})
    mode = apply_update_flags(spec, {"replicas": 2}, {})["Mode"]
    assert mode == {"ReplicatedJob": {"TotalCompletions": 2, "MaxConcurrent": 2}}


def test_a_host_can_be_the_gateway_or_an_address_in_brackets() -> None:
    hosts = ("node:host-gateway", "db=[fd00::1]")
    spec = spec_from_flags({"host": hosts}, {})
    assert spec["TaskTemplate"]["ContainerSpec"]["Hosts"] == ["host-gateway node", "fd00::1 db"]
    assert (
        apply_update_flags(spec, {"host_rm": hosts}, {})["TaskTemplate"]["ContainerSpec"]["Hosts"]
        == []
    )
