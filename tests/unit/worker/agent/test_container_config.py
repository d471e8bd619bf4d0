"""Tests how a task becomes a request for a container."""

import msgspec
import pytest
from msgspec.structs import replace

from common.config import SERVICE_RIGHTS
from common.errors import Forbidden, Invalid, NotSupported, ShoalError
from common.model.base import Annotations
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.node import EngineDescription, NodeDescription
from common.model.task import (
    ContainerSpec,
    DNSConfig,
    LogDriver,
    NetworkAttachment,
    NetworkAttachmentConfig,
    Platform,
    PortConfig,
    ResourceRequirements,
    Resources,
    Task,
    TaskSpec,
)
from tests.support import build
from worker.agent.container_config import ContainerCreateArgs, container_create_args, stop_grace_s
from worker.network.model import ISOLATED, HostPort
from worker.volumes.cluster_volumes import MountedVolume

NODE = NodeDescription(
    hostname="machine-1",
    platform=Platform(architecture="x86_64", os="linux"),
    engine=EngineDescription(labels={"rack": "7"}),
)


def task(container: ContainerSpec | None = None, *, slot: int = 3, **spec: object) -> Task:
    made = TaskSpec(container_spec=container or ContainerSpec(image="web:1"), **spec)  # type: ignore[arg-type]
    return replace(
        build.task(id="t1", slot=slot, node="n1", spec=made),
        name="web.3.t1",
        service_id="s1",
        service_annotations=Annotations(name="web", labels={"tier": "front"}),
    )


def plan_container(**container: object) -> ContainerCreateArgs:
    return container_create_args(task(ContainerSpec(image="web:1", **container)), NODE)  # type: ignore[arg-type]


def mount(text: str) -> Mount:
    options = VolumeOptions(driver_config=DriverConfig(options={"subvol": text}))
    return Mount(source=text, target=f"/{text}", volume_options=options)


@pytest.mark.parametrize(
    ("text", "expect"),
    [
        ("{{.Service.Name}}-{{.Task.Slot}}", "web-3"),
        ("{{ .Node.Hostname }}", "machine-1"),
        ("{{.Node.ID}}/{{.Service.ID}}/{{.Task.ID}}/{{.Task.Name}}", "n1/s1/t1/web.3.t1"),
        ("{{.Node.Platform.OS}}-{{.Node.Platform.Architecture}}", "linux-x86_64"),
        ('{{index .Service.Labels "tier"}}{{index .Node.Labels "rack"}}', "front7"),
        ('{{index .Service.Labels "none"}}', ""),
        ("plain { } $", "plain { } $"),
    ],
)
def test_placeholders_are_filled_in_for_variables_and_mounts(text: str, expect: str) -> None:
    found = plan_container(env=(f"A={text}",), mounts=(mount(text),))
    assert found.body.env == (f"A={expect}",)
    assert found.body.host_config.mounts == (mount(expect),)


def test_the_slot_placeholder_of_a_global_task_is_its_node_id() -> None:
    container = ContainerSpec(image="web:1", hostname="h-{{.Task.Slot}}")
    assert container_create_args(task(container, slot=0), NODE).body.hostname == "h-n1"


def test_devices_and_privileged_mode_need_service_rights_on_the_node() -> None:
    container = ContainerSpec(image="web:1", devices=("/dev/a:/dev/b:r",), privileged=True)
    with pytest.raises(Forbidden, match="services may not use devices on node machine-1"):
        container_create_args(task(container), NODE)
    host = container_create_args(
        task(container), replace(NODE, service_rights=SERVICE_RIGHTS)
    ).body.host_config
    assert host.privileged
    assert [(d.path_on_host, d.path_in_container) for d in host.devices or ()] == [
        ("/dev/a", "/dev/b")
    ]


def test_only_stateful_tasks_are_killed_last() -> None:
    def score(**fields) -> int:
        return plan_container(**fields).body.host_config.oom_score_adj

    assert score() == score(mounts=(mount("uploads"),)) == 300
    database = task(ContainerSpec(image="postgres:15"))
    assert container_create_args(database, NODE).body.host_config.oom_score_adj == 0
    assert score(oom_score_adj=-5) == -5
    reserved = build.task(spec=build.task_spec(memory=1 << 30))
    assert container_create_args(reserved, NODE).body.host_config.oom_score_adj == 300


