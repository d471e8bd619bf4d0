"""Tests the ports in `--publish` of `shoal run`."""

import click
import pytest

from cli.flags.network import parse_port_bindings


@pytest.mark.parametrize("text", ["90-80", "8090-8080:80", "80-82:80-81", "x:80"])
def test_invalid_port_ranges_are_refused(text: str) -> None:
    with pytest.raises(click.BadParameter):
        parse_port_bindings((text,))


def test_port_ranges_of_the_same_length_are_bound_port_by_port() -> None:
    found = parse_port_bindings(("127.0.0.1:8080-8081:80-81/udp", "90-91:90"))
    assert found == {
        "80/udp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}],
        "81/udp": [{"HostIp": "127.0.0.1", "HostPort": "8081"}],
        "90/tcp": [{"HostIp": "", "HostPort": "90-91"}],
    }
