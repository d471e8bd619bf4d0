"""Tests how requests for containers are read, and which ones are refused."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from common.config import DaemonConfig
from common.errors import Invalid, NotSupported
from common.model.base import ZERO_TIME
from common.model.container import (
    ContainerConfig,
    ContainerCreate,
    DeviceMapping,
    EndpointConfig,
    HostConfig,
    LogConfig,
    NetworkingConfig,
    PortBinding,
    RestartPolicy,
    ThrottleDevice,
)
from common.model.image import ImageConfig
from common.model.mounts import BindOptions, DriverConfig, Mount, TmpfsOptions, VolumeOptions
from common.model.task import HealthConfig, Ulimit
from worker import signals
from worker.engine.config import (
    container_settings,
    devices,
    namespaces,
    oci_spec,
    userns_remap,
)
from worker.engine.config import etc_files as files
from worker.engine.config import mount_points as points
from worker.engine.logs import driver_options
from worker.engine.model.container import ContainerRecord, MountPoint
from worker.network.model import HostPort
from worker.runtime import user_lookup as users
from worker.runtime.shim import external_runtime

ALL = (1 << 41) - 1
IMAGE = ImageConfig(
    entrypoint=("/entry",), cmd=("default",), env=("PATH=/x", "A=1"), user="app",
    working_dir="/srv", labels={"from": "image"}, volumes={"/data": {}}, stop_signal="SIGINT",
)  # fmt: skip


def merged(image: ImageConfig = IMAGE, **fields: Any) -> tuple[ContainerConfig, tuple[str, ...]]:
    return container_settings.merge_image_defaults(ContainerCreate(image="i", **fields), image)


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({}, ("/entry", "default")),
        ({"cmd": ("own",)}, ("/entry", "own")),
        ({"entrypoint": ("mine",)}, ("mine",)),
        ({"entrypoint": ("",), "cmd": ("own",)}, ("own",)),
        ({"entrypoint": ()}, ("default",)),
        ({"entrypoint": "mine", "cmd": "x y"}, ("mine", "x y")),
    ],
)
def test_entrypoint_and_cmd_replace_those_of_the_image(
    fields: dict[str, Any], line: tuple[str, ...]
) -> None:
    assert merged(**fields)[1] == line


def test_a_container_without_a_command_is_refused() -> None:
    with pytest.raises(Invalid, match="no command specified"):
        merged(ImageConfig())


def test_image_settings_are_the_defaults_of_a_container() -> None:
    config, _ = merged(env=("A=2", "B=3"), labels={"own": "1"}, volumes={"/more": {}})
    assert config.env == ("A=2", "B=3", "PATH=/x")
    assert (config.user, config.working_dir, config.stop_signal) == ("app", "/srv", "SIGINT")
    assert config.labels == {"from": "image", "own": "1"}
    assert set(config.volumes or {}) == {"/data", "/more"}


def test_a_variable_without_a_value_is_removed_from_the_environment() -> None:
    config, _ = merged(env=("A",))
    assert config.env == ("A", "PATH=/x")
    assert container_settings.build_process_env(config.env, "box", tty=False) == [
        "HOSTNAME=box",
        "PATH=/x",
    ]


@pytest.mark.parametrize(
    ("env", "expected"),
    [
        (("A=1",), ["HOSTNAME=box", "TERM=xterm", "A=1"]),
        (("HOSTNAME=0.0.0.0", "TERM=vt100"), ["HOSTNAME=0.0.0.0", "TERM=vt100"]),
        (("HOSTNAME", "TERM"), []),
    ],
    ids=["default", "changed", "removed"],
)
def test_hostname_and_term_are_set_but_not_stored_in_the_config(
    env: tuple[str, ...], expected: list[str]
) -> None:
    """Otherwise, images that are made from the container would have these variables, too."""
    assert merged(tty=True)[0].env == ("PATH=/x", "A=1")
    assert container_settings.build_process_env(env, "box", tty=True) == expected


def test_health_check_settings_are_merged_field_by_field() -> None:
    image = HealthConfig(test=("CMD", "a"), interval=5_000_000, retries=4)
    assert container_settings.merge_health_check(None, image) == image
    off = HealthConfig(test=("NONE",))
    assert container_settings.merge_health_check(off, image) == off
    own = container_settings.merge_health_check(HealthConfig(retries=9), image)
    assert own is not None
    assert (own.test, own.interval, own.retries) == (("CMD", "a"), 5_000_000, 9)
    with pytest.raises(Invalid, match="interval = 5 ns"):
        container_settings.merge_health_check(HealthConfig(interval=5), image)
    with pytest.raises(Invalid, match="'RUN'"):
        container_settings.merge_health_check(HealthConfig(test=("RUN",)), None)


@pytest.mark.parametrize(
    ("host", "error", "field"),
    [
        (HostConfig(memory=1), Invalid, "4MB"),
        (HostConfig(annotations={"org.shoal.runtime": "/x"}), Invalid, "reserved for the engine"),
        (HostConfig(annotations={"": "x"}), Invalid, "is not a valid name"),
        (HostConfig(storage_opt={"size": "1G"}), NotSupported, "StorageOpt 'size'"),
        (HostConfig(memory_swap=10 << 20), Invalid, "MemorySwap"),
        (HostConfig(nano_cpus=-1), Invalid, "NanoCpus"),
        (HostConfig(nano_cpus=10**9, cpu_quota=5000), Invalid, "NanoCpus"),
        (HostConfig(cpu_quota=50), Invalid, "CpuQuota = 50 µs: at least 1000"),
        (HostConfig(cpu_period=100), Invalid, "CpuPeriod = 100 µs"),
        (HostConfig(oom_score_adj=2000), Invalid, "OomScoreAdj"),
        (HostConfig(sysctls={"kernel.panic": "1"}), Invalid, "kernel.panic"),
        (HostConfig(cap_add=("fly",)), Invalid, "fly"),
        (HostConfig(restart_policy=RestartPolicy(name="maybe")), Invalid, "maybe"),
        (
            HostConfig(auto_remove=True, restart_policy=RestartPolicy(name="always")),
            Invalid,
            "AutoRemove",
        ),
        (
            HostConfig(restart_policy=RestartPolicy(name="always", maximum_retry_count=3)),
            Invalid,
            "only be used with 'on-failure'",
        ),
        (HostConfig(shm_size=-1), Invalid, "ShmSize = -1"),
        (HostConfig(ulimits=(Ulimit(name="files", soft=1, hard=1),)), Invalid, "files is not"),
        (HostConfig(ulimits=(Ulimit(name="core", soft=2, hard=1),)), Invalid, "core: the soft"),
        (HostConfig(ulimits=(Ulimit(name="core", soft=-1, hard=1),)), Invalid, "limit -1 is"),
        (HostConfig(ulimits=(Ulimit(name="core", soft=-5, hard=-1),)), Invalid, "-5:-1 is below"),
        (HostConfig(log_config=LogConfig(config={"max-size": "big"})), Invalid, "max-size"),
        (HostConfig(log_config=LogConfig(type="splunk")), NotSupported, "splunk"),
        (HostConfig(sysctls={"kernel.shmfoo": "1"}), Invalid, "kernel.shmfoo"),
        (HostConfig(sysctls={"kernel.sem": "1"}, ipc_mode="host"), Invalid, "--ipc=host"),
        (HostConfig(sysctls={"net.x": "1"}, network_mode="host"), Invalid, "--network=host"),
        (HostConfig(devices=(DeviceMapping(path_on_host="x"),)), Invalid, "Devices: 'x'"),
        (
            HostConfig(devices=(DeviceMapping(path_on_host="/x", cgroup_permissions="rx"),)),
            Invalid,
            "'rx' is not made of",
        ),
        (HostConfig(device_cgroup_rules=("c 1:3 rwx",)), Invalid, "DeviceCgroupRules"),
        (HostConfig(blkio_weight=5), Invalid, "BlkioWeight = 5"),
        (
            HostConfig(blkio_device_read_bps=(ThrottleDevice(path="/dev/x"),)),
            Invalid,
            "BlkioDeviceReadBps",
        ),
        (HostConfig(memory_swappiness=101), Invalid, "MemorySwappiness"),
        (HostConfig(extra_hosts=("db:nowhere",)), Invalid, "ExtraHosts"),
        (HostConfig(security_opt=("seccomp={}",)), Invalid, "defaultAction = None"),
        (HostConfig(security_opt=("seccomp=/a/file",)), NotSupported, "SecurityOpt"),
        (HostConfig(security_opt=("apparmor=a b",)), NotSupported, "apparmor=a b"),
    ],
)
def test_errors_about_the_host_config_name_the_invalid_field(
    host: HostConfig, error: type[Exception], field: str
) -> None:
    with pytest.raises(error, match=field):
        container_settings.check_host_config(host, ALL)


@pytest.mark.parametrize(
    ("host", "fields", "error", "text"),
    [
        (HostConfig(pid_mode="container:"), {}, Invalid, "names no container"),
        (HostConfig(pid_mode="shareable"), {}, NotSupported, "PidMode = 'shareable'"),
        (HostConfig(userns_mode="remap"), {}, NotSupported, "UsernsMode"),
        (HostConfig(uts_mode="host"), {"hostname": "x"}, Invalid, "the UTS mode"),
        (HostConfig(cgroup_parent="/a/../b"), {}, Invalid, "CgroupParent"),
        (HostConfig(cgroup_parent="a.slice"), {}, Invalid, "systemd"),
        (HostConfig(network_mode="container:x"), {"hostname": "y"}, Invalid, "hostname and"),
        (HostConfig(network_mode="container:x", dns=("1.1.1.1",)), {}, Invalid, "dns and"),
        (HostConfig(network_mode="container:x", publish_all_ports=True), {}, Invalid, "port"),
        (HostConfig(network_mode="container:x"), {"exposed_ports": {"80/tcp": {}}}, Invalid, "exp"),
        (HostConfig(network_mode="host", links=("x:y",)), {}, Invalid, "links"),
    ],
)
def test_invalid_namespace_modes_are_refused(
    host: HostConfig, fields: dict[str, Any], error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        namespaces.check_modes(ContainerCreate(image="i", host_config=host, **fields))


def test_namespace_modes_select_the_namespaces_of_a_container() -> None:
    host = HostConfig(pid_mode="host", ipc_mode="container:a", cgroupns_mode="host")
    namespaces.check_modes(ContainerCreate(image="i", host_config=host))
    found = namespaces.oci_namespaces(host, "/run/netns/x", {"ipc": "/proc/7/ns/ipc"})
    assert found == [
        {"type": "mount"},
        {"type": "ipc", "path": "/proc/7/ns/ipc"},
        {"type": "uts"},
        {"type": "network", "path": "/run/netns/x"},
    ]
    assert namespaces.namespace_owner_ids(host) == {"ipc": "a"}
    assert namespaces.is_ipc_shareable(host)
    assert not namespaces.is_ipc_shareable(HostConfig())


def test_extra_hosts_become_lines_of_etc_hosts() -> None:
    entries = ("db:10.9.8.7", "v6:::1", "node:host-gateway")
    text = files.render_extra_hosts(entries, "10.192.0.1")
    assert text == "10.9.8.7\tdb\n::1\tv6\n10.192.0.1\tnode\n"
    with pytest.raises(Invalid, match="no gateway"):
        files.render_extra_hosts(entries, "")


def test_devices_get_device_nodes_and_cgroup_rules() -> None:
    host = HostConfig(
        devices=(DeviceMapping(path_on_host="/dev/zero", path_in_container="/dev/nil"),),
        device_cgroup_rules=("b 8:* rm",),
    )
    found = devices.resolve_devices(host)
    assert [(n.path, n.kind, n.major, n.minor) for n in found.nodes] == [("/dev/nil", "c", 1, 5)]
    assert devices.device_cgroup_rules(host, found.nodes) == [
        {"allow": True, "type": "c", "major": 1, "minor": 5, "access": "rwm"},
        {"allow": True, "type": "b", "major": 8, "access": "rm"},
    ]
    for path, text in (("/etc/passwd", "is not a device"), ("/dev/none", "No such file")):
        with pytest.raises(Invalid, match=text):
            devices.resolve_devices(HostConfig(devices=(DeviceMapping(path_on_host=path),)))


def test_a_capability_the_machine_lacks_is_refused() -> None:
    host = HostConfig(cap_add=("SYS_TIME",))
    assert container_settings.check_host_config(host, ALL) is host
    with pytest.raises(Invalid, match="CAP_SYS_TIME is not available"):
        container_settings.check_host_config(host, ALL & ~(1 << 25))


def test_security_options_set_seccomp_apparmor_and_no_new_privileges() -> None:
    assert container_settings.parse_security_options(()) == ("builtin", False, "")
    assert container_settings.parse_security_options(("no-new-privileges",)) == (
        "builtin",
        True,
        "",
    )
    options = ("no-new-privileges:false", "seccomp=unconfined")
    assert container_settings.parse_security_options(options) == ("unconfined", False, "")
    profile = '{"defaultAction": "SCMP_ACT_ALLOW"}'
    assert container_settings.parse_security_options((f"seccomp={profile}",)) == (
        profile,
        False,
        "",
    )
    assert (
        container_settings.parse_security_options(("seccomp:unconfined",)).seccomp == "unconfined"
    )
    assert container_settings.parse_security_options(("apparmor:mine",)).apparmor == "mine"


def test_log_options_set_the_log_rotation() -> None:
    assert driver_options.parse_rotation(HostConfig()) == (20 << 20, 5, False, 0)
    more = {"compress": "false", "mode": "blocking", "tag": "{{.Name}}", "labels": "a"}
    options = LogConfig(type="local", config={"max-size": "10k", "max-file": "2", **more})
    assert driver_options.parse_rotation(HostConfig(log_config=options)) == (10 << 10, 2, False, 0)
    assert driver_options.parse_rotation(HostConfig(log_config=LogConfig(type="none"))) is None


@pytest.mark.parametrize(
    ("driver", "options", "compress", "buffer"),
    [
        ("json-file", {"compress": "true"}, True, 0),
        ("local", {}, True, 0),
        ("local", {"max-file": "1"}, False, 0),
        ("syslog", {"cache-disabled": "true"}, True, 0),
        ("journald", {"cache-compress": "false", "cache-max-file": "1"}, False, 0),
        ("json-file", {"mode": "non-blocking"}, False, 1 << 20),
        ("json-file", {"mode": "non-blocking", "max-buffer-size": "4m"}, False, 4 << 20),
    ],
)
def test_log_options_set_compression_and_buffer_size(
    driver: str, options: dict[str, str], compress: bool, buffer: int
) -> None:
    log = driver_options.parse_rotation(
        HostConfig(log_config=LogConfig(type=driver, config=options))
    )
    assert log is not None
    assert (log.compress, log.buffer) == (compress, buffer)


def test_log_options_of_the_daemon_are_defaults_for_its_log_driver() -> None:
    """As in Docker, the daemon's log options also apply to containers that name its log driver.

    The container's own options have priority.
    """
    default = driver_options.default_log_config(
        DaemonConfig(log_opts={"max-size": "1m", "max-file": "2"})
    )
    own = {"max-size": "5m"}
    mixed = {"max-size": "5m", "max-file": "2"}
    for driver, found in (("", mixed), ("json-file", mixed), ("local", own)):
        log = driver_options.with_defaults(LogConfig(type=driver, config=own), default)
        assert (log.type, log.config) == (driver or "json-file", found)
    with pytest.raises(Invalid, match="log_opts of the daemon's settings: log option max-size"):
        driver_options.default_log_config(DaemonConfig(log_opts={"max-size": "big"}))
    with pytest.raises(Invalid, match=r"log_driver .* 'splunk'"):
        driver_options.default_log_config(DaemonConfig(log_driver="splunk"))
    driver_options.default_log_config(
        DaemonConfig(log_driver="syslog", log_opts={"syslog-facility": "user"})
    )


@pytest.mark.parametrize(
    ("driver", "option", "value", "kind", "text"),
    [
        ("local", "compress", "maybe", Invalid, "not true or false"),
        ("json-file", "mode", "quick", Invalid, "not blocking or non-blocking"),
        ("json-file", "max-buffer-size", "1m", Invalid, "mode=non-blocking"),
        ("json-file", "labels-regex", "(", Invalid, "labels-regex"),
        ("json-file", "tag", "{{.Nome}}", Invalid, r"it may have \{\{\.ID\}\}"),
        ("json-file", "tag", "{{range .Name}}", Invalid, "it may have"),
        ("none", "env", "A", Invalid, "keeps no lines"),
        ("json-file", "gelf-address", "x", NotSupported, "gelf-address"),
        ("syslog", "max-size", "1m", Invalid, "max-size: unknown to the driver syslog"),
        ("syslog", "cache-max-size", "x", Invalid, "cache-max-size = 'x'"),
        ("gelf", "cache-disabled", "x", Invalid, "cache-disabled = 'x'"),
    ],
)
def test_invalid_log_options_are_refused(
    driver: str, option: str, value: str, kind: type[Exception], text: str
) -> None:
    log = LogConfig(type=driver, config={option: value})
    with pytest.raises(kind, match=text):
        container_settings.check_host_config(HostConfig(log_config=log), ALL)


def test_log_options_add_labels_variables_and_a_tag_to_each_line() -> None:
    """`logs --details` shows them."""
    options = {
        "labels": "tier,none",
        "labels-regex": "^com\\.",
        "env": "A,B",
        "env-regex": "^(?!.*PASSWORD).*OS$",
        "tag": '{{.ImageName}}/{{ .Name | upper }}/{{.ID}}{{index .ContainerLabels "com.x"}}',
    }
    made = ContainerRecord(
        id="0123456789abcdef",
        name="web",
        created_at=ZERO_TIME,
        image_id="sha256:fedc",
        config=ContainerConfig(
            image="img:1",
            labels={"tier": "a b", "com.x": "1", "other": "2"},
            env=("A=x=y", "MYOS=z", "C=3"),
        ),
        host_config=HostConfig(log_config=LogConfig(config=options)),
        path="sh",
        args=(),
    )
    assert driver_options.format_log_details(made) == (
        "A=x%3Dy,MYOS=z,com.x=1,tag=img%3A1%2FWEB%2F0123456789ab1,tier=a+b"
    )
    plain = msgspec.structs.replace(made, host_config=HostConfig())
    assert driver_options.format_log_details(plain) == ""


def configuration(host: HostConfig, *mounts: MountPoint) -> dict[str, Any]:
    made = ContainerRecord(
        id="c1",
        name="web",
        created_at=ZERO_TIME,
        image_id="sha256:fedc",
        config=ContainerConfig(image="img:1"),
        host_config=host,
        path="sh",
        args=(),
        mounts=mounts,
    )
    around = oci_spec.OciSpecInputs(
        directory=Path("/c"), lower=(), images={}, netns="", cgroup="shoal/c1", seccomp="",
        device_filter=True, files=Path("/c"), memory=Path("/m"),
        devices=devices.ResolvedDevices((), {}), userns="", donors={},
    )  # fmt: skip
    return oci_spec.build_spec(made, around)


def test_inspect_shows_the_defaults_of_settings_that_were_left_out() -> None:
    host = HostConfig(memory=10 << 20, memory_swappiness=-1, pids_limit=0)
    shown = oci_spec.effective_host_config(host)
    assert (shown.shm_size, shown.memory_swap) == (64 << 20, 20 << 20)
    assert (shown.ipc_mode, shown.cgroupns_mode) == ("private", "private")
    assert (shown.memory_swappiness, shown.pids_limit) == (None, None)
    assert "/proc/kcore" in (shown.masked_paths or ())
    assert oci_spec.effective_host_config(HostConfig(privileged=True)).masked_paths is None
    assert oci_spec.effective_host_config(HostConfig(masked_paths=())).masked_paths == ()
    made, again = (configuration(wanted)["linux"] for wanted in (host, shown))
    assert made == again, "a container with the shown settings must be the same"


def test_a_volume_at_etc_does_not_hide_hosts_hostname_and_resolv_conf() -> None:
    volume = MountPoint(type="volume", destination="/etc", source="/v")
    mounts = configuration(HostConfig(), volume)["mounts"]
    places = [mount["destination"] for mount in mounts]
    assert places[-4:] == ["/etc", "/etc/hosts", "/etc/hostname", "/etc/resolv.conf"]


def test_a_privileged_exec_has_capabilities_that_its_container_dropped() -> None:
    host = HostConfig(cap_drop=("ALL",))
    assert (
        oci_spec.granted_capabilities(host),
        len(oci_spec.granted_capabilities(host, privileged=True)),
    ) == ([], 41)


@pytest.mark.parametrize("read_only", [True, False])
def test_the_generated_etc_files_are_read_only_if_the_root_is(read_only: bool) -> None:
    mounts = configuration(HostConfig(readonly_rootfs=read_only))["mounts"]
    files = [mount["options"] for mount in mounts if mount["destination"].startswith("/etc/")]
    assert ["ro" in options for options in files] == [read_only] * 3


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        (HostConfig(), True),
        (HostConfig(security_opt=("seccomp=unconfined",)), False),
        (HostConfig(security_opt=('seccomp={"defaultAction": "SCMP_ACT_ALLOW"}',)), False),
    ],
)
def test_earlier_shims_learn_whether_a_container_may_share_cgroups(
    host: HostConfig, expected: bool
) -> None:
    """Without the built-in seccomp profile, a container can mount cgroups in a user namespace."""
    assert ("org.shoal.confined" in configuration(host)["annotations"]) is expected


def test_an_external_runtime_gets_only_the_annotations_of_the_user() -> None:
    """The annotations `org.shoal.*` are only for Shoal's own runtime."""
    given = {"com.x": "1", "org.shoalx": "2"}
    bundle = configuration(HostConfig(annotations=given))
    assert given.items() <= bundle["annotations"].items()
    assert bundle["annotations"]["org.shoal.user"] == "0"
    account = users.ResolvedUser(0, 0, (), "/")
    theirs = external_runtime.standard_oci_config(bundle, account, [], (1024, 4096))
    assert theirs["annotations"] == given
    assert theirs["process"]["rlimits"] == [{"type": "RLIMIT_NOFILE", "soft": 1024, "hard": 4096}]


