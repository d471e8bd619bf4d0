"""Tests the requests of commands for containers, and how they use the answers."""

import shlex
from pathlib import Path
from typing import Any

import click
import pytest

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.client.hosts import default_host
from cli.commands.containers import container_run, container_stats
from cli.flags import cluster_volume, container_create, flag_types, network, resource_limits
from cli.output.command_helpers import explicit_flags as given
from tests.unit.cli.fake_daemon import invoke


def test_limit_options_set_the_fields_of_the_api() -> None:
    flags = {"memory": 1 << 20, "cpus": 500_000_000, "restart": "on-failure:3"}
    assert resource_limits.parse_limits(flags) == {
        "Memory": 1 << 20,
        "NanoCpus": 500_000_000,
        "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3},
    }


@pytest.mark.parametrize("text", ["sometimes", "always:3", "on-failure:x", "on-failure:"])
def test_an_invalid_restart_policy_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="write no, always"):
        flag_types.parse_restart_policy(text)


def test_run_options_set_the_fields_of_the_api() -> None:
    flags: dict[str, Any] = {
        "image": "web:1",
        "command": ("sh", "-c", "true"),
        "env": ("A=b",),
        "publish": ("127.0.0.1:8080:80", "53/udp"),
        "device": ("/dev/fuse:r",),
        "remove": True,
        "memory": 1 << 20,
        "restart": "always",
        "annotation": ("com.x=1",),
        "blkio_weight": 300,
        "log_opt": ("tag={{.Name}}", "max-size=1m"),
    }
    asked = container_create.build_create_request(flags, {}, streams=("stdout", "stderr"))
    host = asked["HostConfig"]
    assert (asked["Image"], asked["Cmd"], asked["Env"]) == ("web:1", ["sh", "-c", "true"], ["A=b"])
    assert host["PortBindings"] == {
        "80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}],
        "53/udp": [{"HostIp": "", "HostPort": ""}],
    }
    assert asked["ExposedPorts"] == {"80/tcp": {}, "53/udp": {}}
    assert host["Devices"] == [
        {"PathOnHost": "/dev/fuse", "PathInContainer": "/dev/fuse", "CgroupPermissions": "r"}
    ]
    assert host["RestartPolicy"]["Name"] == "always"
    assert host["LogConfig"] == {
        "Type": "",
        "Config": {"tag": "{{.Name}}", "max-size": "1m"},
    }
    assert (host["Annotations"], host["BlkioWeight"]) == ({"com.x": "1"}, 300)
    assert (host["AutoRemove"], host["Memory"]) == (True, 1 << 20)


def test_create_has_docker_s_options_for_limits_and_health_checks(tmp_path: Path) -> None:
    (tmp_path / "labels").write_text("# why\nfrom=file\nboth=file\n")
    words = (
        "--memory-swap", "-1", "--cpuset-cpus", "0", "--cpu-quota", "5000", "--oom-score-adj", "5",
        "--device-read-bps", "/dev/sda:1m", "--blkio-weight-device", "/dev/sda:20", "--expose", "9",
        "--health-retries", "2", "--health-start-period", "1s", "--stop-timeout", "3", "--dns-opt",
        "ndots:1", "--mac-address", "02:42:ac:11:00:09", "-h", "host", "--cgroupns", "private",
        "--label-file", str(tmp_path / "labels"), "-l", "both=flag", "--storage-opt", "size=1g",
        "--restart", "always", "box", "-h",
    )  # fmt: skip
    with container_run.create.make_context("create", list(words)) as ctx:
        asked = container_create.build_create_request(given(ctx), {}, ("stdout",))
    host = asked.pop("HostConfig")
    assert {name: host[name] for name in host if name not in ("MemorySwap", "CpuQuota")} == {
        "CgroupnsMode": "private",
        "CpusetCpus": "0",
        "DnsOptions": ["ndots:1"],
        "OomScoreAdj": 5,
        "StorageOpt": {"size": "1g"},
        "BlkioDeviceReadBps": [{"Path": "/dev/sda", "Rate": 1 << 20}],
        "BlkioWeightDevice": [{"Path": "/dev/sda", "Weight": 20}],
        "RestartPolicy": {"Name": "always", "MaximumRetryCount": 0},
    }
    assert (host["MemorySwap"], host["CpuQuota"]) == (-1, 5000)
    assert asked["Healthcheck"] == {"Retries": 2, "StartPeriod": 10**9}
    assert asked["Labels"] == {"from": "file", "both": "flag"}
    assert asked["ExposedPorts"] == {"9/tcp": {}}
    assert (asked["StopTimeout"], asked["Hostname"], asked["Cmd"]) == (3, "host", ["-h"])
    point = asked["NetworkingConfig"]["EndpointsConfig"]["bridge"]
    assert point["MacAddress"] == "02:42:ac:11:00:09"
    streams = {name: asked[f"Attach{name}"] for name in ("Stdin", "Stdout", "Stderr")}
    assert streams == {"Stdin": False, "Stdout": True, "Stderr": False}


