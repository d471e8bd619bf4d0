"""Tests the settings for registries, mirrors and proxies."""

import socket
import ssl
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from common.config import DaemonConfig, HttpProxyConfig
from common.wire.http_proxies import effective_proxies, proxy_environment, proxy_for
from tests.support.certificates import Authority
from worker.images.registry.registry_hosts import RegistryHosts, is_restricted_address


@pytest.mark.parametrize(
    ("url", "direct"),
    [
        ("https://registry.example.com/v2/", False),
        ("https://lan/v2/", False),
        ("https://other/v2/", True),
        ("https://a.other/v2/", True),
        ("https://dev:5000/v2/", True),
        ("https://dev/v2/", False),
        ("https://192.0.2.1:5000/v2/", True),
        ("https://192.0.2.1/v2/", False),
        ("https://images.lan:5000/v2/", True),
        ("https://plan/v2/", False),
        ("https://10.200.0.1:5000/v2/", True),
        ("https://11.0.0.1/v2/", False),
        ("https://localhost:5000/v2/", True),
        ("https://[::1]:5000/v2/", True),
        ("https://[2001:db8::1]:5000/v2/", True),
        ("https://[2001:db8::2]/v2/", False),
        ("http://registry.example.com/v2/", True),  # no proxy is set for this protocol
    ],
)
def test_registries_in_the_no_proxy_list_are_reached_directly(url: str, direct: bool) -> None:
    """The setting for hosts without a proxy accepts names in any case, and networks.

    A network may be written with any address in it.
    """
    proxies = HttpProxyConfig(
        https="http://proxy:3128",
        none_for=("*.Lan", "10.1.2.3/8", "other", "dev:5000", "192.0.2.1:5000", "2001:db8::1"),
    )
    assert (proxy_for(urlsplit(url), proxies) is None) is direct


def test_an_asterisk_disables_the_proxy_for_all_registries() -> None:
    proxies = HttpProxyConfig(https="http://proxy:3128", none_for=("*",))
    assert proxy_for(urlsplit("https://registry.example.com/"), proxies) is None


def test_proxy_settings_override_environment_variables() -> None:
    environment = {
        "HTTPS_PROXY": "proxy:3128",
        "http_proxy": "http://localhost:8080",
        "NO_PROXY": ".lan, 10.0.0.0/8,",
    }
    found = effective_proxies(HttpProxyConfig(), environment)
    assert found == HttpProxyConfig(
        http="http://localhost:8080", https="http://proxy:3128", none_for=(".lan", "10.0.0.0/8")
    )
    assert effective_proxies(found, {"HTTPS_PROXY": "http://other:1", "NO_PROXY": "x"}) == found
    assert (
        effective_proxies(HttpProxyConfig(), {"HTTPS_PROXY": "socks5://a:1"}) == HttpProxyConfig()
    )
    assert proxy_environment(found) == {
        "http_proxy": "http://localhost:8080",
        "https_proxy": "http://proxy:3128",
        "no_proxy": ".lan,10.0.0.0/8",
    }


@pytest.mark.parametrize(
    ("name", "insecure"),
    [
        ("dev:5000", True),
        ("dev", False),
        ("10.200.0.1:5000", True),
        ("localhost:5000", True),
        ("near:5000", True),
        ("far", False),
    ],
)
def test_insecure_registries_can_use_http_or_any_certificate(
    name: str, insecure: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def resolve(host: str, port: None) -> list[tuple[object, ...]]:
        if address := {"near": "10.0.0.5", "far": "192.0.2.5"}.get(host):
            return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0))]
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    config = DaemonConfig(insecure_registries=("dev:5000", "10.1.2.3/8"), registry_certs=tmp_path)
    host = RegistryHosts(config).host_settings(name)
    schemes = ("https", "http") if insecure else ("https",)
    assert host.bases == tuple(f"{scheme}://{name}" for scheme in schemes)
    assert host.tls is not insecure


@pytest.mark.parametrize(
    ("name", "schemes"), [("dev:5000", ["https", "http"]), ("localhost:5000", ["https"])]
)
def test_a_configured_ca_certificate_is_used_to_check_the_registry(
    name: str, schemes: list[str], tmp_path: Path
) -> None:
    """Only a registry that is listed as insecure may then still use plain HTTP."""
    authority = Authority().issue(tmp_path / name, "registry") / "ca.pem"
    authority.rename(authority.with_suffix(".crt"))
    config = DaemonConfig(insecure_registries=("dev:5000",), registry_certs=tmp_path)
    host = RegistryHosts(config).host_settings(name)
    assert host.bases == tuple(f"{scheme}://{name}" for scheme in schemes)
    assert isinstance(host.tls, ssl.SSLContext)
    assert host.tls.verify_mode == ssl.CERT_REQUIRED


@pytest.mark.parametrize(
    ("address", "is_forbidden"),
    [
        ("127.0.0.2", True),
        ("::ffff:127.0.0.1", True),
        ("fe80::1%eth0", True),
        ("169.254.169.254", True),
        ("0.0.0.0", True),
        ("fd00:ec2::254", True),
        ("10.0.0.1", False),
        ("2001:db8::1", False),
    ],
)
def test_loopback_link_local_and_metadata_addresses_are_off_limits(
    address: str, is_forbidden: bool
) -> None:
    assert is_restricted_address(address) is is_forbidden
