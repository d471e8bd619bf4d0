"""Fills every stored kind with random values, and looks for planted secrets in the differences."""

import datetime as dt
import enum
import random
import types
import typing
from typing import Any

import msgspec
import pytest

from common.model.task import ContainerSpec
from manager.audit.diff import diff_objects
from manager.store.tables import KINDS

PLANTED = "hunter2"
# Texts that are no secret. All others get one, so a new field has to be decided about.
PUBLIC = {
    "aliases", "capability_add", "capability_drop", "condition", "config_name", "constraints",
    "devices", "driver", "failure_action", "groups", "host_ip", "hostname", "hosts", "image",
    "mode", "name", "node_id", "order", "protocol", "publish_mode", "release", "repository",
    "secret_name", "spread_descriptor", "stacks", "stop_signal", "subnet", "target", "type", "user",
    "scope", "volume", "Mount.source", "VolumeAttachment.source", "RouteMaintenance.allow",
    "Access.env_from",
}  # fmt: skip
# Users may give labels and options the names of public fields.
KEYS = ("name", "image", "Image", "user", "token")


def filled(kind: Any, rng: random.Random, field: str = "") -> Any:
    origin, inner = typing.get_origin(kind), typing.get_args(kind)
    if origin in (types.UnionType, typing.Union):
        return None if rng.random() < 0.2 else filled(inner[0], rng, field)
    if origin is tuple:
        return tuple(filled(inner[0], rng, field) for _ in range(rng.randrange(3)))
    if origin is dict:
        return {key: filled(inner[1], rng) for key in rng.sample(KEYS, rng.randrange(3))}
    if issubclass(kind, msgspec.Struct):
        values = {}
        for name, of in typing.get_type_hints(kind).items():
            whole = f"{kind.__name__}.{name}"
            values[name] = filled(of, rng, whole if whole in PUBLIC else name)
        return kind(**values)
    if issubclass(kind, enum.Enum):
        return rng.choice(list(kind))
    if kind is dt.datetime:
        return dt.datetime(2030, 1, rng.randint(1, 2), tzinfo=dt.UTC)
    if kind in (int, float, bool):
        return kind(rng.randrange(2))
    text = rng.choice(("", "a", "b"))
    if field == "env":
        return f"{text}={PLANTED}={rng.randrange(2)}"
    if text and field not in PUBLIC:
        text += PLANTED
    return text.encode() if kind is bytes else text


@pytest.mark.parametrize("kind", [kind.type for kind in KINDS], ids=lambda kind: kind.__name__)
def test_no_planted_secret_appears_in_a_difference(kind: type) -> None:
    rng, lines = random.Random(1), set[str]()
    for _ in range(15):
        old, new = filled(kind, rng), filled(kind, rng)
        assert diff_objects(old, old) == ()
        lines |= {*diff_objects(None, new), *diff_objects(old, new)}
    assert lines
    assert [line for line in lines if PLANTED in line] == []


def test_privileges_that_are_off_are_not_reported_as_added():
    plain, off, on = (
        ContainerSpec(image="web", privileges=one)
        for one in (None, {"NoNewPrivileges": False}, {"NoNewPrivileges": True})
    )
    assert diff_objects(plain, off) == ()
    assert diff_objects(off, on) == ("Privileges: added NoNewPrivileges",)
    assert diff_objects(on, off) == ("Privileges: removed NoNewPrivileges",)