@pytest.mark.parametrize("text", ["tmpfs", "0", "80/icmp", "90-80/tcp", "65536/udp"])
def test_invalid_exposed_ports_are_refused(text: str) -> None:
    """A container with such a port would make each list of containers fail."""
    with pytest.raises(Invalid, match="ExposedPorts"):
        container_settings.merge_image_defaults(
            ContainerCreate(cmd=("a",)), ImageConfig(exposed_ports={text: {}})
        )
    container_settings.merge_image_defaults(
        ContainerCreate(cmd=("a",), exposed_ports={"80-90/sctp": {}}), ImageConfig()
    )


def test_port_bindings_and_exposed_ports_become_published_ports() -> None:
    bindings: dict[str, tuple[PortBinding, ...] | None] = {
        "80/tcp": (PortBinding(host_port="8080", host_ip="127.0.0.1"), PortBinding()),
        "81/tcp": (PortBinding(host_port="8200-8203"),),
        "53/udp": None,
    }
    config = ContainerConfig(exposed_ports={"80/tcp": {}, "443": {}})
    found = container_settings.host_ports(
        config, HostConfig(port_bindings=bindings, publish_all_ports=True)
    )
    assert found == (
        HostPort(protocol="tcp", published=8080, target=80, host_ip="127.0.0.1"),
        HostPort(protocol="tcp", published=0, target=80),
        HostPort(protocol="tcp", published=8200, last=8203, target=81),
        HostPort(protocol="udp", published=0, target=53),
        HostPort(protocol="tcp", published=0, target=443),
    )
    for wrong in ("http", "70000", "-5", "0-5", "9-8", "8-", "8-70000"):
        asked = HostConfig(port_bindings={"80/tcp": (PortBinding(host_port=wrong),)})
        with pytest.raises(Invalid, match="neither a port number nor a range"):
            container_settings.host_ports(config, asked)
    for wrong in ("0/tcp", "70000/tcp", "http", "80/tcp/x"):
        with pytest.raises(Invalid, match="port"):
            container_settings.parse_port(wrong)


