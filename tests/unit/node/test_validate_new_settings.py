"""Tests that a reload refuses settings with which the daemon could not start."""

import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from common.config import DaemonConfig
from common.errors import Invalid
from node.daemon import Daemon
from node.daemon_directories import daemon_lock
from node.host.address import Interface
from node.validate_new_settings import check_new_settings
from tests.support.certificates import Authority
from tests.unit.node.tls_settings import settings


@pytest.fixture
def taken() -> Iterator[str]:
    """Listen at an address on loopback, and return it as HOST:PORT."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def run(
    directory: Path, new: dict[str, Any], old: dict[str, Any], listener: str = "", access: str = ""
) -> None:
    directories = {"state_dir": directory / "state", "run_dir": directory / "run"}
    before, after = (
        msgspec.to_builtins(DaemonConfig(**directories | values), enc_hook=str)
        for values in (old, new)
    )
    check_new_settings(after, before, [], listener, access)


@pytest.mark.parametrize(
    ("new", "says"),
    [
        ({"log_driver": "jsonfile"}, "log_driver and log_opts .* no log driver named 'jsonfile'"),
        ({"log_opts": {"max-size": "big"}}, "log_opts .* 'big' is not a size such as 10m"),
        ({"runtime": "rnc"}, "runtime = 'rnc': .* this node has"),
        ({"userns_remap": "no-such-user"}, "userns_remap = 'no-such-user': .* add a line"),
        ({"metrics_addr": "127.0.0.1:x"}, "metrics_addr = '127.0.0.1:x': the port must be"),
        ({"metrics_addr": "192.0.2.7:9323"}, "metrics_addr: 192.0.2.7 is not an address of this"),
        ({"hosts": ("tcp://0.0.0.0:2376",)}, "without --tlsverify only loopback"),
        ({"hosts": ("http://localhost",)}, "neither unix://PATH nor tcp://ADDRESS:PORT"),
        ({"cgroup_root": Path("/nowhere")}, "cgroup_root"),
        (
            {"tlsverify": True, "tlscacert": "/none", "tlscert": "/none", "tlskey": "/none"},
            "tlscacert = /none: No such file",
        ),
    ],
)
def test_settings_with_which_no_daemon_starts_are_refused(
    tmp_path: Path, new: dict[str, Any], says: str
) -> None:
    with pytest.raises(Invalid, match=says):
        run(tmp_path, new, {})


def test_ports_of_other_programs_are_refused_but_not_those_of_the_running_daemon(
    tmp_path: Path, taken: str
) -> None:
    api, metrics = {"hosts": (f"tcp://{taken}",)}, {"metrics_addr": taken}
    with pytest.raises(Invalid, match=r"hosts: port .* is in use"):
        run(tmp_path, api, {})
    with pytest.raises(Invalid, match=r"metrics_addr: port .* is in use"):
        run(tmp_path, metrics, {})
    with pytest.raises(Invalid, match=r"listen_addr: port .* is in use"):
        run(tmp_path, {"listen_addr": taken}, {}, "127.0.0.1:1")
    run(tmp_path, api, api)
    run(tmp_path, metrics, api)
    run(tmp_path, {}, {"listen_addr": taken}, taken)
    with pytest.raises(Invalid, match="metrics_addr and hosts both use port"):
        run(tmp_path, api | metrics, api)


def test_a_check_leaves_no_socket_behind(tmp_path: Path) -> None:
    path = tmp_path / "new.sock"
    run(tmp_path, {"hosts": (f"unix://{path}",)}, {})
    assert not path.exists()
    path.write_text("not a socket")
    with pytest.raises(Invalid, match="is in the way and is not a socket"):
        run(tmp_path, {"hosts": (f"unix://{path}",)}, {})


def test_a_socket_of_the_running_daemon_can_have_another_path(tmp_path: Path) -> None:
    """On most machines, /var/run is a symbolic link to /run."""
    (tmp_path / "run").mkdir()
    (tmp_path / "link").symlink_to("run")
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "run" / "shoal.sock"))
        server.listen()
        run(tmp_path, {"hosts": (f"unix://{tmp_path}/link/shoal.sock",)}, {})
    assert (tmp_path / "run" / "shoal.sock").exists()


def test_the_state_directory_of_the_running_daemon_can_have_another_path(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "state").symlink_to("disk")
    with daemon_lock(tmp_path / "state"):
        run(tmp_path, {"state_dir": tmp_path / "disk"}, {})


def test_an_unchanged_address_that_is_missing_now_does_not_block_a_reload(tmp_path: Path) -> None:
    """The daemon also starts with it, as it may belong to a VPN."""
    late = {"metrics_addr": "192.0.2.7:9323"}
    run(tmp_path, late | {"log_level": "debug"}, late)


@pytest.mark.real_time  # the check runs in another process
@pytest.mark.parametrize("setting", ["state_dir", "run_dir"])
async def test_directories_cannot_change_while_containers_run(tmp_path: Path, setting: str) -> None:
    old = DaemonConfig(state_dir=tmp_path / "state", run_dir=tmp_path / "run")
    engine, swarm = SimpleNamespace(list=lambda: ["db"]), SimpleNamespace(member=None)
    daemon: Any = SimpleNamespace(config=old, engine=engine, swarm=swarm, _unix=[])
    new = msgspec.structs.replace(old, **{setting: tmp_path / "other"})
    with pytest.raises(Invalid, match=f"{setting} = .* while containers run"):
        await Daemon.check_settings(daemon, new)


def test_the_api_can_take_over_the_port_of_client_certificates(tmp_path: Path, taken: str) -> None:
    own = settings(Authority().issue(tmp_path / "server", "daemon"))
    new = {name: getattr(own, name) for name in ("tlsverify", "tlscacert", "tlscert", "tlskey")}
    run(tmp_path, new | {"hosts": (f"tcp://{taken}",)}, {}, access=taken)
    with pytest.raises(Invalid, match=r"metrics_addr: port .* is in use"):
        run(tmp_path, new | {"metrics_addr": taken}, {}, access=taken)


@pytest.mark.parametrize("address", ["eht0", "192.0.2.7:2376"])
def test_a_new_access_address_must_belong_to_the_machine(tmp_path: Path, address: str) -> None:
    wrong = {"access_addr": address}
    with pytest.raises(Invalid, match=r"access_addr: .* of this machine"):
        run(tmp_path, wrong, {})
    run(tmp_path, wrong, wrong)
    run(tmp_path, {"access_addr": "127.0.0.1"}, wrong)


@pytest.mark.parametrize("setting", ["advertise_addr", "data_path_addr"])
def test_a_new_address_of_a_node_must_be_usable(
    tmp_path: Path, taken: str, monkeypatch: pytest.MonkeyPatch, setting: str
) -> None:
    """A manager that listens at its advertised address would not start again."""
    floating = Interface(name="eth0", addresses=("192.0.2.5", "192.0.2.6"))
    monkeypatch.setattr("node.validate_new_settings.machine_interfaces", lambda: [floating])
    for wrong in ("eht0", "node1.example.com", "0.0.0.0"):
        with pytest.raises(Invalid, match=f"{setting} = '{wrong}'"):
            run(tmp_path, {setting: wrong}, {}, taken)
    for usable in ("wg0", "eth0", "203.0.113.1", ""):  # unchanged; its own; of a router; unset
        run(tmp_path, {setting: usable}, {setting: "wg0"}, taken)
