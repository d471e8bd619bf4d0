"""Tests how a difference in the order of variables is described."""

from common.compose.spec_diff import describe_changes


def test_another_order_of_variables_is_described() -> None:
    old, new = {"Env": ["A=1", "B=2"]}, {"Env": ["B=2", "A=1"]}
    assert list(describe_changes(old, new)) == ["Env: order of variables"]