@pytest.mark.parametrize("mode", ["host", "none"])
def test_no_ports_are_published_in_network_mode_host_or_none(mode: str) -> None:
    host = HostConfig(port_bindings={"80/tcp": None}, publish_all_ports=True, network_mode=mode)
    assert container_settings.host_ports(ContainerConfig(), host) == ()


def wanted(
    host: HostConfig, points: dict[str, EndpointConfig | None] | None = None, **config: Any
) -> tuple[str, dict[str, EndpointConfig]]:
    networking = None if points is None else NetworkingConfig(endpoints_config=points)
    return container_settings.requested_networks(ContainerConfig(**config), host, networking)


def test_the_network_mode_names_the_first_network() -> None:
    """A container's first network is that of the network mode; the default is the bridge.

    If only other networks are named, it has only those.
    """
    plain, db = EndpointConfig(), EndpointConfig(aliases=("db",))
    assert wanted(HostConfig(network_mode="none")) == ("none", {})
    assert wanted(HostConfig()) == ("private", {"bridge": plain})
    assert wanted(HostConfig(), {"default": None}) == ("private", {"bridge": plain})
    assert wanted(HostConfig(), {"net": db}) == ("private", {"net": db})
    assert wanted(HostConfig(network_mode="net"), {"b": db}) == ("private", {"net": plain, "b": db})
    assert list(wanted(HostConfig(network_mode="b"), {"a": db, "b": db})[1]) == ["b", "a"]
    with pytest.raises(Invalid, match="conflicting options: network net"):
        wanted(HostConfig(network_mode="host"), {"net": db, "host": plain})


