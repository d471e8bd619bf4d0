"""Tests on which networks a service asks for its `container_name`."""

import pytest
from msgspec.structs import replace

from common.compose.stack_labels import CONTAINER_NAME
from common.model.extension_labels import STACK
from common.model.network import Network
from common.model.service import Service
from common.model.task import NetworkAttachmentConfig
from manager.queries.name_claims import claimed_name
from tests.support import build


def network(**fields: object) -> Network:
    made = build.network()
    return replace(made, spec=replace(made.spec, **fields))


def member(name: str = "Shop-DB", aliases: tuple[str, ...] = ("db",)) -> Service:
    attachment = NetworkAttachmentConfig(target=network().id, aliases=aliases)
    task = replace(build.task_spec(), networks=(attachment,))
    return build.service("shop_db", labels={STACK: "shop", CONTAINER_NAME: name}, task=task)


@pytest.mark.parametrize(
    ("fields", "claim"),
    [
        ({}, "shop-db"),
        ({"labels": {STACK: "proxy"}}, "shop-db"),
        ({"labels": {STACK: "shop"}}, ""),  # there, the name is an ordinary alias
        ({"driver": "bridge"}, ""),
    ],
)
def test_a_name_is_claimed_only_on_an_overlay_network_of_others(fields, claim):
    assert claimed_name(member(), network(**fields)) == claim


def test_no_name_is_claimed_on_a_network_that_the_compose_file_does_not_have():
    assert not claimed_name(member(aliases=()), network())  # as after --network-add


@pytest.mark.parametrize(
    ("name", "is_claimed"), [("a" * 63, True), ("a" * 64, False), ("shop.test", False)]
)
def test_only_a_single_dns_label_is_claimed(name, is_claimed):
    assert bool(claimed_name(member(name), network())) is is_claimed