def test_a_database_that_only_its_image_gives_away_is_killed_last() -> None:
    database = task(
        ContainerSpec(
            image="shop-store:1", mounts=(Mount(type="volume", source="db", target="/srv/store"),)
        )
    )

    def score(*image_env: str) -> int:
        return container_create_args(database, NODE, {}, image_env).body.host_config.oom_score_adj

    assert score("PATH=/bin") == 300
    assert score("PATH=/bin", "PGDATA=/srv/store/data") == 0


def test_the_error_names_an_unknown_placeholder() -> None:
    with pytest.raises(Invalid, match=r"\.Task\.Color"):
        plan_container(env=("A={{.Task.Color}}",))


def test_container_settings_of_a_task_become_engine_options() -> None:
    container = ContainerSpec(
        image="web:1",
        command=("/bin/web",),
        args=("-v",),
        dir="/srv",
        user="1:1",
        read_only=True,
        hosts=("192.0.2.1 db db.local",),
        dns_config=DNSConfig(nameservers=("192.0.2.53",)),
        stop_grace_period=1_500_000_000,
        privileges={
            "NoNewPrivileges": True,
            "Seccomp": {"Mode": "unconfined"},
            "SELinuxContext": {"Disable": True, "User": ""},
            "AppArmor": {"Mode": "disabled"},
        },
        oom_score_adj=300,
        labels={"mine": "1", "com.docker.swarm.task.id": "forged"},
    )
    resources = ResourceRequirements(
        limits=Resources(nano_cpus=5, memory_bytes=6, pids=7),
        reservations=Resources(memory_bytes=4),
        swap_bytes=8,
        memory_swappiness=9,
    )
    log = LogDriver(name="json-file", options={"max-size": "1m"})
    body = container_create_args(task(container, resources=resources, log_driver=log), NODE).body
    host = body.host_config
    assert (body.entrypoint, body.cmd, body.working_dir) == (("/bin/web",), ("-v",), "/srv")
    assert (host.nano_cpus, host.memory, host.pids_limit, host.memory_reservation) == (5, 6, 7, 4)
    assert (host.memory_swap, host.memory_swappiness) == (14, 9)
    assert host.extra_hosts == ("db:192.0.2.1", "db.local:192.0.2.1")
    assert host.security_opt == (
        "no-new-privileges",
        "seccomp=unconfined",
        "apparmor=unconfined",
    )
    assert host.log_config.config == {"max-size": "1m"}
    assert (host.readonly_rootfs, host.oom_score_adj) == (True, 300)
    assert body.stop_timeout == 2
    assert body.labels is not None
    assert body.labels["com.docker.swarm.task.id"] == "t1"
    assert body.labels["mine"] == "1"


def test_a_container_gets_the_tasks_networks_and_host_mode_ports() -> None:
    given = replace(
        task(),
        networks_attachments=(
            NetworkAttachment(
                network_id="o1", network_name="net", addresses=("10.0.1.5/24",), mac="m"
            ),
        ),
        ports=(
            PortConfig(target_port=80, published_port=8080, publish_mode="host"),
            PortConfig(target_port=80, published_port=30000),
            msgspec.json.decode(
                b'{"TargetPort":81,"PublishedPort":81,"PublishMode":"host","HostIp":"127.0.0.1"}',
                type=PortConfig,
            ),
        ),
    )
    found = container_create_args(given, NODE)
    assert found.attachments is not None
    assert [(a.network_id, a.address, a.mac) for a in found.attachments] == [
        ("o1", "10.0.1.5/24", "m")
    ]
    assert found.host_ports == (
        HostPort(protocol="tcp", published=8080, target=80),
        HostPort(protocol="tcp", published=81, target=81, host_ip="127.0.0.1"),
    )


def test_a_task_can_use_the_hosts_network() -> None:
    found = container_create_args(task(networks=(NetworkAttachmentConfig(target="host"),)), NODE)
    assert found.attachments is None
    assert found.body.host_config.network_mode == "host"