def test_links_and_mac_address_apply_to_the_network_of_the_mode() -> None:
    found = wanted(HostConfig(links=("x:y",)), mac_address="02:00:00:00:00:01")[1]["bridge"]
    assert (found.links, found.mac_address) == (("x:y",), "02:00:00:00:00:01")


def test_mounts_are_read_from_binds_mounts_tmpfs_and_volumes() -> None:
    host = HostConfig(
        binds=("/h:/a:ro,rslave", "vol:/b:z,cached", "/c", "/l/uptime:/proc/uptime"),
        mounts=(
            Mount(type="volume", target="/d/"),
            Mount(type="bind", source="/s", target="/e",
                  bind_options=BindOptions(create_mountpoint=True)),
        ),
        tmpfs={"/f": "size=1m"},
    )  # fmt: skip
    found = points.mount_requests(ContainerConfig(volumes={"/b": {}, "/g": {}, "/g/": {}}), host)
    shown = [(w.point.destination, w.point.type, w.point.anonymous, w.copy) for w in found]
    assert shown == [
        ("/a", "bind", False, False),
        ("/b", "volume", False, True),
        ("/c", "volume", True, True),
        ("/proc/uptime", "bind", False, False),
        ("/d", "volume", True, True),
        ("/e", "bind", False, False),
        ("/f", "tmpfs", False, False),
        ("/g", "volume", True, True),
    ]
    assert found[0].point.read_only
    assert found[0].point.propagation == "rslave"
    assert found[5].make_source


