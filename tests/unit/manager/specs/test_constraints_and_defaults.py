"""Tests placement constraints, and defaults for missing fields of a spec."""

import datetime as dt
from fnmatch import fnmatchcase
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from msgspec.structs import replace

from common.errors import Invalid
from common.model.base import Version
from common.model.mounts import Mount, VolumeOptions
from common.model.node import Role
from common.model.service import EndpointSpec, Service, UpdateConfig
from common.model.task import (
    SECOND,
    ContainerSpec,
    DNSConfig,
    HealthConfig,
    NetworkAttachment,
    PortConfig,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    TaskSpec,
    TaskState,
)
from manager.specs import constraint, defaults
from manager.specs.outdated_tasks import is_task_outdated
from tests.support import build

NODE = build.node(
    "Box-1",
    id="abc",
    role=Role.MANAGER,
    labels={"disk": "SSD", "Zone": "a", "cores": "16"},
    engine_labels={"gpu": "yes"},
    addr="192.0.2.7",
)


@pytest.mark.parametrize(
    ("text", "fits"),
    [
        ("node.id == abc", True),
        ("node.id==ABC", True),
        ("node.id != abc", False),
        ("node.hostname == box-1", True),
        ("node.hostname != box-1", False),
        ("node.role == manager", True),
        ("node.role != manager", False),
        ("node.ip == 192.0.2.7", True),
        ("node.ip == 192.0.2.0/24", True),
        ("node.ip != 192.0.2.7", False),
        ("node.ip != 192.0.2.0/24", False),
        ("node.ip != 198.51.100.0/24", True),
        ("node.platform.os == linux", True),
        ("node.platform.os != linux", False),
        ("node.platform.arch == amd64", True),
        ("node.platform.arch == x86_64", True),
        ("node.platform.arch != amd64", False),
        ("node.labels.disk == ssd", True),
        ("node.labels.disk != ssd", False),
        ("node.labels.zone == a", False),
        ("node.labels.Zone == a", True),
        ("node.labels.none != x", True),
        ("engine.labels.gpu == yes", True),
        ("engine.labels.gpu != yes", False),
        ("no such thing", False),
    ],
)
def test_each_kind_of_constraint_works_with_equals_and_not_equals(text: str, fits: bool) -> None:
    assert constraint.are_satisfied([text], NODE) is fits
    assert constraint.are_satisfied([text, "node.id == other"], NODE) is False


@pytest.mark.parametrize(
    ("text", "fits"),
    [
        ("node.labels.disk in (hdd, SSD)", True),
        ("node.labels.disk in(ssd)", True),
        ("node.labels.disk notin (hdd, nvme)", True),
        ("node.labels.disk notin (hdd, ssd)", False),
        ("node.labels.none in (a)", False),
        ("node.labels.none notin (a)", True),
        ("node.labels.in in (ssd)", False),
        ("node.platform.arch in (arm64, x86_64)", True),
        ("node.ip in (198.51.100.0/24, 192.0.2.0/24)", True),
        ("node.ip notin (198.51.100.0/24, 192.0.2.7)", False),
        ("node.labels.cores >= 16", True),
        ("node.labels.cores>=16.5", False),
        ("node.labels.cores > 9", True),
        ("node.labels.cores < 9", False),
        ("node.labels.cores <= 16.0", True),
        ("node.labels.cores > -3", True),
        # a text that is not a number is neither larger nor smaller
        ("node.labels.disk >= 0", False),
        ("node.labels.disk < 0", False),
        ("node.labels.none < 1", False),
        ("engine.labels.gpu =~ y*", True),
        ("node.hostname =~ BOX-*", True),
        ("node.hostname =~ *ox*1", True),
        ("node.hostname =~ box", False),
        ("node.hostname =~ box-1", True),
        ("node.hostname =~ *", True),
        ("node.hostname =~ box-1*1", False),  # the single 1 cannot match both parts of the pattern
        ("node.hostname !~ web-*", True),
        ("node.hostname !~ box*", False),
        ("node.labels.none !~ a*", True),
        ("node.labels.disk exists", True),
        ("node.labels.none exists", False),
        ("node.labels.none notexists", True),
        ("engine.labels.gpu notexists", False),
    ],
)
def test_constraints_can_use_sets_numbers_patterns_and_presence(text: str, fits: bool) -> None:
    """Swarm does not have these constraints."""
    constraint.parse(text)
    assert constraint.are_satisfied([text], NODE) is fits


