"""The decisions of `shoal dev` that need no namespaces."""

import json
import signal
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from cli.client import trial_control
from cli.client.errors import CliError
from cli.main import shoal
from common.config import HttpProxyConfig
from common.trial_cluster import USER_VARIABLE
from lab import __main__ as lab_command
from lab import process
from lab.cluster import Cluster
from lab.dev import __main__ as steps
from lab.dev import requirements
from lab.dev import sandbox as sandboxes
from lab.dev.port_plan import Target, choose_targets
from lab.dev.proxies import loopback_warning
from lab.dev.requirements import describe_programs, range_to_add
from lab.dev.sandbox import Sandbox
from lab.dev.settings import SETTINGS
from lab.namespaces import LabError


@pytest.mark.parametrize(
    ("table", "wanted"),
    [
        ("", "100000-165535"),
        ("me:100000:65536", ""),
        ("1000:100000:65536", ""),
        ("# comment\nme:100000:1000\nother:200000:65536", "265536-331071"),
    ],
)
def test_advised_subordinate_ids_belong_to_nobody_else(table: str, wanted: str) -> None:
    assert range_to_add(table, "me", 1000) == wanted


@pytest.mark.parametrize(
    ("package_manager", "advice"),
    [
        ("apt", "sudo apt install uidmap iproute2"),
        ("dnf", "sudo dnf install shadow-utils iproute"),
        ("pacman", "sudo pacman -S shadow iproute2"),
        ("", "use the packages of your distribution"),
    ],
)
def test_missing_programs_come_with_their_packages(package_manager: str, advice: str) -> None:
    assert describe_programs(["newuidmap", "ip"], package_manager) == f"newuidmap, ip: {advice}"


def test_a_host_port_leads_to_its_container_and_an_ingress_port_to_the_first_machine() -> None:
    ports = [
        {"Protocol": "udp", "PublishedPort": 53, "TargetPort": 5353, "PublishMode": "ingress"},
        {"Protocol": "tcp", "PublishedPort": 81, "PublishMode": "host"},
    ]
    services = [{"Spec": {"Name": "dns"}, "Endpoint": {"Ports": ports}}]
    published = {"IP": "127.0.0.1", "PrivatePort": 80, "PublicPort": 81, "Type": "tcp"}
    container = {"Names": ["/admin"], "Ports": [{"PrivatePort": 53, "Type": "udp"}, published]}
    assert choose_targets(services, {"m2": [], "m1": [container]}) == {
        ("udp", 53, "dns"): Target("m2", "", 5353),
        ("tcp", 81, "admin"): Target("m1", "", 80, "127.0.0.1"),
    }


def test_the_demo_takes_no_kept_lab(tmp_path, monkeypatch) -> None:
    (tmp_path / "shoal-lab").mkdir()
    (tmp_path / "shoal-lab/lab.json").write_text('{"machines": 1, "managers": 1, "settings": {}}')
    touched = []
    monkeypatch.setattr(lab_command, "Cluster", lambda prefix: Cluster(prefix, root=tmp_path))
    monkeypatch.setattr(Cluster, "down", lambda cluster: touched.append(cluster.prefix))
    monkeypatch.setattr(lab_command.story, "run", Cluster.down)

    assert CliRunner().invoke(lab_command.lab, ["demo"]).exit_code == 0
    refused = CliRunner().invoke(lab_command.lab, ["--prefix", "shoal-lab", "demo"])
    assert "would delete the lab shoal-lab" in str(refused.exception)
    assert touched
    assert "shoal-lab" not in touched


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the directory that has those of the trial cluster and the demo."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    return tmp_path / "shoal"


def create(directory: Path, file: str) -> Sandbox:
    sandbox = Sandbox(directory)
    with sandbox.locked():
        (directory / file).parent.mkdir(exist_ok=True)
        (directory / file).touch()
    return sandbox


def dev_rm() -> int:
    return CliRunner().invoke(shoal, "dev rm").exit_code


@pytest.mark.parametrize("name", ["dev", "demo"])
def test_a_directory_that_the_user_has_filled_is_not_deleted(data: Path, name: str) -> None:
    own = data / name / "compose.yaml"
    own.parent.mkdir(parents=True)
    own.touch()
    assert dev_rm() == (1 if name == "dev" else 0)
    with pytest.raises(LabError, match="has other files"), Sandbox(own.parent).locked():
        pass
    assert list(own.parent.iterdir()) == [own]


def test_rm_deletes_what_a_killed_demo_has_left_but_spares_one_that_runs(data: Path) -> None:
    demo = create(data / "demo", "cluster/lab.json")
    create(data / "dev", "cluster/lab.json")
    with demo.locked():
        assert dev_rm() == 0
    assert list(data.glob("*/cluster")) == [data / "demo/cluster"]
    assert dev_rm() == 0
    assert not data.exists()


