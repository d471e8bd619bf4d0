"""Tests how services in a compose file become services of the cluster."""

import textwrap
from collections.abc import Callable
from typing import Any

import pytest

from common.compose import stack_spec
from common.errors import Invalid
from tests.unit.common.compose.conftest import Directory

Made = Callable[[str], Any]
SECOND = 1_000_000_000


def at(spec: Any, path: str) -> Any:
    for name in path.split("."):
        spec = spec[int(name)] if isinstance(spec, list) else spec.get(name)
        if spec is None:
            return None
    return spec


_C, _T = "TaskTemplate.ContainerSpec", "TaskTemplate"


@pytest.mark.parametrize(
    ("text", "path", "value"),
    [
        ("{}", "Name", "s_web"),
        ("{}", "Mode", {"Replicated": {}}),
        ("{}", f"{_T}.Networks", [{"Target": "s_default", "Aliases": ["web"]}]),
        ("network_mode: host", f"{_T}.Networks", [{"Target": "host"}]),
        ("command: sh -c 'a b'", f"{_C}.Args", ["sh", "-c", "a b"]),
        ("command: [a, 1.10]", f"{_C}.Args", ["a", "1.10"]),
        ("entrypoint: /run", f"{_C}.Command", ["/run"]),
        ("environment: [B=2, A=1.10, C]", f"{_C}.Env", ["A=1.10", "B=2", "C"]),
        ("environment: {A: yes, B: , C: ''}", f"{_C}.Env", ["A=yes", "B", "C="]),
        ("healthcheck: {test: a b, interval: 1m30s}", f"{_C}.Healthcheck",
         {"Test": ["CMD-SHELL", "a b"], "Interval": 90 * SECOND}),
        ("healthcheck: {disable: true}", f"{_C}.Healthcheck", {"Test": ["NONE"]}),
        ("extra_hosts: ['a:10.0.0.1', 'b=10.0.0.2']", f"{_C}.Hosts", ["10.0.0.1 a", "10.0.0.2 b"]),
        ("dns: 1.1.1.1", f"{_C}.DNSConfig", {"Nameservers": ["1.1.1.1"]}),
        ("ulimits: {nofile: 10, nproc: {soft: 1, hard: 2}}", f"{_C}.Ulimits",
         [{"Name": "nofile", "Soft": 10, "Hard": 10}, {"Name": "nproc", "Soft": 1, "Hard": 2}]),
        ("volumes: ['/data:/data:ro']", f"{_C}.Mounts",
         [{"Type": "bind", "Source": "/data", "Target": "/data", "ReadOnly": True}]),
        ("volumes: [/cache]", f"{_C}.Mounts", [{"Type": "volume", "Target": "/cache"}]),
        ("volumes: [{type: tmpfs, target: /t, tmpfs: {size: 1m}}]", f"{_C}.Mounts",
         [{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1 << 20}}]),
        ("volumes: [{type: cluster, source: v, target: /v}]", f"{_C}.Mounts",
         [{"Type": "cluster", "Source": "v", "Target": "/v"}]),
        ("tmpfs: '/run:size=1k,mode=1777'", f"{_C}.Mounts",
         [{"Type": "tmpfs", "Target": "/run",
           "TmpfsOptions": {"SizeBytes": 1024, "Mode": 0o1777}}]),
        ("init: true", f"{_C}.Init", True),
        ("oom_score_adj: -500", f"{_C}.OomScoreAdj", -500),
        ("restart: unless-stopped", f"{_T}.RestartPolicy", {"Condition": "any"}),
        ("restart: on-failure:3", f"{_T}.RestartPolicy",
         {"Condition": "on-failure", "MaxAttempts": 3}),
        ("cpus: 0.5\nmem_limit: 64mb", f"{_T}.Resources",
         {"Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20}}),
        ("platform: linux/arm64", f"{_T}.Placement",
         {"Platforms": [{"OS": "linux", "Architecture": "arm64"}]}),
        ("logging: {driver: local, options: {max-size: 1m}}", f"{_T}.LogDriver",
         {"Name": "local", "Options": {"max-size": "1m"}}),
        ("ports: ['8080:80', 53/udp]", "EndpointSpec.Ports.1.PublishedPort", 0),
        ("networks: {default: {driver_opts: {a: b}}}", f"{_T}.Networks.0.DriverOpts", {"a": "b"}),
        ("extra_hosts: ['h=[::1]']", f"{_C}.Hosts", ["::1 h"]),
        ("extra_hosts: ['h:host-gateway']", f"{_C}.Hosts", ["host-gateway h"]),
        ("command: |\n  run --a\n  # why\n  --b", f"{_C}.Args", ["run", "--a", "--b"]),
        ("command: ''", f"{_C}.Args", None),
        ("restart: ''", f"{_T}.RestartPolicy", None),
        ("ports: [':80']", "EndpointSpec.Ports.0.PublishedPort", 0),
        ("entrypoint: 'run # why'", f"{_C}.Command", ["run"]),
        ("tmpfs: ['/data:mode=755,uid=1009']", f"{_C}.Mounts",
         [{"Type": "volume", "Target": "/data", "VolumeOptions": {"NoCopy": True, "DriverConfig":
           {"Name": "local", "Options": {"type": "tmpfs", "device": "tmpfs",
                                         "o": "mode=755,uid=1009"}}}}]),
        ("ports: ['0.0.0.0:80:80']", "EndpointSpec.Ports.0.PublishedPort", 80),
        ("ports: [{target: 80, published: 80, protocol: TCP, host_ip: 0.0.0.0}]",
         "EndpointSpec.Ports", [{"TargetPort": 80, "PublishedPort": 80, "Protocol": "tcp",
                                 "PublishMode": "ingress"}]),
        ("ports: ['80:80', {target: 80, published: 80, mode: host}]",
         "EndpointSpec.Ports", [{"TargetPort": 80, "PublishedPort": 80, "Protocol": "tcp",
                                 "PublishMode": "host"}]),
        ("deploy: {mode: Global}", "Mode", {"Global": {}}),
        ("deploy: {resources: {limits: {memory: .5g}}}", f"{_T}.Resources.Limits.MemoryBytes",
         1 << 29),
        ("healthcheck: {test: a, interval: 1d}", f"{_C}.Healthcheck.Interval", 86400 * SECOND),
        ("network_mode: bridge", f"{_T}.Networks", [{"Target": "bridge"}]),
        ("ports: ['22:22']", "EndpointSpec.Ports.0.PublishedPort", 22),
        ("ports: [{target: 80, published: '8080', mode: host, host_ip: 10.0.0.1}]",
         "EndpointSpec.Ports", [{"TargetPort": 80, "PublishedPort": 8080, "Protocol": "tcp",
                                 "PublishMode": "host", "HostIp": "10.0.0.1"}]),
        ("deploy: {replicas: 3}", "Mode", {"Replicated": {"Replicas": 3}}),
        ("scale: 2", "Mode", {"Replicated": {"Replicas": 2}}),
        ("deploy: {mode: global}", "Mode", {"Global": {}}),
        ("deploy: {mode: replicated-job, replicas: 2}", "Mode.ReplicatedJob.TotalCompletions", 2),
        ("deploy: {labels: [a=b]}", "Labels", {"a": "b"}),
        ("deploy: {update_config: {parallelism: 0, order: start-first}}", "UpdateConfig",
         {"Parallelism": 0, "Order": "start-first"}),
        ("deploy: {placement: {constraints: [node.role==worker], preferences: [{spread: a}]}}",
         f"{_T}.Placement", {"Constraints": ["node.role==worker"],
                             "Preferences": [{"Spread": {"SpreadDescriptor": "a"}}]}),
        ("privileged: true\ndevices: [/dev/a, {source: /dev/b}]", "Labels",
         {"shoal.privileged": "on", "shoal.devices": "/dev/a,/dev/b:/dev/b:rwm"}),
        ("deploy: {resources: {reservations: {devices: [{capabilities: [gpu], count: 2}]}}}",
         f"{_T}.Resources.Reservations.GenericResources",
         [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}}]),
        ("deploy: {resources: {reservations: {generic_resources: "
         "[{discrete_resource_spec: {kind: ssd, value: 1}}]}}}",
         f"{_T}.Resources.Reservations.GenericResources.0.DiscreteResourceSpec.Kind", "ssd"),
        ("x-own: 1\nexpose: [80]\nlinks: []", f"{_C}.Image", "web:1"),
    ],
)  # fmt: skip
def test_a_service_option_sets_its_field_in_the_spec(
    service: Made, text: str, path: str, value: Any
) -> None:
    if text == "{}":
        text = ""
    assert at(service(text), path) == value


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("gpus: some", "say how many each task should have"),
        ("imagee: a", "services.web.imagee: is not known; did you mean image?"),
        (
            "deploy: {replica: 3}",
            "services.web.deploy.replica: is not known; did you mean replicas",
        ),
        ("ports: ['${N}:80']", "ports[0]: ':80' lacks a port, as N is not set: set it, or write a"),
        ("ports: [80a]", "services.web.ports[0]: '80a': '80a' is not a port"),
        (
            "ports: ['localhost:80:80']",
            "'localhost' is not an IP address",
        ),
        (
            "volumes: ['${N}:/data']",
            "':/data': write SOURCE:TARGET, or TARGET alone (variable N is n",
        ),
        ("volumes: [{type: bind, source: '${N}', target: /a}]", "source: is missing (variable N"),
        ("env_file: '${N}x.env'", "x.env: No such file or directory (variable N is not set)"),
        (
            "secrets: ['${N}']",
            "secrets[0]: (empty) is not defined: add it under secrets: (variable N",
        ),
        ("extra_hosts: ['a:${N}']", "extra_hosts: a: write NAME=ADDRESS (variable N is not set)"),
        ("tmpfs: '${N}'", "tmpfs: '': write a path that begins with / (variable N is not set)"),
        (
            "deploy: {mode: 'x${N}'}",
            "'x' is not known; use replicated, global, replicated-job, global-job (v",
        ),
        ("deploy: {replicas: many}", "services.web.deploy.replicas: 'many' is not a number"),
        ("deploy: {replicas: '${N}'}", "replicas: is empty, as N is not set: set it"),
        ("mem_limit: ''", "services.web.mem_limit: is empty: write a value, or remove the key"),
        ("init: ''", "services.web.init: is empty"),
        ("stop_grace_period: '${N}'", "services.web.stop_grace_period: is empty, as N is not set"),
        ("deploy: {mode: global, replicas: 2}", "one task on each node"),
        ("healthcheck: {interval: soon}", "'soon' is not a duration"),
        ("volumes: [data:/data]", "volume data is not defined: add it under volumes:"),
        ("networks: [front]", "network front is not defined"),
        ("secrets: [key]", "services.web.secrets[0]: key is not defined"),
        ("command: 'a \"b'", "services.web.command: "),
        ("init: maybe", "'maybe' is neither true nor false"),
        ("environment: 3", "has to be names with values"),
        ("deploy: {labels: {shoal.route.allow: [a]}}", "shoal.route.allow: has to be one text"),
        ("deploy: {restart_policy: {condition: always}}", "'always' is not known; use any\n"),
        ("deploy: {restart_policy: {condition: no}}", "'no' is not known; use none\n"),
        ("ports: [80:80/sctp]", "ports[0]: protocol sctp is not supported: use tcp or udp"),
        ("ports: [{target: 80, protocol: sctp}]", "ports[0]: protocol sctp is not supported"),
        ("restart: always:3", "'always:3': write no, always, unless-stopped or on-failure[:MAX]"),
        ("restart: on-failure:often", "'on-failure:often': write no"),
        ("volumes: [':/data']", "':/data': write SOURCE:TARGET, or TARGET alone"),
        ("volumes: ['data:']", "'data:': write SOURCE:TARGET"),
        ("cpus: inf", "'inf' is not a number of CPUs"),
        ("deploy: {update_config: {max_failure_ratio: nan}}", "'nan' is not a number"),
    ],
)
def test_an_invalid_service_option_is_refused_with_advice(
    service: Made, text: str, says: str
) -> None:
    with pytest.raises(Invalid) as caught:
        service(text)
    assert says in f"{caught.value}\n"
    assert "c.yaml:4: " in str(caught.value)


