"""Tests the daemon's settings: a file, command line options that replace them, and errors."""

import re
from pathlib import Path

import pytest

from common.config import DaemonConfig, load_config
from common.errors import Invalid
from tests.support.paths import ROOT


def test_the_command_line_has_priority_over_the_settings_file(tmp_path: Path) -> None:
    file = tmp_path / "shoald.toml"
    file.write_text('log_level = "debug"\nlisten_port = 2400\n')
    settings = load_config(file, {"log_level": "error"})
    assert (settings.log_level, settings.listen_port) == ("error", 2400)
    assert load_config(None) == DaemonConfig()


def test_the_settings_page_lists_all_settings_and_defaults(tmp_path: Path) -> None:
    page = ROOT / "docs/reference/settings.md"
    rows = re.findall(r"^\| `(\w+)` \| `(.+?)` \|", page.read_text(), re.MULTILINE)
    assert {name for name, _ in rows} == set(DaemonConfig.__struct_fields__)
    file = tmp_path / "shoald.toml"
    file.write_text("".join(f"{name} = {value}\n" for name, value in rows))
    assert load_config(file) == DaemonConfig()


def test_relative_directories_are_made_absolute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The daemon's child processes run in other directories."""
    monkeypatch.chdir(tmp_path)
    settings = load_config(None, {"state_dir": Path("state"), "run_dir": Path("run")})
    assert settings.state_dir == tmp_path / "state"
    assert settings.api_hosts == (f"unix://{tmp_path}/run/shoal.sock",)


@pytest.mark.parametrize(
    "text",
    [
        b'\xef\xbb\xbflog_level = "debug"\nlisten_port = 2400\n',
        b'log_level = "debug"\r\n\r\nlisten_port = 2400\r\n\r\n',
        b'log_level = "debug"\rlisten_port = 2400\r',
        b'\n\n\tlog_level\t=\t"debug"\t# loud\n \t \n  listen_port = 2400',
    ],
)
def test_a_settings_file_can_have_any_line_ends_and_tabs(tmp_path: Path, text: bytes) -> None:
    file = tmp_path / "shoald.toml"
    file.write_bytes(text)
    assert load_config(file) == DaemonConfig(log_level="debug", listen_port=2400)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (b"a = [broken", "is not valid TOML"),
        ('log_level = "debug"'.encode("utf-16"), "it is not UTF-8 text but UTF-16; save it as"),
        (b'\n\nhostname = "Z\xfcrich"', "it is not UTF-8 text: see line 3; save it as UTF-8"),
        (b"\r\n\r\nlog_level = debug", "line 3, column 13): log_level = debug; put text in quotes"),
        ("log_level = “debug”".encode(), "log_level = “debug”; use straight quotes"),
        ("log_level =\u00a01".encode(), "it has the invisible character U+00A0: type the line"),
        (bytes(9), "it has the invisible character U+0000"),
        (b"[raft]\nlisten_port = 1", "there is no setting `listen_port`; move it above the first"),
        (b"bogus = 1", "there is no setting `bogus`"),
        (b'listen_port = "x"', "listen_port: Expected `int`, got `str`"),
        (b"raft = {bogus = 1}", "raft: there is no setting `bogus`"),
        (b'listen_addr = "eth0:x"', "listen_addr is 'eth0:x'; write it as in 0.0.0.0:2378"),
        (b"listen_port = 99999", "listen_port is 99999; use a port from 1 to 65535"),
        (b"data_path_port = 0", "data_path_port is 0; use a port from 1 to 65535"),
        (b'node_pool = "10.1.0.0/21"', "too small for two nodes"),
        (b'node_pool = "many"', "node_pool: Expected 4 octets in 'many'"),
        (b'overlay_pool = "10.0.0.1/8"', "overlay_pool: 10.0.0.1/8 has host bits set"),
        (b"stop_grace_s = -1", "stop_grace_s is -1; use 0 or more"),
        (b"stop_grace_s = nan", "stop_grace_s is nan; use 0 or more"),
        (b'dns = ["resolver"]', "dns: 'resolver' does not appear to be an IPv4 or IPv6 address"),
        (b'data_path_sources = ["router"]', "write it as in 192.0.2.1 or 192.0.2.0/28"),
        (b"mtu = 150", "mtu is 150; use 576 to 65535, or 0"),
        (b'cgroup_parent = "a/../.."', "cgroup_parent: 'a/../..' must not contain .."),
        (b'insecure_registries = ["http://a"]', "'http://a': write HOST[:PORT] or a CIDR"),
        (b'service_rights = ["all"]', "'all' is not known; use devices or privileged"),
        (b'runtimes = {shoal = "/bin/crun"}', "use an absolute path, and not the name shoal"),
        (b'tlscert = "cert.pem"', "set all of tlsverify, tlscacert, tlscert and tlskey, or none"),
        (b'registry_mirrors = {"docker.io" = ["mirror:5000"]}', "must be http(s)://HOST[:PORT]"),
        (b'proxies = {https = "proxy:3128"}', "proxies.https must be http://HOST:PORT"),
        (b"[raft]\nheartbeat_ms = 0", "raft.election_min_ms"),
    ],
)
def test_an_invalid_settings_file_is_refused(tmp_path: Path, text: bytes, says: str) -> None:
    file = tmp_path / "shoald.toml"
    file.write_bytes(text)
    with pytest.raises(Invalid) as caught:
        load_config(file)
    assert str(file) in str(caught.value)
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)