@pytest.mark.parametrize(
    ("text", "bound"),
    [
        ("80", {"80/tcp": ("", "")}),
        ("127.0.0.1::80", {"80/tcp": ("127.0.0.1", "")}),
        ("[::1]:8080:80/udp", {"80/udp": ("::1", "8080")}),
        ("8100-8101:80-81", {"80/tcp": ("", "8100"), "81/tcp": ("", "8101")}),
        ("8100-8101:80", {"80/tcp": ("", "8100-8101")}),
        ("80-81", {"80/tcp": ("", ""), "81/tcp": ("", "")}),
    ],
)
def test_run_can_publish_ports_on_addresses_and_in_ranges(
    text: str, bound: dict[str, tuple[str, str]]
) -> None:
    found = network.parse_port_bindings((text,))
    assert {port: (at["HostIp"], at["HostPort"]) for port, (at,) in found.items()} == bound


@pytest.mark.parametrize("text", ["x", "", "80:", "1-3:80-81", "80/", "123456:80", "a:b:80"])
def test_run_refuses_invalid_published_ports(text: str) -> None:
    with pytest.raises(click.BadParameter):
        network.parse_port_bindings((text,))


def test_run_takes_relative_paths_hosts_and_networks_as_docker_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    flags = {
        "image": "a", "volume": (".:/a", "./b:/b:ro", "c:/c"), "mount": ("type=bind,src=.,dst=/d",),
        "add_host": ("db=10.0.0.1", "x:::1"), "network": ("name=one,alias=db,ip=10.0.0.9", "two"),
    }  # fmt: skip
    asked = container_create.build_create_request(flags, {}, ())
    host, points = asked["HostConfig"], asked["NetworkingConfig"]["EndpointsConfig"]
    assert host["Binds"] == [f"{tmp_path}:/a", f"{tmp_path}/b:/b:ro", "c:/c"]
    assert host["Mounts"][0]["Source"] == str(tmp_path)
    assert host["ExtraHosts"] == ["db:10.0.0.1", "x:::1"]
    assert host["NetworkMode"] == "one"
    assert points["one"]["Aliases"] == ["db"]
    assert points["one"]["IPAMConfig"] == {"IPv4Address": "10.0.0.9"}
    assert points["two"]["Aliases"] == []
    with pytest.raises(click.BadParameter, match="write name=NAME"):
        container_create.build_create_request(
            {"image": "a", "network": ("name=a,nosuch=1",)}, {}, ()
        )


def test_cidfile_is_written_only_after_the_container_is_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "id"
    answers: dict[str, Any] = {"/containers/create": ApiError(409, "the name is taken")}
    Daemon(monkeypatch, answers)
    words = ("create", "--cidfile", str(file), "--pull", "never", "box")
    assert "taken" in str(invoke(*words).exception)
    assert not file.exists()
    answers["/containers/create"] = {"Id": "c1"}
    assert invoke(*words).exit_code == 0
    assert file.read_text() == "c1"
    assert "already exists" in str(invoke(*words).exception)
    assert file.read_text() == "c1"