@pytest.mark.parametrize(
    ("text", "note"),
    [
        ("container_name: a", "container_name: is only a name in DNS"),
        ("ipc: host", "ipc: is left out: each task has its own"),
        ("pid: host", "pid: is left out"),
        ("userns_mode: host", "userns_mode: is left out"),
        ("cgroupns_mode: host", "cgroupns_mode: is left out"),
        ("cgroup_parent: a", "cgroup_parent: is left out"),
        ("domainname: a.lan", "domainname: is left out: write the whole name as hostname:"),
        ("external_links: [db]", "external_links: is left out: put both services on one external"),
        ("mac_address: 02:42:ac:11:00:02", "mac_address: is left out"),
        ("security_opt: [label=disable]", "security_opt: label=disable is left out"),
        ("security_opt: [no-new-privileges]", "security_opt: no-new-privileges applies, as with"),
        ("restart: no", "restart: is no: tasks that end are not replaced, as with compose"),
        ("command: run\u00a0-v", "command: a no-break space is letter 4: it is part of a word, as"),
        ("command: run \u2013v", "command: a long dash in place of - is letter 5"),
        ("links: [db:web]", "links: db:web is left out: give the service that name"),
        ("build: .", "build: is not built without --build, as there is no "),
        ("network_mode: 'container:vpn'", "network_mode: container:vpn is left out"),
        ("network_mode: host\nnetworks: [default]", "network_mode: host is left out: the"),
        ("networks: {default: {ipv4_address: 10.0.0.2}}",
         "networks.default.ipv4_address: is left out: the cluster gives addresses"),
        ("networks: {default: {priority: 5}}", "networks.default.priority: is left out"),
        ("volumes: ['/a:/b:z']", "volumes[0]: z is left out: nodes set no labels of SELinux"),
        ("volumes: [{type: bind, source: /a, target: /b, bind: {selinux: Z}}]",
         "volumes[0].bind.selinux: is left out"),
        ("depends_on: [db]", "depends_on.db: is not waited for: the file has no such service"),
        ("depends_on: [web]", "depends_on: web: is not waited for, as web waits for web itself"),
        ("ports: [{target: 80, mode: overlay}]", "ports[0].mode: 'overlay' is not known"),
        ("ports: [{target: 80, protocol: http}]", "ports[0].protocol: 'http' is not known, and m"),
        ("deploy: {endpoint_mode: lvs}", "deploy.endpoint_mode: 'lvs' is not known, and means vip"),
        ("volumes: ['/a:/b:noexec']", "volumes[0]: 'noexec' is left out, as with docker: use ro"),
        ("pull_policy: every_day", "pull_policy: counts as always: 'day' is not a duration"),
        ("pull_refresh_after: 1d", "pull_refresh_after: is left out: it is for pull_policy: ref"),
        ("credential_spec: {file: a}", "credential_spec: is left out: it is for Windows"),
        ("environment: ['A =1']", "environment: 'A ' begins or ends with a space, as written"),
        ("environment: {V: 1.10}", "environment.V: is 1.10, as written; docker would pass 1.1:"),
        ("deploy: {labels: {V: 0755}}", "deploy.labels.V: is 0755, as written; docker"),
        ("environment: [HOME=]", "environment: HOME: is empty, as written; `docker stack deploy` "),
    ],
)  # fmt: skip
def test_ignored_or_unclear_service_options_give_a_note(
    directory: Directory, text: str, note: str
) -> None:
    """The stack is deployed anyway."""
    body = textwrap.indent(text, "    ")
    directory.write({"c.yaml": f"services:\n  web:\n    image: web:1\n{body}"})
    project = directory.project("c.yaml", HOME="/home/me")
    (spec,) = stack_spec.convert_stack(project, "s")["Services"]
    assert [each.startswith(f"services.web.{note}") for each in project.notes] == [True]
    aliases = ["web", "a"] if text == "container_name: a" else ["web"]
    assert spec["TaskTemplate"]["Networks"] == [{"Target": "s_default", "Aliases": aliases}]