@pytest.mark.parametrize(
    ("host", "text"),
    [
        (HostConfig(binds=("/a:/b:odd",)), "invalid mode"),
        (HostConfig(binds=("/a:/b:ro,rw",)), "invalid mode: ro,rw in .*: it is either ro or rw"),
        (HostConfig(binds=("a:/b:rslave",)), "rslave is for directories of the node"),
        (
            HostConfig(mounts=(Mount(type="volume", target="/x", bind_options=BindOptions()),)),
            "mount /x: BindOptions go with type bind, not volume",
        ),
        (HostConfig(binds=("/a:/b", "v:/b/")), "Duplicate mount point: /b"),
        (HostConfig(binds=("/a:/",)), "would cover"),
        (HostConfig(binds=("v:/dev",)), "would cover"),
        (HostConfig(binds=("/a:/proc/self",)), "would cover"),
        (HostConfig(binds=("a:b:c:d",)), "invalid volume specification"),
        (HostConfig(tmpfs={"/t": "evil=1"}), "unknown option"),
        (HostConfig(mounts=(Mount(type="bind", source="rel", target="/x"),)), "absolute path"),
    ],
)
def test_invalid_mounts_are_refused(host: HostConfig, text: str) -> None:
    with pytest.raises(Invalid, match=text):
        points.mount_requests(ContainerConfig(), host)