def test_an_interrupted_rm_leaves_no_half_of_a_cluster_to_start(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sandbox = create(data / "dev", "cluster/lab.json")
    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "run", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            sandbox.remove()
    assert not (data / "dev/cluster").exists()
    assert "partly created or deleted" in CliRunner().invoke(shoal, "dev status").output
    assert dev_rm() == 0
    assert not data.exists()


@pytest.mark.parametrize(("is_of_0_8_0", "name"), [(False, "alice"), (True, "root")])
def test_the_user_keeps_the_name_under_which_variables_are_stored(
    data: Path, monkeypatch, is_of_0_8_0: bool, name: str
) -> None:
    monkeypatch.setattr("pwd.getpwuid", Mock(return_value=Mock(pw_name="alice")))
    if is_of_0_8_0:
        (data / "dev").mkdir(parents=True)
        (data / "dev/created-by-shoal-dev").touch()
    sandbox = create(data / "dev", "cluster/lab.json")
    monkeypatch.setattr(subprocess, "Popen", popen := Mock(side_effect=FileNotFoundError))
    with pytest.raises(FileNotFoundError):
        sandbox.start("supervisor")
    assert popen.call_args.kwargs["env"][USER_VARIABLE] == name


def test_stop_needs_no_supervisor(data: Path, monkeypatch) -> None:
    sandbox = create(data / "dev", "cluster/lab.json")
    with subprocess.Popen(["sleep", "60"]) as child:
        record = sandboxes._Record(sandboxes._boot_id(), process.of(child.pid), "")
        process.record(sandbox._record_file, record)
        monkeypatch.setattr(trial_control, "ask", Mock(side_effect=CliError("no answer")))
        monkeypatch.setattr("cli.commands.host.dev._run_lab", lambda _: sandbox.kill())
        result = CliRunner().invoke(shoal, "dev stop")
        assert child.poll() == -signal.SIGKILL
    assert result.exit_code == 0
    assert "without a shutdown: no answer" in result.stderr
    assert "keeps its data" in result.stdout


def test_one_message_has_the_kernel_and_the_directory(tmp_path, monkeypatch) -> None:
    refusals = '{"vxlan": "Unknown device type", "nft_fib_ipv4": "no", "directory": "bad option"}'
    monkeypatch.setattr(subprocess, "run", Mock(return_value=Mock(returncode=0, stdout=refusals)))
    monkeypatch.setattr(requirements, "_missing_namespaces", list)
    said = requirements.complaint(tmp_path / ("long" * 22), is_demo=False)
    assert "sudo modprobe -a vxlan nft_fib_ipv4;" in said
    assert "(bad option): set XDG_DATA_HOME" in said
    assert "a shorter path" in said


@pytest.mark.parametrize(
    ("settings", "environment", "named"),
    [
        ({}, {"https_proxy": "http://me:secret@127.0.0.1:3128"}, "https_proxy"),
        ({}, {"HTTP_PROXY": "localhost:3128"}, "http_proxy"),
        ({"https": "http://[::1]:3128"}, {}, "proxies.https of --config"),
        ({"https": "http://192.0.2.1:3128"}, {"https_proxy": "127.0.0.1:3128"}, ""),
        ({}, {"https_proxy": "127.0.0.1:3128", "no_proxy": "*"}, ""),
        ({}, {}, ""),
    ],
)
def test_only_a_proxy_that_would_be_used_at_loopback_is_named(settings, environment, named) -> None:
    said = loopback_warning(HttpProxyConfig(**settings), environment)
    assert f"name that in {named}," in said if named else said == ""
    assert "secret" not in said


def test_pulls_are_said_to_fail_only_with_the_proxy_for_https() -> None:
    proxy = "http://127.0.0.1:3128"
    for_https = loopback_warning(HttpProxyConfig(https=proxy), {})
    assert for_https.startswith("pulls and builds will fail")
    assert for_https.endswith("shoal dev up --config FILE")
    for_http = loopback_warning(HttpProxyConfig(), {"http_proxy": proxy})
    assert for_http.startswith("requests by plain HTTP")
    assert for_http.endswith("shoal dev up")


@pytest.mark.parametrize(
    ("earlier", "dropped"),
    [
        ({}, ""),
        ({"mtu": 1300}, ""),
        ({"insecure_registries": ["r"]}, "insecure_registries"),
        ({"resource_guards": True}, "resource_guards"),
        ({"proxies": {"http": "http://a:1", "https": "http://a:1"}}, "proxies.https"),
    ],
)
def test_a_new_file_names_the_settings_that_it_drops(data, monkeypatch, capsys, earlier, dropped):
    sandbox = create(data / "dev", "cluster/lab.json")
    (data / "dev/cluster/lab.json").write_text(json.dumps({"settings": SETTINGS | earlier}))
    config = data / "new.toml"
    config.write_text('mtu = 1400\nproxies.http = "http://b:1"')
    monkeypatch.setattr(steps, "_check", Mock())
    monkeypatch.setattr(steps, "is_listening", Mock())
    monkeypatch.setattr(sandbox, "start", Mock())
    steps._launch(sandbox, config)
    assert capsys.readouterr().err.strip().rpartition("lacks: ")[2] == dropped