def test_constraints_with_many_wildcards_are_matched_quickly() -> None:
    """Each part of a pattern is searched only once. A simple implementation would never finish."""
    pattern = "node.hostname =~ " + "*a" * 20_000 + "*b"
    node = build.node("a" * 100_000)
    assert not constraint.are_satisfied([pattern], node)
    with pytest.raises(Invalid):
        constraint.parse("node.labels." + "a " * 50_000 + "in (")


@given(st.text("ab*", max_size=8), st.text("ab", max_size=10))
def test_patterns_in_constraints_match_like_shell_patterns(pattern: str, value: str) -> None:
    assume(pattern and value)
    node = build.node(value)
    assert constraint.are_satisfied([f"node.hostname =~ {pattern}"], node) is fnmatchcase(
        value, pattern
    )


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("node.labels.zone in a, b", "KEY in \\(A, B\\)"),
        ("node.labels.zone in (a, )", "'' is not a value"),
        ("node.labels.zone in ()", "'' is not a value"),
        ("node.labels.zone in (a)) ", "has no =="),
        ("node.labels.zonein (a)", "has no =="),
        ("node.labels.cores >= many", "'many' is not a number"),
        ("node.labels.cores >= 1e999999999", "is not a number"),
        ("node.labels.cores => 8", "is not a number|has no =="),
        ("node.hostname >= 8", "node.hostname is not a number"),
        ("node.hostname =~ web-[0-9]+", "has no meaning in a pattern"),
        ("node.hostname =~", "is not a pattern"),
        ("node.ip =~ 192.*", "write node.ip==SUBNET"),
        ("node.role exists", "only labels"),
        ("node.size in (1)", "'node.size' is not known"),
        ("in (a, b)", "is not a key|has no =="),
        ("node.role = manager", "no == or !="),
        ("node.size == 3", "'node.size' is not known"),
        ("node.labels. == 3", "is not known"),
        ("== 3", "is not a key"),
        ("node.id ==", "is not a value"),
        ("node.id == {x}", "is not a value"),
        ("node.ip == here", "not an address or subnet"),
    ],
)
def test_invalid_constraints_are_refused(text: str, says: str) -> None:
    with pytest.raises(Invalid, match=says):
        constraint.parse(text)


def test_an_update_has_default_settings_and_a_long_enough_monitor() -> None:
    rules = defaults.update_rules(None)
    assert (rules.parallelism, rules.failure_action, rules.start_first) == (1, "pause", False)
    assert rules.monitor == dt.timedelta(seconds=5)
    assert defaults.update_rules(UpdateConfig()).parallelism == 1
    assert defaults.update_rules(UpdateConfig(parallelism=0)).parallelism == 0
    stretched = defaults.update_rules(UpdateConfig(delay=9 * SECOND, monitor=SECOND))
    assert stretched.monitor == dt.timedelta(seconds=10)


def test_restart_policy_and_grace_period_have_defaults() -> None:
    rules = defaults.restart_rules(TaskSpec())
    assert (rules.condition, rules.delay) == ("any", dt.timedelta(seconds=5))
    assert defaults.restart_rules(TaskSpec(restart_policy=RestartPolicy(delay=0))).delay == (
        dt.timedelta()
    )
    assert defaults.stop_timeout(TaskSpec()) == dt.timedelta(seconds=10)
    longer = TaskSpec(container_spec=ContainerSpec(stop_grace_period=2**63 - 1))
    assert defaults.stop_timeout(longer) > dt.timedelta(days=30_000)


def test_shown_defaults_do_not_change_the_stored_spec() -> None:
    service = build.service()
    full = defaults.with_defaults(service).spec
    assert service == build.service()
    assert full.rollback_config is not None
    assert full.rollback_config.monitor == 5 * SECOND
    assert full.endpoint_spec is not None
    assert full.endpoint_spec.mode == "vip"
    assert full.task_template.container_spec is not None
    assert full.task_template.container_spec.stop_grace_period == 10 * SECOND
    assert defaults.with_defaults(replace(service, spec=full)).spec == full