def test_a_container_name_is_no_alias_on_an_external_network(directory: Directory) -> None:
    text = (
        "services: {web: {image: x, container_name: shop_web, networks: [default, proxy]}}\n"
        "networks: {proxy: {external: true}}"
    )
    directory.write({"c.yaml": text})
    (spec,) = stack_spec.convert_stack(directory.project("c.yaml"), "staging")["Services"]
    assert spec["TaskTemplate"]["Networks"] == [
        {"Target": "staging_default", "Aliases": ["web", "shop_web"]},
        {"Target": "proxy", "Aliases": ["web"]},
    ]
    assert spec["Labels"] == {"x-shoal.container_name": "shop_web"}


def test_options_with_the_same_meaning_in_docker_give_no_note(directory: Directory) -> None:
    directory.write(
        {
            "c.yaml": """
                services:
                  web:
                    image: web:1
                    environment: {A: 1, B: "1.10", C: text, D: yes, E: 22:22, F: -1, G: 0.5}
                    labels: [V=1.10]
                    expose: [80]
                    security_opt: []
                    privileged: false
                    networks: {default: }
            """
        }
    )
    project = directory.project("c.yaml")
    stack_spec.convert_stack(project, "s")
    assert project.notes == []


@pytest.mark.parametrize(
    ("value", "holds"), [("", True), (":true", True), ("=true", True), (":false", False)]
)
def test_no_new_privileges_reaches_the_spec(directory: Directory, value: str, holds: bool) -> None:
    options = f"['no-new-privileges{value}', 'seccomp:unconfined']"
    directory.write({"c.yaml": f"services:\n  web: {{image: web, security_opt: {options}}}"})
    (spec,) = stack_spec.convert_stack(directory.project("c.yaml"), "s")["Services"]
    privileges = spec["TaskTemplate"]["ContainerSpec"].get("Privileges")
    assert privileges == ({"NoNewPrivileges": True} if holds else None)


