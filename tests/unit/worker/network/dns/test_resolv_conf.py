"""Tests how a container's resolv.conf follows from the machine's and from its own settings."""

import os
from pathlib import Path
from typing import Any

import pytest

from worker.network.dns import resolv_conf
from worker.network.dns.resolv_conf import HostResolvConf, parse_resolv_conf, render_for_sandbox
from worker.network.model import SandboxSpec

MACHINE = "# x\nnameserver 127.0.0.53\nsearch corp.test\noptions edns0\noptions rotate\n"


def test_the_last_search_counts_and_options_add_up() -> None:
    text = MACHINE + "nameserver fd00::1\nnameserver host\ndomain a.test\nsearch\n; sortlist x\n"
    assert parse_resolv_conf(text + "sortlist 10.0.0.0\n") == (
        ("127.0.0.53", "fd00::1"),
        ("a.test",),
        ("edns0", "rotate"),
        ("sortlist 10.0.0.0",),
    )


@pytest.mark.parametrize(
    ("machine", "asked", "has_names", "wanted"),
    [
        (MACHINE, {}, True, "search corp.test\noptions edns0 rotate ndots:0\n"),
        (MACHINE, {}, False, "search corp.test\noptions edns0 rotate\n"),
        ("", {}, False, ""),
        ("options ndots:5\n", {}, True, "options ndots:5\n"),
        ("options ndots:5\n", {"dns_options": ("timeout:2",)}, True, "options timeout:2 ndots:0\n"),
        ("", {"dns_options": ("ndots:2",)}, True, "options ndots:2\n"),
        ("", {"dns_options": ("ndots", "ndots:", "ndots:-1")}, True, "options ndots:0\n"),
        ("search a.test\n", {"dns_search": (".",), "dns_servers": ("192.0.2.1",)}, False, ""),
        ("search a.test\n", {"dns_search": (".", "b.test")}, False, "search b.test\n"),
        ("search .\nsortlist 10.0.0.0\n", {}, False, "sortlist 10.0.0.0\n"),
    ],
)
def test_a_container_gets_the_machines_settings_unless_it_has_its_own(
    machine: str, asked: dict[str, Any], has_names: bool, wanted: str
) -> None:
    text = render_for_sandbox(SandboxSpec(id="x", **asked), machine, has_names=has_names)
    assert text == "nameserver 127.0.0.11\n" + wanted


def test_a_link_to_another_file_of_the_same_age_is_noticed(tmp_path: Path) -> None:
    link = tmp_path / "resolv.conf"
    settings = HostResolvConf(link)
    for server in ("192.0.2.1", "192.0.2.2"):
        (tmp_path / server).write_bytes(b"# Z\xfcrich\nnameserver " + server.encode())
        os.utime(tmp_path / server, ns=(1, 1))
        link.unlink(missing_ok=True)
        link.symlink_to(server)
        assert settings.servers == (server,)


def test_the_real_servers_are_those_behind_the_stub_of_systemd(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(resolv_conf, "_BEHIND_STUB", tmp_path / "behind")
    (tmp_path / "behind").write_text("nameserver 10.80.0.2\n")
    (tmp_path / "own").write_text(MACHINE)
    assert HostResolvConf(tmp_path / "own").real_servers == ("10.80.0.2",)
    assert HostResolvConf(tmp_path / "own", ["10.1.0.2"]).real_servers == ("10.1.0.2",)