def test_ps_has_docker_s_options_and_template_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    item = {
        "Id": "a" * 64, "Names": ["/web"], "Image": "web:1", "Command": "sleep " + "9" * 30,
        "Created": 0, "Status": "Up", "SizeRw": 5, "SizeRootFs": 2000, "State": "running",
        "NetworkSettings": {"Networks": {"one": {}, "two": {}}},
        "Mounts": [{"Name": "data", "Driver": "local"}, {"Source": "/here"}],
    }  # fmt: skip
    daemon = Daemon(monkeypatch, {"/containers/json": [item]})
    assert "5B (virtual 2kB)" in invoke("ps", "-n", "3", "-s").output
    assert {**daemon.asked[-1][2], "filters": 0} == {
        "all": False, "limit": 3, "size": True, "filters": 0,
    }  # fmt: skip
    assert f'{"a" * 64}   web:1   "sleep {"9" * 30}"' in invoke("ps", "-l", "--no-trunc").output
    assert daemon.asked[-1][2]["limit"] == 1
    form = "{{.Networks}} {{.Mounts}} {{.LocalVolumes}} {{.Size}} {{.CreatedAt}}"
    assert invoke("ps", "--format", form).output.startswith("one,two data,/here 1 5B (virtual 2kB)")
    assert daemon.asked[-1][2]["size"] is True


def test_run_sends_the_content_of_a_seccomp_profile(tmp_path: Path) -> None:
    (tmp_path / "p.json").write_text("{}")
    flags = {"image": "a", "security_opt": (f"seccomp={tmp_path}/p.json", "seccomp=unconfined")}
    host = container_create.build_create_request(flags, {}, streams=())["HostConfig"]
    assert host["SecurityOpt"] == ["seccomp={}", "seccomp=unconfined"]
    with pytest.raises(click.BadParameter, match="No such file"):
        container_create.build_create_request(
            {"image": "a", "security_opt": ("seccomp=/nowhere",)}, {}, streams=()
        )


@pytest.mark.parametrize(
    ("message", "code"),
    [
        ('failed to start container a: exec: "x": executable file not found in $PATH', 127),
        ('failed to start container a: exec: "/x": permission denied', 126),
        ('failed to start container a: exec: "/x": is a directory', 126),
        ("failed to start container a: exec /x: exec format error", 126),
        ("Minimum memory limit allowed is 4MB", 125),
        ("permission denied on unix:///run/shoal.sock: run as root", 125),
    ],
)
def test_exit_code_of_run_says_why_the_container_did_not_start(message: str, code: int) -> None:
    assert container_run.exit_code_for_error(message) == code


def test_stats_shows_cpu_memory_network_and_disk_use() -> None:
    item = {
        "id": "a" * 64,
        "name": "/web",
        "cpu_stats": {
            "cpu_usage": {"total_usage": 300},
            "system_cpu_usage": 2000,
            "online_cpus": 2,
        },
        "precpu_stats": {"cpu_usage": {"total_usage": 200}, "system_cpu_usage": 1000},
        "memory_stats": {"usage": 3 << 20, "limit": 4 << 20, "stats": {"inactive_file": 1 << 20}},
        "networks": {"eth0": {"rx_bytes": 1000, "tx_bytes": 10}},
        "blkio_stats": {"io_service_bytes_recursive": [{"op": "Read", "value": 5}]},
        "pids_stats": {"current": 4},
    }
    assert container_stats.stats_row(item) == (
        "a" * 12, "web", "20.00%", "2MiB / 4MiB", "50.00%", "1kB / 10B", "5B / 0B", "4",
    )  # fmt: skip
    assert container_stats.stats_row({"id": "b", "name": "/off"})[2:] == ("--",) * 6