def test_a_dependency_that_closes_a_circle_is_ignored(directory: Directory) -> None:
    """Swarm starts such services, too."""
    directory.write(
        {
            "c.yaml": """
                services:
                  a: {image: a, depends_on: [b]}
                  b: {image: a, depends_on: [c, d]}
                  c: {image: a, depends_on: [a, d]}
                  d: {image: a, depends_on: [idle]}
                  idle: {image: a, deploy: {replicas: 0}}
            """
        }
    )
    project = directory.project("c.yaml")
    services = stack_spec.convert_stack(project, "s")["Services"]
    assert [each.get("Labels", {}).get("shoal.depends_on") for each in services] == [
        "b:started",
        "c:started,d:started",
        "d:started",
        None,
        None,
    ]
    assert project.notes == [
        "services.d.depends_on.idle: is not waited for, as it has no replicas",
        "services.c.depends_on: a: is not waited for, as a waits for c itself",
    ]


@pytest.mark.parametrize("mode", ["host", "bridge"])
def test_network_mode_host_or_bridge_gives_a_note(directory: Directory, mode: str) -> None:
    directory.write({"c.yaml": f"services: {{web: {{image: a, network_mode: {mode}}}}}"})
    project = directory.project("c.yaml")
    stack_spec.convert_stack(project, "s")
    assert project.notes == [
        f"services.web.network_mode: is {mode}, as with compose; "
        "`docker stack deploy` would use network default"
    ]


