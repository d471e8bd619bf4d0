"""Tests labels for features that Docker's API has no field for."""

import datetime as dt

import pytest

from common.errors import Invalid
from common.model import extension_labels
from manager.api import validate
from manager.specs import extensions
from tests.support import build


def extensions_of(**given: str) -> extensions.ServiceExtensions:
    return extensions.parse_labels(
        build.service(labels={f"shoal.{name}": text for name, text in given.items()}).spec
    )


def test_a_service_without_shoal_labels_has_no_extensions() -> None:
    assert (
        extensions.parse_stored(build.service(labels={"team": "a"}).spec)
        == extensions.ServiceExtensions()
    )


@pytest.mark.parametrize(
    ("text", "seconds"), [("0", 0), ("30s", 30), ("1m30s", 90), ("1.5h", 5400), ("250ms", 0.25)]
)
def test_durations_in_labels_are_parsed(text: str, seconds: float) -> None:
    assert extensions_of(loss_grace=text).loss_grace == dt.timedelta(seconds=seconds)


@pytest.mark.parametrize("text", ["", "5", "-1s", "1 d", "99999h", "s"])
def test_an_invalid_duration_in_a_label_is_refused_with_advice(text: str) -> None:
    with pytest.raises(Invalid, match=r"label shoal.loss_grace = .*(write|use)"):
        extensions_of(loss_grace=text)


def test_the_label_near_names_services_and_zones() -> None:
    found = extensions_of(near="db, cache:node.labels.zone,db").near
    assert found == (
        extensions.ServiceAffinity("db"),
        extensions.ServiceAffinity("cache", "node.labels.zone"),
    )


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("near", "db:zone"),
        ("apart", ":node.labels.a"),
        ("apart", "db:node.labels."),
        ("near", ",".join(f"s{number}" for number in range(17))),
        ("strategy", "random"),
        ("devices", "fuse"),
        ("devices", "/dev/../etc"),
        ("devices", "/dev/a:/dev/b:x"),
        ("privileged", "yes"),
        ("autoscale", "5-2"),
        ("autoscale", "0-3"),
        ("autoscale", "2"),
        ("autoscale", "1-0000001009999"),
        ("schedule.history", "101"),
        ("schedule.history", "0000000011999"),
    ],
)
def test_an_invalid_value_of_a_label_is_refused_with_advice(name: str, text: str) -> None:
    with pytest.raises(Invalid, match=f"label shoal.{name}.*(write|use|not SERVICE|a number from)"):
        extensions_of(**{name: text})


def test_contradictory_near_and_apart_labels_are_refused() -> None:
    with pytest.raises(Invalid, match="has no meaning for a global service"):
        extensions.validate_labels(
            build.service(labels={extension_labels.NEAR: "db"}, global_=True).spec
        )
    with pytest.raises(Invalid, match="both name db; choose one"):
        extensions.validate_labels(
            build.service(labels={extension_labels.NEAR: "db", extension_labels.APART: "a,db"}).spec
        )


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("shoal.lossgrace", "the most similar one is shoal.loss_grace$"),
        ("shoal.route.pasword", "the most similar one is shoal.route.password$"),
        ("shoal.routes", "the most similar one is shoal.route$"),
        ("shoal.routes.password", "the most similar one is shoal.route.password$"),
        ("shoal.routes.admin.password", "the most similar one is shoal.route.admin.password$"),
        ("shoal.rout.a.alow", "the most similar one is shoal.route.a.allow$"),
        ("shoal.backup.admin.password", "those that begin with shoal. are"),
        ("shoal.route.headers", "write shoal.route.OPTION or .* strip"),
        ("shoal.headers", "those that begin with shoal. are .*shoal.route.strip"),
    ],
)
def test_an_unknown_shoal_label_is_refused(name: str, remedy: str) -> None:
    with pytest.raises(Invalid, match=f"'{name}' is not known; {remedy}"):
        validate.service(build.service(labels={name: "1m"}).spec)


def test_invalid_labels_in_a_stored_spec_are_ignored() -> None:
    """Otherwise, the leader's loops would stop."""
    spec = build.service(labels={"shoal.unknown": "x", extension_labels.LOSS_GRACE: "1m"}).spec
    assert extensions.parse_stored(spec) == extensions.ServiceExtensions()


def test_the_label_publish_at_accepts_addresses_and_subnets() -> None:
    assert extensions_of(**{"publish.at": "10.0.0.0/8, 192.0.2.1"}).publish_at == (
        "10.0.0.0/8",
        "192.0.2.1/32",
    )
    for text in ("10.0.0.1/8", "eth0", ",".join(f"10.0.0.{n}" for n in range(17))):
        with pytest.raises(Invalid, match=r"label shoal.publish.at.*(write|use)"):
            extensions_of(**{"publish.at": text})


def test_an_address_range_has_no_scope_id() -> None:
    found = extensions_of(**{"route.trusted": "fe80::1%eth 0,fe80::%eth0/64"})
    assert found.trusted == ("fe80::1/128", "fe80::/64")