def test_system_df_shows_the_space_that_a_prune_would_free() -> None:
    names = ("TotalCount", "ActiveCount", "TotalSize", "Reclaimable")
    found = {
        "ImageUsage": dict(zip(names, (2, 1, 100, 40), strict=True)),
        "ContainerUsage": dict(zip(names, (2, 1, 4, 1), strict=True)),
        "VolumeUsage": dict(zip(names, (2, 0, 0, 0), strict=True)),
        "BuildCacheUsage": dict(zip(names, (1, 0, 7, 7), strict=True)),
    }
    assert container_stats.df_rows(found) == [
        ("Images", "2", "1", "100B", "40B (40%)"),
        ("Containers", "2", "1", "4B", "1B (25%)"),
        ("Volumes", "2", "0", "0B", "0B"),
        ("Build cache", "1", "0", "7B", "7B (100%)"),
    ]


class Daemon:
    """Plays a daemon with an answer for each path, and records the requests."""

    def __init__(self, patch: pytest.MonkeyPatch, answers: dict[str, Any]) -> None:
        self.asked: list[tuple[str, str, dict[str, object]]] = []
        self._answers = answers

        def call(_: Client, method: str, path: str, **given: Any) -> Any:
            self.asked.append((method, path, given.get("query") or {}))
            answer = self._answers.get(path)
            if isinstance(answer, Exception):
                raise answer
            return answer

        patch.setattr(Client, "call", call)


def test_prune_without_a_terminal_needs_force(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = {"VolumesDeleted": ["v1"], "SpaceReclaimed": 1500}
    daemon = Daemon(monkeypatch, {"/volumes/prune": answer})
    assert "add --force to remove all unused volumes" in str(
        invoke("volume", "prune", "-a").exception
    )
    assert daemon.asked == []
    assert invoke("volume", "prune", "-a", "--force").output == "v1\nTotal reclaimed space: 1.5kB\n"
    assert daemon.asked[0][2] == {"filters": {"all": ["true"]}}


def test_system_prune_removes_containers_before_images_and_volumes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    kinds = ("containers", "networks", "images", "volumes", "build")
    daemon = Daemon(monkeypatch, {f"/{kind}/prune": {} for kind in kinds})
    daemon._answers["/build/prune"] = {"CachesDeleted": ["k1"], "SpaceReclaimed": 1500}
    result = invoke("system", "prune", "-f", "-a", "--volumes")
    assert result.output == "Build cache: k1\nTotal reclaimed space: 1.5kB\n"
    assert [path for _, path, _ in daemon.asked] == [f"/{kind}/prune" for kind in kinds]
    assert daemon.asked[2][2] == {"filters": {"dangling": ["false"]}}
    assert daemon.asked[4][2] == {"filters": None, "all": True}


def test_system_prune_with_a_label_leaves_the_build_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    kinds = ("containers", "networks", "images")
    daemon = Daemon(monkeypatch, {f"/{kind}/prune": {} for kind in kinds})
    assert invoke("system", "prune", "-f", "--filter", "label=test").exit_code == 0
    assert [path for _, path, _ in daemon.asked] == [f"/{kind}/prune" for kind in kinds]


def test_port_shows_the_published_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    ports = {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}], "53/udp": None}
    Daemon(monkeypatch, {"/containers/web/json": {"NetworkSettings": {"Ports": ports}}})
    assert invoke("container", "port", "web").output == "80/tcp -> 0.0.0.0:8080\n"
    assert invoke("container", "port", "web", "80").output == "0.0.0.0:8080\n"
    assert "53/udp is not published" in invoke("container", "port", "web", "53/udp").output


def test_id_in_a_template_works_for_all_kinds_of_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    """As with docker, `.ID` is the id of each object, although the API calls some of them `Id`."""
    Daemon(monkeypatch, {"/containers/web/json": {"Id": "c1"}, "/services/web": {"ID": "s1"}})
    assert invoke("container", "inspect", "-f", "{{.ID}} {{.Id}} {{.No}}", "web").output == (
        "c1 c1 <no value>\n"
    )
    assert invoke("service", "inspect", "-f", "{{.ID}}", "web").output == "s1\n"


