"""Parses the labels for allowed addresses, rate limits and the like."""

import contextlib
import re

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.errors import Invalid
from common.model import route_label
from common.protocol import route_options
from common.protocol.route_options import SETTING_LABELS, Options, ServiceOptions
from common.protocol.route_settings import RateLimit, RouteSettings

# For each option: a default, and another value
VALUES = {
    "cert": ("tls", "Other"),
    "redirect": ("www.a.test", "www.b.test"),
    "strip": ("on", "off"),
    "page": ("sorry", "Other"),
    "password": ("login", "Other"),
    "timeout": ("1m", "5m"),
    "check": ("/Health", "off"),
    "allow": ("10.0.0.0/8", "::1"),
    "rate_limit": ("1/s", "2/s"),
    "sticky": ("on", "off"),
    "protocol": ("grpc", "http"),
    "hsts": ("1d", "0s"),
    "compress": ("on", "off"),
    "log": ("on", "off"),
}


def parse(labels: dict[str, str]) -> RouteSettings:
    return route_options.parse(labels, ()).defaults.settings


def with_names(labels: dict[str, str]) -> ServiceOptions:
    routes = route_label.parse("label", "a.test:80, one=b.test:80, two=c.test:80")
    return route_options.parse({f"shoal.route.{key}": text for key, text in labels.items()}, routes)


@pytest.mark.parametrize("label", route_options.LABELS)
def test_each_option_can_be_set_for_one_route(label: str) -> None:
    option = label.removeprefix("shoal.route.")
    default, other = VALUES[option]
    found = with_names({f"one.{option}": other, option: default})
    assert found.of("") == found.of("two") == with_names({option: default}).defaults != Options()
    assert found.of("one") == with_names({f"one.{option}": other}).of("one") != found.defaults


@pytest.mark.parametrize("option", sorted(VALUES.keys() - {"redirect", "timeout", "protocol"}))
def test_a_route_inherits_a_default_or_switches_it_off(option: str) -> None:
    default = VALUES[option][0]
    found = with_names({option: default, f"one.{option}": "off", "two.protocol": "http"})
    assert found.of("one") == Options(check="off" if option == "check" else "")
    assert found.of("two") == found.defaults


def test_a_secret_for_all_routes_can_have_the_name_off() -> None:
    assert with_names({"password": "off"}).defaults.password == "off"
    labels = {"shoal.route.password": "off", "shoal.route.one.password": "off"}
    assert [one.key for one in route_options.secret_references(labels)] == ["shoal.route.password"]


@pytest.mark.parametrize(
    ("text", "host"),
    [
        ("BÜCHER.test.", "xn--bcher-kva.test"),
        ("bu\u0308cher.test", "xn--bcher-kva.test"),
        ("*.straße.test", "*.xn--strae-oqa.test"),
        ("例え。テスト", "xn--r8jz45g.xn--zckzah"),
    ],
)
def test_an_international_name_means_what_a_browser_sends(text: str, host: str) -> None:
    assert route_label.parse("label", f"{text}:80")[0].host == host
    assert route_label.parse_hosts(text) == (host,)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("allow", "10.0.0.1,\r\n FD00::/8", RouteSettings(allow=("10.0.0.1/32", "fd00::/8"))),
        ("allow", "::ffff:10.0.0.0/104", RouteSettings(allow=("10.0.0.0/8",))),
        ("rate_limit", "9 / M", RouteSettings(rate_limit=RateLimit(requests=9, period_s=60))),
        ("protocol", " gRPC", RouteSettings(protocol="grpc")),
        ("hsts", "0s", RouteSettings(hsts_s=0)),
        ("log", "on", RouteSettings(log_ms=0)),
        ("log", "1.5s", RouteSettings(log_ms=1500)),
        ("log", "off", RouteSettings()),
    ],
)
def test_values_are_read(name: str, text: str, expected: RouteSettings) -> None:
    assert parse({f"shoal.route.{name}": text}) == expected


@pytest.mark.parametrize(
    ("name", "text", "remedy"),
    [
        ("allow", " , ", "nobody would get in"),
        ("allow", "10.1.2.3/8", "write 10.1.2.3 for one address, or 10.0.0.0/8"),
        ("allow", "fe80::1%eth0", "is not an address or a range"),
        ("allow", "10.0.0.1," * 101, "use 100 at most"),
        ("rate_limit", "0/s", "20/s"),
        ("rate_limit", "100", "20/s"),
        ("sticky", "true", "use on or off"),
        ("protocol", "tcp", "h2c"),
        ("hsts", "on", "such as 180d"),
        ("log", "-1s", "such as 500ms"),
    ],
)
def test_a_bad_value_gets_a_remedy(name: str, text: str, remedy: str) -> None:
    with pytest.raises(Invalid, match=f"shoal.route.{name} = .*{remedy}"):
        parse({f"shoal.route.{name}": text})


@settings(derandomize=True)
@given(st.sampled_from(SETTING_LABELS), st.text("019fdms:./, %;#\n-٣", max_size=10))
def test_nothing_comes_out_that_haproxy_would_interpret(label: str, text: str) -> None:
    with contextlib.suppress(Invalid):
        encoded = msgspec.json.encode(parse({label: text}))
        assert re.fullmatch(rb'[\w{}\[\]":./,]*', encoded)
