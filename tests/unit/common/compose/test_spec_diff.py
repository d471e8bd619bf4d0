"""Tests how `stack plan` lists the differences of two specs."""

import pytest

from common.compose.spec_diff import describe_changes


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({"A": {"Image": "a:1"}}, {"A": {"Image": "a:2"}}, ["Image: a:1 → a:2"]),
        ({"Replicas": 2}, {}, ["Replicas: 2 → none"]),
        ({"Init": False}, {"Init": True}, ["Init: False → True"]),
        ({"Env": ["A=1", "B=2"]}, {"Env": ["A=1", "B=3", "C="]}, ["Env: B, C"]),
        ({"Env": ["KEY=sesame"]}, {}, ["Env: KEY"]),
        ({"Labels": {"Env": "prod"}}, {"Labels": {"Env": "test"}}, ["Env"]),
        ({"Data": "b25l"}, {"Data": "dHdv"}, ["Data"]),
        ({"Args": ["a"]}, {"Args": ["b"]}, ["Args"]),
        ({"Args": ("a",)}, {"Args": ()}, ["Args"]),
        ({"Hostname": "a" * 61}, {"Hostname": "a"}, ["Hostname"]),
        ({"loki-url": "https://me:old@logs"}, {"loki-url": "https://me:new@logs"}, ["loki-url"]),
        ({"A": 1}, {"A": 1}, []),
    ],
)
def test_differences_of_specs_are_listed_without_secret_values(
    old: object, new: object, expected: list[str]
) -> None:
    assert list(describe_changes(old, new)) == expected


def test_images_that_differ_only_in_their_digest_are_shown_differently() -> None:
    old, new = (f"registry.example.com/team/web:2@sha256:{digit * 64}" for digit in "ab")
    [line] = describe_changes({"Image": old}, {"Image": new})
    assert line == f"Image: {old[:-52]} → {new[:-52]}"