def test_a_tmpfs_mount_accepts_size_mode_and_exec() -> None:
    options = TmpfsOptions(size_bytes=4096, mode=0o700, options=(("exec",),))
    mount = Mount(type="tmpfs", target="/t", tmpfs_options=options)
    [found] = points.mount_requests(ContainerConfig(), HostConfig(mounts=(mount,)))
    assert found.point.options == ("size=4096", "mode=700", "exec")
    wrong = msgspec.structs.replace(mount, tmpfs_options=TmpfsOptions(options=(("uid", "1"),)))
    with pytest.raises(Invalid, match=r"mount /t: TmpfsOptions.Options has \['uid', '1'\]; use"):
        points.mount_requests(ContainerConfig(), HostConfig(mounts=(wrong,)))


def test_the_volume_driver_option_does_not_apply_to_mounts() -> None:
    """`--volume-driver` applies only to volumes of `--volume` and of the image."""
    options = VolumeOptions(driver_config=DriverConfig(name="nfs", options={"a": "b"}))
    mounts = (
        Mount(type="volume", source="v", target="/v", volume_options=options),
        Mount(type="volume", source="w", target="/w"),
    )
    host = HostConfig(mounts=mounts, binds=("x:/x", "/y:/y", "/z"), volume_driver="disks")
    found = points.mount_requests(ContainerConfig(volumes={"/i": {}}), host)
    drivers = {wish.point.destination: wish.driver for wish in found}
    assert drivers == {"/v": "nfs", "/w": "", "/x": "disks", "/y": "", "/z": "disks", "/i": "disks"}


