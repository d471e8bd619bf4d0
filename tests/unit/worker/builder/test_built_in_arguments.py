"""Tests build arguments that need no ARG."""

import datetime as dt

import pytest

from common.errors import Invalid
from worker.builder.build import _plan
from worker.builder.built_in_arguments import BuiltIn, is_built_in, read_built_in
from worker.builder.request import Request
from worker.dockerfile.stages import load


def test_built_in_build_arguments_are_read() -> None:
    found = read_built_in(
        {
            "SOURCE_DATE_EPOCH": "1700000000",
            "BUILDKIT_CONTEXT_KEEP_GIT_DIR": "1",
            "BUILDKIT_CACHE_MOUNT_NS": "one",
            "BUILDKIT_SANDBOX_HOSTNAME": "box",
            "BUILDKIT_SYNTAX": "dockerfile.v0",
            "OTHER": None,
        }
    )
    assert found == BuiltIn(
        created=dt.datetime(2023, 11, 14, 22, 13, 20, tzinfo=dt.UTC),
        keep_git=True,
        cache_namespace="one",
        hostname="box",
    )
    assert read_built_in({"SOURCE_DATE_EPOCH": None}) == BuiltIn()
    assert [is_built_in(name) for name in ("SOURCE_DATE_EPOCH", "BUILDKIT_X", "X")] == [
        True,
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("SOURCE_DATE_EPOCH", "yesterday"),
        ("SOURCE_DATE_EPOCH", "9" * 30),
        ("BUILDKIT_SYNTAX", "else/where"),
    ],
)
def test_errors_name_a_built_in_argument_and_its_invalid_value(name: str, value: str) -> None:
    with pytest.raises(Invalid, match=f"{name}.*{value}"):
        read_built_in({name: value})


def test_a_given_platform_argument_counts_in_from() -> None:
    request = Request(arguments={"TARGETARCH": "other", "TARGETOS": None})
    found = _plan(request, load("FROM a:$TARGETOS-$TARGETARCH"), "")
    assert found.stages[0].base == "a:linux-other"
