"""Tests flags of services that can be repeated, at the creation and in updates."""

from typing import Any

import click
import pytest

from cli.flags.service.spec import apply_update_flags, spec_from_flags

GIVEN = {
    "image": "a",
    "group": ("audio", "27"),
    "host": ("db:10.0.0.1", "db=fd00::1", "api:10.0.0.2"),
    "dns": ("10.0.0.53",),
    "dns_search": ("example.com",),
    "dns_option": ("ndots:2",),
    "ulimit": ("nofile=1024:2048", "core=-1"),
    "placement_pref": ("spread=node.labels.zone", "spread=node.labels.rack"),
}


def test_repeated_options_set_the_same_fields_as_in_docker() -> None:
    template = spec_from_flags(GIVEN, {})["TaskTemplate"]
    assert template["ContainerSpec"] == {
        "Image": "a",
        "Groups": ["audio", "27"],
        "Hosts": ["10.0.0.1 db", "fd00::1 db", "10.0.0.2 api"],
        "DNSConfig": {
            "Nameservers": ["10.0.0.53"],
            "Search": ["example.com"],
            "Options": ["ndots:2"],
        },
        "Ulimits": [
            {"Name": "nofile", "Soft": 1024, "Hard": 2048},
            {"Name": "core", "Soft": -1, "Hard": -1},
        ],
    }


@pytest.mark.parametrize(
    ("field", "flags", "expect"),
    [
        ("Groups", {"group_add": ("27", "x"), "group_rm": ("audio",)}, ["27", "x"]),
        ("Hosts", {"host_rm": ("db",)}, ["10.0.0.2 api"]),
        ("Hosts", {"host_rm": ("db:fd00::1", "api")}, ["10.0.0.1 db"]),
        (
            "Hosts",
            {"host_add": ("api:10.0.0.3",), "host_rm": ("db",)},
            ["10.0.0.2 api", "10.0.0.3 api"],
        ),
        (
            "Ulimits",
            {"ulimit_add": ("core=0",), "ulimit_rm": ("nofile",)},
            [{"Name": "core", "Soft": 0, "Hard": 0}],
        ),
    ],
)
def test_update_options_add_replace_and_remove_values(
    field: str, flags: dict[str, Any], expect: list[Any]
) -> None:
    before = spec_from_flags(GIVEN, {})["TaskTemplate"]["ContainerSpec"]
    after = apply_update_flags(spec_from_flags(GIVEN, {}), flags, {})["TaskTemplate"][
        "ContainerSpec"
    ]
    assert after == before | {field: expect}


def test_update_options_change_dns_and_placement_preferences() -> None:
    flags = {
        "dns_add": ("10.0.0.54",),
        "dns_rm": ("10.0.0.53",),
        "dns_search_rm": ("example.com",),
        "dns_option_add": ("timeout:1",),
        "placement_pref_rm": ("spread=node.labels.zone",),
        "placement_pref_add": ("spread=node.labels.row",),
    }
    template = apply_update_flags(spec_from_flags(GIVEN, {}), flags, {})["TaskTemplate"]
    assert template["ContainerSpec"]["DNSConfig"] == {
        "Nameservers": ["10.0.0.54"],
        "Search": [],
        "Options": ["ndots:2", "timeout:1"],
    }
    spreads = [item["Spread"]["SpreadDescriptor"] for item in template["Placement"]["Preferences"]]
    assert spreads == ["node.labels.rack", "node.labels.row"]


@pytest.mark.parametrize(
    ("flag", "text", "remedy"),
    [
        ("host", "db", "write NAME:ADDR"),
        ("host", "db:there", "write NAME:ADDR"),
        ("host", ":10.0.0.1", "write NAME:ADDR"),
        ("host", "a b:10.0.0.1", "write NAME:ADDR"),
        ("dns", "resolver", "is not an IP address"),
        ("ulimit", "nofile", "write NAME=SOFT"),
        ("ulimit", "nofile=1:", "write NAME=SOFT"),
        ("ulimit", "=1", "write NAME=SOFT"),
        ("placement_pref", "node.labels.zone", "write spread=node.labels.NAME"),
    ],
)
def test_invalid_values_are_refused_with_a_remedy(flag: str, text: str, remedy: str) -> None:
    for given in ({flag: (text,)}, {f"{flag}_add": (text,)}):
        with pytest.raises(click.BadParameter, match=remedy):
            apply_update_flags(spec_from_flags({"image": "a"}, {}), given, {})