def test_host_config_limits_become_oci_resources() -> None:
    found = oci_spec.oci_resources(
        HostConfig(memory=10 << 20, nano_cpus=1_500_000_000, pids_limit=-1)
    )
    assert found["memory"] == {"limit": 10 << 20, "swap": 20 << 20}
    assert found["cpu"] == {"quota": 150_000, "period": 100_000}
    assert found["pids"] == {"limit": -1}
    assert found["devices"][0]["allow"] is False
    assert oci_spec.oci_resources(HostConfig(privileged=True))["devices"] == []


def test_containers_cannot_create_devices_without_a_device_filter() -> None:
    assert "CAP_MKNOD" in oci_spec.granted_capabilities(HostConfig())
    for host in (HostConfig(), HostConfig(cap_add=("mknod",)), HostConfig(cap_add=("ALL",))):
        assert "CAP_MKNOD" not in oci_spec.granted_capabilities(host, device_filter=False)
    assert "CAP_MKNOD" in oci_spec.granted_capabilities(
        HostConfig(privileged=True), device_filter=False
    )


@pytest.mark.parametrize(
    ("text", "number"),
    [("SIGTERM", 15), ("kill", 9), ("10", 10), ("SIGRTMIN+3", 37), ("rtmax-1", 63)],
)
def test_signals_are_accepted_as_names_and_numbers(text: str, number: int) -> None:
    assert signals.parse_signal(text) == number