@pytest.mark.parametrize(
    ("container", "error", "words"),
    [
        pytest.param({"isolation": "hyperv"}, NotSupported, "hyperv", id="isolation"),
        pytest.param(
            {"privileges": {"SELinuxContext": {"User": "u"}}},
            NotSupported,
            "SELinux",
            id="selinux",
        ),
        pytest.param({"hosts": ("192.0.2.1",)}, Invalid, "192.0.2.1", id="a host without name"),
    ],
)
def test_unsupported_or_invalid_container_settings_are_refused(
    container: dict[str, object], error: type[ShoalError], words: str
) -> None:
    with pytest.raises(error, match=words):
        plan_container(**container)


def test_the_stop_grace_period_overrides_the_default() -> None:
    assert stop_grace_s(task(), 10) == 10
    assert stop_grace_s(task(ContainerSpec(stop_grace_period=0)), 10) == 0


def test_a_task_can_use_a_network_created_by_its_node() -> None:
    """The service's name is an alias on this network. Published ports use the node's bridge."""
    lan = NetworkAttachment(network_id="n1", network_name="lan", aliases=("www",), config="ranges")
    made = replace(task(), networks_attachments=(lan,))
    found = container_create_args(made, NODE).attachments
    assert found is not None
    assert [(item.network_name, item.address, item.aliases) for item in found] == [
        ("lan", "", ("web", "www"))
    ]
    found = container_create_args(
        replace(made, ports=(PortConfig(target_port=80),)), NODE
    ).attachments
    assert found is not None
    assert [(item.network_name, item.priority) for item in found] == [("lan", 0), ("bridge", 1)]
    bridged = container_create_args(
        task(networks=(NetworkAttachmentConfig(target="bridge"),)), NODE
    ).attachments
    assert bridged is not None
    assert [item.network_name for item in bridged] == ["bridge"]


def test_cluster_volumes_are_mounted_from_the_plugins_directory() -> None:
    """A file system is mounted, and a block device is added as a device."""
    mounts = tuple(
        Mount(type="cluster", source=f"v{n}", target=target, read_only=n == 2)
        for n, target in enumerate(("/{{.Task.Slot}}", "/v2", "/v3"), 1)
    )
    places = {
        "/{{.Task.Slot}}": MountedVolume("/csi/a/published", is_block=False),
        "/v2": MountedVolume("/csi/b/published", is_block=True),
        "/v3": MountedVolume("/csi/c/published", is_block=True),
    }
    host = container_create_args(
        task(ContainerSpec(image="web:1", mounts=mounts)), NODE, places
    ).body.host_config
    assert host.mounts == (Mount(type="bind", source="/csi/a/published", target="/3"),)
    assert [
        (each.path_on_host, each.path_in_container, each.cgroup_permissions)
        for each in host.devices or ()
    ] == [("/csi/b/published", "/v2", "r"), ("/csi/c/published", "/v3", "rw")]


@pytest.mark.parametrize(("limit", "soft_limit"), [(0, 64), (32, 32), (128, 64)])
def test_the_soft_memory_limit_never_exceeds_the_limit(limit: int, soft_limit: int) -> None:
    resources = ResourceRequirements(
        limits=Resources(memory_bytes=limit), reservations=Resources(memory_bytes=64)
    )
    assert (
        container_create_args(task(resources=resources), NODE).body.host_config.memory_reservation
        == soft_limit
    )


@pytest.mark.parametrize("overlays", [0, 1])
def test_published_ports_reach_a_task_on_a_network_of_its_node_and_open_nothing_else(
    overlays: int,
) -> None:
    overlay = NetworkAttachment(network_id="n2", addresses=("10.0.1.5/24",))
    networks = (NetworkAttachment(network_id="n1"), *[overlay] * overlays)
    made = replace(task(), networks_attachments=networks, ports=(PortConfig(target_port=80),))
    *_, last = container_create_args(made, NODE).attachments
    assert (last.network_name, last.priority, last.options) == ("bridge", 1, {ISOLATED: "true"})