def test_create_pulls_a_missing_image(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([ApiError(404, "No such image: a:1"), {"Id": "made"}])
    fetched: list[dict[str, object]] = []

    def post(_: Client, path: str, body: object = None, **query: object) -> Any:
        answer = next(answers)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def objects(_: Client, method: str, path: str, **given: Any) -> Any:
        fetched.append(given["query"])
        return iter(())

    monkeypatch.setattr(Client, "post", post)
    monkeypatch.setattr(Client, "stream_json", objects)
    assert invoke("container", "create", "a:1").output.endswith("made\n")
    assert fetched == [{"fromImage": "a", "tag": "1", "platform": None}]


def test_network_options_set_the_network_mode_and_endpoints() -> None:
    """A single name is the network mode. Several networks, or options, need endpoints."""
    plain = {"image": "box", "network": ("a",)}
    asked = container_create.build_create_request(plain, {}, streams=())
    assert asked["HostConfig"]["NetworkMode"] == "a"
    assert "NetworkingConfig" not in asked
    flags = plain | {"network": ("a", "b"), "network_alias": ("x",), "ip": "10.0.0.9", "link": ()}
    asked = container_create.build_create_request(flags, {}, streams=())
    points = asked["NetworkingConfig"]["EndpointsConfig"]
    assert asked["HostConfig"]["NetworkMode"] == "a"
    assert {name: point.get("IPAMConfig") for name, point in points.items()} == {
        "a": {"IPv4Address": "10.0.0.9"},
        "b": None,
    }
    assert [point["Aliases"] for point in points.values()] == [["x"], ["x"]]


def test_network_create_assigns_address_ranges_to_their_subnet(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sent: dict[str, Any] = {}

    def post(_: Client, path: str, said: dict[str, Any], **more: Any) -> Any:
        sent.update(said)
        return {"Id": "made"}

    monkeypatch.setattr(Client, "post", post)
    words = ["network", "create", "--ipv6", "--subnet", "10.9.0.0/24", "--subnet", "fd00:9::/64"]
    more = ["--gateway", "fd00:9::5", "--aux-address", "a=10.9.0.7", "--ip-range", "10.9.0.0/25"]
    assert invoke(*words, *more, "net").exit_code == 0
    assert sent["EnableIPv6"] is True
    assert sent["IPAM"]["Config"] == [
        {
            "Subnet": "10.9.0.0/24",
            "IPRange": "10.9.0.0/25",
            "AuxiliaryAddresses": {"a": "10.9.0.7"},
        },
        {"Subnet": "fd00:9::/64", "Gateway": "fd00:9::5"},
    ]
    assert "10.8.0.1 is in no --subnet" in invoke(*words, "--gateway", "10.8.0.1", "net").output
    for flag, value in (("--gateway", "10.9.0.1"), ("--ip-range", "10.9.0.0/25")):
        assert "only one" in invoke(*words, flag, value, flag, value, "net").output
    assert invoke("network", "disconnect", "-f", "net", "web").exit_code == 0
    assert sent["Force"] is True
    settings = ("--ipv4=false", "--scope", "local", "--config-from", "given", "net")
    assert invoke("network", "create", *settings).exit_code == 0
    assert (sent["EnableIPv4"], sent["Scope"]) == (False, "local")
    assert sent["ConfigFrom"] == {"Network": "given"}


def test_ip6_option_sets_the_ipv6_address_of_the_endpoint() -> None:
    flags = {"image": "box", "network": ("a",), "ip6": "fd00::9"}
    points = container_create.build_create_request(flags, {}, streams=())["NetworkingConfig"][
        "EndpointsConfig"
    ]
    assert points["a"]["IPAMConfig"] == {"IPv6Address": "fd00::9"}


def test_volume_ls_prints_warnings_to_standard_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    Daemon(monkeypatch, {"/volumes": {"Volumes": [], "Warnings": ["volume a was damaged"]}})
    shown = invoke("volume", "ls", "-q")
    assert (shown.stdout, shown.stderr) == ("", "WARNING: volume a was damaged\n")


def test_cluster_volumes_can_be_created_listed_and_updated(monkeypatch: pytest.MonkeyPatch) -> None:
    """`volume create` makes a cluster volume if an option is given that only these have."""
    spec = {"Availability": "active", "AccessMode": {}}
    volumes = [
        {"Name": "b", "Driver": "fake", "ClusterVolume": {"Spec": spec, "Error": "no room"}},
        {"Name": "a", "Driver": "local", "Mountpoint": "/a"},
    ]
    one = {"ClusterVolume": {"ID": "v1", "Version": {"Index": 7}, "Spec": spec}}
    daemon = Daemon(
        monkeypatch,
        {"/volumes/create": {"Name": "b"}, "/volumes": {"Volumes": volumes}, "/volumes/b": one,
         "/volumes/a": volumes[1]},
    )  # fmt: skip
    assert cluster_volume.build_spec(dict.fromkeys(("type_", "secret", "group"))) is None
    words = ("--type", "mount", "--limit-bytes", "1g", "--topology-required", "region=r,zone=z")
    assert invoke("volume", "create", "-d", "fake", *words, "--secret", "k=s", "b").output == "b\n"
    table = invoke("volume", "ls", "--cluster").output
    assert table.splitlines()[1].split()[:3] == ["b", "fake", "active"]
    assert table.endswith("pending creation: no room\n")
    assert invoke("volume", "update", "--availability", "drain", "b").exit_code == 0
    assert daemon.asked[-1] == ("PUT", "/volumes/v1", {"version": 7})
    refused = invoke("volume", "update", "--availability", "drain", "a")
    assert "exists only on this node" in str(refused.exception)


def test_images_can_be_filtered_by_name_and_shown_with_digests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    item = {
        "Id": f"sha256:{'a' * 64}", "RepoTags": ["web:1", "web:2"], "Created": 0, "Size": 5,
        "RepoDigests": ["web@sha256:d"], "Labels": {},
    }  # fmt: skip
    daemon = Daemon(monkeypatch, {"/images/json": [item]})
    assert invoke("images", "-q", "web:*").output == f"{'a' * 12}\n"
    assert daemon.asked[-1][2]["filters"] == {"reference": ["web:*"]}
    assert invoke("images", "--digests").output.split()[7:10] == ["web", "1", "sha256:d"]
    form = "{{.Repository}}:{{.Tag}}@{{.Digest}} {{.CreatedAt}}"
    assert invoke("images", "--format", form).output.startswith("web:1@sha256:d 1970-01-01")


def test_image_inspect_sends_the_platform_as_json(monkeypatch: pytest.MonkeyPatch) -> None:
    daemon = Daemon(monkeypatch, {"/images/web/json": {}})
    assert invoke("image", "inspect", "--platform", "linux/arm/v7", "web").exit_code == 0
    wanted = '{"os": "linux", "architecture": "arm", "variant": "v7"}'
    assert daemon.asked[-1][2] == {"platform": wanted}
    assert "write OS/ARCH" in invoke("image", "inspect", "--platform", "arm", "web").output


def test_inspect_shows_existing_objects_although_others_are_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    daemon = Daemon(monkeypatch, {"/volumes/a": {"Name": "a"}, "/volumes/b": ApiError(404, "no b")})
    found = invoke("volume", "inspect", "b", "a", "-f", "{{.Name}}")
    assert (found.stdout, str(found.exception)) == ("a\n", "no b")
    assert len(daemon.asked) == 2


def test_container_names_can_begin_with_a_slash_but_not_be_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`inspect` shows names with a slash, as in Docker."""
    daemon = Daemon(monkeypatch, {})
    assert invoke("stop", "/web").output == "web\n"
    assert daemon.asked.pop()[1] == "/containers/web/stop"
    assert "the name is empty" in invoke("logs", "").output
    assert daemon.asked == []


def test_rm_with_force_ignores_missing_containers(monkeypatch: pytest.MonkeyPatch) -> None:
    Daemon(monkeypatch, {"/containers/gone": ApiError(404, "No such container: gone")})
    assert invoke("rm", "gone").exit_code == 1
    found = invoke("rm", "-f", "gone", "web")
    assert (found.exit_code, found.stdout) == (0, "web\n")


def test_error_shows_an_argument_that_is_not_utf8() -> None:
    """Python replaces each byte that is not UTF-8 in an argument by a surrogate."""
    with pytest.raises(CliError, match=r"^A=\\xff is not UTF-8"):
        Client("unix:///none").post("/containers/create", {"Env": ["B=ü", "A=\udcff", "C"]})
    # the request is valid, and only the connection fails
    with pytest.raises(CliError, match="there is no socket"):
        Client("unix:///none").get("/containers/\udcff/json", filters={"name": ["\udcff"]})


def test_an_empty_name_is_refused_before_the_request() -> None:
    """`DELETE /images/` or `GET /services/` would mean something else."""
    with pytest.raises(CliError, match="a name is empty"):
        Client("unix:///none").delete("/images/")
    with pytest.raises(CliError, match="a name is empty"):
        Client("unix:///none").get("/services//logs")


def test_prune_exits_with_0_if_the_user_answers_no(monkeypatch: pytest.MonkeyPatch) -> None:
    daemon = Daemon(monkeypatch, {})
    monkeypatch.setattr("cli.commands.host.prune._can_prompt", lambda: True)
    assert invoke("volume", "prune", typed="n\n").exit_code == 0
    assert daemon.asked == []


def test_inspect_on_a_worker_says_that_only_managers_know_services(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    worker = ApiError(503, "this node is no manager")
    paths = {f"/{kind}s/web": worker for kind in ("service", "task", "node", "secret", "config")}
    others = ("/containers/web/json", "/images/web/json", "/networks/web", "/volumes/web")
    Daemon(monkeypatch, paths | dict.fromkeys(others, ApiError(404, "none")))
    assert "only managers know services" in str(invoke("inspect", "web").exception)
    found = invoke("inspect", "--type", "service", "web")
    assert str(found.exception) == "this node is no manager"


@pytest.mark.parametrize("flag", ["--network-alias=al", "--ip=10.0.0.9"])
@pytest.mark.parametrize("mode", ["none", "host", "container:other"])
def test_an_alias_or_address_without_a_network_is_refused(mode: str, flag: str) -> None:
    assert (
        "only supported for user-defined" in invoke("create", "--network", mode, flag, "box").output
    )


def test_an_empty_health_command_keeps_the_check_of_the_image() -> None:
    assert "Healthcheck" not in container_create.build_create_request(
        {"image": "a", "health_cmd": ""}, {}, ()
    )


def test_system_df_waits_until_all_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "call", lambda *_, patient=False, **__: patient)
    assert invoke("system", "df", "--format", "json").output == "true\n"


@pytest.mark.parametrize(("kind", "wanted"), [("volume", "all=1"), ("image", "dangling=false")])
def test_prune_asks_about_all_that_its_filter_removes(kind: str, wanted: str) -> None:
    assert str(invoke(kind, "prune", "--filter", wanted).exception).endswith(f"unused {kind}s")


def test_access_add_prints_variables_that_lead_to_the_manager_also_with_ipv6(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    made = dict.fromkeys(("CA", "Certificate", "Key", "Warning"), "")
    access = {"Role": "admin", "ExpiresAt": "2030-01-01"}
    Daemon(monkeypatch, {"/shoal/access": {**made, "Access": access, "Port": 2376}})
    flags = ("--role", "admin", "--manager-name", "::1", "--out", str(tmp_path))
    exported = invoke("access", "add", *flags, "ann").output.splitlines()[-1]
    monkeypatch.setenv("SHOAL_HOST", "ssh://root@m1")
    for assignment in shlex.split(exported)[1:]:
        monkeypatch.setenv(*assignment.split("=", 1))
    assert default_host() == ("tcp://[::1]:2376", "DOCKER_HOST")