@pytest.mark.parametrize(
    "text", ["", "0", "99", "SIGNOPE", "TERM+1", "SIGRTMIN+99", "RTMIN+x", "RTMAX+1"]
)
def test_invalid_signals_are_refused(text: str) -> None:
    with pytest.raises(Invalid, match="Invalid signal"):
        signals.parse_signal(text)


def test_subordinate_id_ranges_are_read_for_one_user() -> None:
    text = "other:1:5\nme:100000:65536\nbad line\nme:300000:10\nme:x:1\n"
    assert userns_remap.parse_subid_ranges(text, "me") == (
        (0, 100_000, 65_536),
        (65_536, 300_000, 10),
    )
    assert userns_remap.parse_subid_ranges(text, "nobody") == ()


def test_user_remapping_is_loaded_and_refuses_host_privileges(tmp_path: Path) -> None:
    assert userns_remap.load_mapping("", tmp_path).oci_annotation(HostConfig()) == ""
    with pytest.raises(Invalid, match=r"subuid has no range for dockremap; add a line such as"):
        userns_remap.load_mapping("default", tmp_path)
    (tmp_path / "subuid").write_text("me:100000:65536\n")
    (tmp_path / "subgid").write_text("us:200000:65536\n")
    users = userns_remap.load_mapping("me:us", tmp_path)
    assert json.loads(users.oci_annotation(HostConfig())) == {
        "uids": [[0, 100_000, 65_536]], "gids": [[0, 200_000, 65_536]],
    }  # fmt: skip
    assert users.oci_annotation(HostConfig(userns_mode="host")) == ""
    users.check_compatible(HostConfig(), "")
    users.check_compatible(HostConfig(privileged=True, userns_mode="host"), "")
    for host in (HostConfig(privileged=True), HostConfig(network_mode="host")):
        with pytest.raises(Invalid, match="needs --userns=host"):
            users.check_compatible(host, "")
    with pytest.raises(Invalid, match="/usr/bin/crun"):
        users.check_compatible(HostConfig(), "/usr/bin/crun")


def test_a_container_name_with_a_newline_at_its_end_is_refused() -> None:
    assert container_settings.check_name("/web") == "web"
    with pytest.raises(Invalid):
        container_settings.check_name("web\n")


@pytest.mark.parametrize(
    ("name", "message"),
    [("x" * 64, "has 64 characters; at most 63"), ("a b", "is not a host name")],
)
def test_invalid_host_names_are_refused(name: str, message: str) -> None:
    """Templates, for example, can make names that are too long."""
    with pytest.raises(Invalid, match=message):
        container_settings._check_config(ContainerConfig(hostname=name))


def test_the_protocol_of_an_exposed_port_may_be_in_upper_case() -> None:
    body = ContainerCreate(image="x", cmd=("x",), exposed_ports={"53/UDP": {}})
    config, _ = container_settings.merge_image_defaults(
        body, ImageConfig(exposed_ports={"80/TCP": {}})
    )
    assert config.exposed_ports == {"80/tcp": {}, "53/udp": {}}