def test_an_update_with_default_values_replaces_no_task() -> None:
    """Some clients send the defaults that `inspect` shows, such as the runtime `container`."""
    service = build.service()
    task = build.task(service)
    full = replace(defaults.with_defaults(service), spec_version=Version(index=9))
    assert full.spec.task_template != service.spec.task_template
    assert not is_task_outdated(full, task, None)
    other = replace(full.spec.task_template, restart_policy=RestartPolicy(condition="none"))
    assert is_task_outdated(replace(full, spec=replace(full.spec, task_template=other)), task, None)


def test_a_restart_window_of_zero_replaces_no_task() -> None:
    service = build.service()
    for window, dirty in ((0, False), (SECOND, True)):
        template = replace(service.spec.task_template, restart_policy=RestartPolicy(window=window))
        spec = replace(service.spec, task_template=template)
        sent = replace(service, spec=spec, spec_version=Version(index=9))
        assert is_task_outdated(sent, build.task(service), None) is dirty


@pytest.mark.parametrize(
    ("privileges", "dirty"),
    [
        ({"NoNewPrivileges": False}, False),
        ({"CredentialSpec": None, "SELinuxContext": None, "Seccomp": {"Mode": "default"}}, False),
        ({"NoNewPrivileges": True}, True),
    ],
)
def test_an_update_with_empty_privileges_replaces_no_task(
    privileges: dict[str, object], dirty: bool
) -> None:
    """Releases of the docker command send different empty fields for the same file."""
    service = build.service()
    template = service.spec.task_template
    assert template.container_spec is not None
    container = replace(template.container_spec, privileges=privileges)
    again = replace(service.spec, task_template=replace(template, container_spec=container))
    sent = replace(service, spec=again, spec_version=Version(index=9))
    assert is_task_outdated(sent, build.task(service), None) is dirty


MOUNT = Mount(type="volume", source="data", target="/data")


@pytest.mark.parametrize(
    ("before", "after", "dirty"),
    [
        ({}, {"dns_config": DNSConfig()}, False),
        ({}, {"healthcheck": HealthConfig()}, False),
        (
            {"mounts": (MOUNT,)},
            {"mounts": (replace(MOUNT, volume_options=VolumeOptions()),)},
            False,
        ),
        ({}, {"dns_config": DNSConfig(search=("lan",))}, True),
        ({}, {"healthcheck": HealthConfig(retries=1)}, True),
    ],
)
def test_an_update_with_empty_fields_replaces_no_task(
    before: dict[str, Any], after: dict[str, Any], dirty: bool
) -> None:
    """Old and new clients send the same service with and without empty parts."""
    service = build.service()
    template = service.spec.task_template
    image = template.container_spec
    assert image is not None

    def having(fields: dict[str, Any], index: int) -> Service:
        container = replace(image, **fields)
        spec = replace(service.spec, task_template=replace(template, container_spec=container))
        return replace(service, spec=spec, spec_version=Version(index=index))

    assert is_task_outdated(having(before | after, 9), build.task(having(before, 8)), None) is dirty
    assert is_task_outdated(having(before, 9), build.task(having(before | after, 8)), None) is dirty


def test_an_update_with_empty_limits_replaces_no_task() -> None:
    service = build.service()
    template = replace(
        service.spec.task_template, resources=ResourceRequirements(limits=Resources())
    )
    sent = replace(service, spec=replace(service.spec, task_template=template))
    assert not is_task_outdated(
        replace(sent, spec_version=Version(index=9)), build.task(service), None
    )


@pytest.mark.parametrize(("node_address", "dirty"), [("", True), ("10.192.4.2", False)])
def test_the_first_published_port_replaces_tasks_that_it_cannot_reach(
    node_address: str, dirty: bool
) -> None:
    service = build.service("db")
    networks = (NetworkAttachment(network_id="internal", addresses=("10.0.1.5/24",)),)
    task = build.task(service, state=TaskState.RUNNING, networks_attachments=networks)
    task = replace(task, status=replace(task.status, node_address=node_address))
    service = replace(service, spec_version=Version(index=9))
    assert not is_task_outdated(service, task, None)
    ports = (PortConfig(target_port=5432),)
    service = replace(service, spec=replace(service.spec, endpoint_spec=EndpointSpec(ports=ports)))
    assert is_task_outdated(service, task, None) is dirty
    assert not is_task_outdated(service, replace(task, ports=ports), None)
