"""Tests how the changed variables of real specs are described."""

from msgspec import to_builtins

from common.compose.spec_diff import describe_changes
from common.model.task import ContainerSpec


def test_changed_variables_are_named_without_their_values() -> None:
    old = ContainerSpec(env=("KEPT=1", "KEY=old", "GONE=1"))
    new = ContainerSpec(env=("KEPT=1", "KEY=new=er"))
    assert list(describe_changes(to_builtins(old), to_builtins(new))) == ["Env: GONE, KEY"]
