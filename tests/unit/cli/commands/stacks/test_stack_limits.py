"""Tests that input past a limit is refused early, with the limit and a remedy."""

import pytest
from click.testing import CliRunner

from cli.main import shoal

WEB = "services: {web: {image: a, %s}}\n"
SUBNET = "networks: {default: {ipam: {config: [{subnet: 10.9.0.0/24}]}}}"


def config(text: str, *words: str) -> str:
    """Return the error of `stack config`, or ""."""
    said = CliRunner().invoke(shoal, ["stack", "config", "-f", *(words or "-")], input=text)
    return str(said.exception or "")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (WEB % "env_file: /dev/zero", "/dev/zero: is too large; a file may have 4 MiB"),
        (WEB % "" + "configs: {c: {file: /dev/zero}}", "c.file: is larger than 1024000 bytes"),
        (WEB % "" + "secrets: {s: {file: /dev/zero}}", "s.file: is larger than 512000 bytes"),
        # The text after the values is not read: it would be another error.
        ("x-a: [" + "1," * 200_001 + "}", "has more than 100000 values"),
        (WEB % "ports: ['1-65535:1-65535']", "web.ports[0]: a service can publish about 7,500"),
        (WEB % "deploy: {replicas: 253}" + SUBNET, "253 addresses, but the stack needs 254"),
        (WEB % "deploy: {replicas: 600}" + SUBNET, "write a subnet of /21, or remove ipam:"),
    ],
    ids=lambda text: text[:50],
)
def test_a_stack_past_a_limit_is_refused(text, error):
    assert error in config(text)


@pytest.mark.parametrize(
    "text",
    [
        WEB % "deploy: {replicas: 252}" + SUBNET,
        WEB % "deploy: {replicas: 253, endpoint_mode: dnsrr}" + SUBNET,
        WEB % "deploy: {replicas: 600, mode: replicated-job}" + SUBNET,
        WEB % "deploy: {replicas: 600}",
    ],
)
def test_a_stack_that_fits_its_network_is_accepted(text):
    assert config(text) == ""


def test_endless_files_are_refused():
    assert "is too large" in config("", "/dev/zero")
    daemon = ["-H", "unix:///none"]
    said = CliRunner().invoke(shoal, [*daemon, "secret", "create", "s", "/dev/zero"])
    assert "the secret is too large" in str(said.exception)
    said = CliRunner().invoke(shoal, [*daemon, "service", "create", "--env-file", "/dev/zero", "a"])
    assert "/dev/zero is too large" in said.output
