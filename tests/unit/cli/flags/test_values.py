"""Tests how the values of flags are read."""

from pathlib import Path

import click
import pytest

from cli.flags import flag_types


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        ("0", 0),
        ("10s", 10_000_000_000),
        ("1m30s", 90_000_000_000),
        ("500ms", 500_000_000),
        ("1.5s", 1_500_000_000),
        ("2h", 7_200_000_000_000),
    ],
)
def test_a_duration_is_converted_to_nanoseconds(text: str, nanoseconds: int) -> None:
    assert flag_types.DURATION.convert(text, None, None) == nanoseconds


@pytest.mark.parametrize("text", ["", "10", "s", "10s!", "ten", "-1s", "1s 2m"])
def test_an_invalid_duration_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a duration"):
        flag_types.DURATION.convert(text, None, None)


@pytest.mark.parametrize(
    ("text", "count"),
    [("1", 1), ("64m", 64 << 20), ("1g", 1 << 30), ("512KiB", 512 << 10), ("1.5G", 3 << 29)],
)
def test_a_size_is_converted_to_bytes(text: str, count: int) -> None:
    assert flag_types.SIZE.convert(text, None, None) == count


@pytest.mark.parametrize("text", ["", "m", "-1m", "1q", "1 m b"])
def test_an_invalid_size_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a size"):
        flag_types.SIZE.convert(text, None, None)


def _as_tuples(ports: list[dict[str, object]]) -> list[tuple[object, ...]]:
    return [
        (port["PublishedPort"], port["TargetPort"], port["Protocol"], port["PublishMode"])
        for port in ports
    ]


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        ("8080:80", [(8080, 80, "tcp", "ingress")]),
        ("80", [(0, 80, "tcp", "ingress")]),
        ("53:53/UDP", [(53, 53, "udp", "ingress")]),
        ("8000-8001:80-81", [(8000, 80, "tcp", "ingress"), (8001, 81, "tcp", "ingress")]),
        ("8000-8001:80", [(8000, 80, "tcp", "ingress"), (8001, 80, "tcp", "ingress")]),
        ("published=8080,target=80,mode=host", [(8080, 80, "tcp", "host")]),
        ("target=53,protocol=udp", [(0, 53, "udp", "ingress")]),
    ],
)
def test_publish_takes_the_short_and_the_long_form(
    text: str, ports: list[tuple[object, ...]]
) -> None:
    assert _as_tuples(flag_types.parse_publish(text)) == ports


@pytest.mark.parametrize(
    "text",
    ["", "a:b", "0:80", "²", "70000:80", "8000-8002:80-81", "127.0.0.1:80:80", "target=80,speed=9"],
)
def test_invalid_published_ports_are_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match=r"write (8080:80|\{target: 80)"):
        flag_types.parse_publish(text)


def test_a_port_can_be_published_on_a_single_address() -> None:
    text = "published=8080,target=80,mode=host,host_ip=127.0.0.1"
    assert flag_types.parse_publish(text)[0]["HostIp"] == "127.0.0.1"


def test_mount_options_set_the_fields_of_the_api() -> None:
    assert flag_types.parse_mount(
        "type=bind,src=/srv,dst=/data,readonly,bind-propagation=rslave"
    ) == {
        "Type": "bind",
        "Source": "/srv",
        "Target": "/data",
        "ReadOnly": True,
        "BindOptions": {"Propagation": "rslave"},
    }
    for flat in ("bind-nonrecursive", "bind-recursive=disabled"):
        made = flag_types.parse_mount(f"type=bind,src=/srv,dst=/data,consistency=cached,{flat}")
        assert (made["BindOptions"], made["Consistency"]) == ({"NonRecursive": True}, "cached")
    assert flag_types.parse_mount("source=v,target=/v,volume-label=a=b,volume-nocopy")[
        "VolumeOptions"
    ] == {
        "Labels": {"a": "b"},
        "NoCopy": True,
    }
    driven = (
        "source=v,target=/v,volume-subpath=a/b,volume-driver=local,volume-opt=type=nfs,"
        '"volume-opt=o=addr=nas,ro"'
    )
    assert flag_types.parse_mount(driven)["VolumeOptions"] == {
        "Subpath": "a/b",
        "DriverConfig": {"Name": "local", "Options": {"type": "nfs", "o": "addr=nas,ro"}},
    }
    assert flag_types.parse_mount("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1777")[
        "TmpfsOptions"
    ] == {
        "SizeBytes": 1 << 20,
        "Mode": 0o1777,
    }


@pytest.mark.parametrize(
    "text",
    [
        "",
        "type=npipe,target=/x",
        "source=v",
        "type=bind,target=/x",
        "target=/x,colour=red",
        "target=/x,readonly=yes",
        "type=tmpfs,target=/x,tmpfs-mode=rwx",
        "type=tmpfs,target=/x,tmpfs-mode",
        "target=/x\ry",
    ],
)
def test_an_invalid_mount_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="write type="):
        flag_types.parse_mount(text)


def test_env_without_a_value_takes_the_value_of_the_shell() -> None:
    """If the shell has no such variable, neither has the container, even if the image sets it."""
    assert flag_types.parse_environment(("A=1", "B", "C"), (), {"B": "2"}) == ["A=1", "B=2", "C"]


def test_env_options_override_env_files(tmp_path: Path) -> None:
    file = tmp_path / "env"
    file.write_text("# comment\nA=1\n\nB\nGONE\n")
    assert flag_types.parse_environment(("A=2",), (str(file),), {"B": "x"}) == ["A=1", "B=x", "A=2"]


def test_networks_take_aliases_and_filters_can_be_repeated() -> None:
    assert flag_types.parse_network("net") == {"Target": "net"}
    assert flag_types.parse_network("name=net,alias=a,alias=b") == {
        "Target": "net",
        "Aliases": ["a", "b"],
    }
    assert flag_types.parse_filters(("name=a", "name=b", "label=x=y")) == {
        "name": ["a", "b"],
        "label": ["x=y"],
    }
    with pytest.raises(click.BadParameter, match="write NAME=VALUE"):
        flag_types.parse_filters(("name",))


@pytest.mark.parametrize("line", ["export A=hidden", "A = hidden", "A: hidden", "=hidden"])
def test_a_line_of_an_env_file_needs_a_name_without_spaces(tmp_path: Path, line: str) -> None:
    file = tmp_path / "env"
    file.write_text(f"  # a comment\n  B=two words \n{line}\n")
    with pytest.raises(click.BadParameter, match="line 3") as caught:
        flag_types.parse_environment((), (str(file),), {})
    assert "hidden" not in caught.value.message