@pytest.mark.parametrize(
    "text",
    [
        "ports: [{target: 80, published: 80, mode: host, host_ip: '${N}'}]",
        "volumes: [{type: volume, source: '${N}', target: /data}]",
    ],
)
def test_an_unset_variable_neither_opens_a_port_nor_drops_a_volume(
    service: Made, text: str
) -> None:
    with pytest.raises(Invalid, match="is empty, as N is not set"):
        service(text)
    assert service(text.replace("${N}", "${N:-}"))


def test_an_empty_dns_server_is_left_out(service: Made) -> None:
    assert at(service("dns: ${DNS:-}"), f"{_C}.DNSConfig") is None


def test_options_of_a_mount_are_not_separated_by_colons(service: Made) -> None:
    with pytest.raises(Invalid, match="too many colons"):
        service("volumes: ['/a:/b:ro:z']")


@pytest.mark.parametrize("policy", ["often", "hourly"])
def test_a_pull_policy_that_is_not_followed_gives_a_note_without_verbose(
    directory: Directory, policy: str
) -> None:
    directory.write({"c.yaml": f"services:\n  web: {{image: web, pull_policy: {policy}}}"})
    project = directory.project("c.yaml")
    stack_spec.convert_stack(project, "s")
    [note] = project.notes
    assert policy in note
    assert note not in project.problems.details
