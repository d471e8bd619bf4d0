"""Tests build arguments that need no ARG."""

import datetime as dt

import pytest

from common.errors import Invalid
from worker.builder.build import _plan
from worker.builder.build_request import BuildRequest
from worker.builder.builtin_build_args import BuiltInArgs, is_built_in_arg, parse_built_in_args
from worker.dockerfile.stages import parse_dockerfile


def test_built_in_build_arguments_are_read() -> None:
    found = parse_built_in_args(
        {
            "SOURCE_DATE_EPOCH": "1700000000",
            "BUILDKIT_CONTEXT_KEEP_GIT_DIR": "1",
            "BUILDKIT_CACHE_MOUNT_NS": "one",
            "BUILDKIT_SANDBOX_HOSTNAME": "box",
            "BUILDKIT_SYNTAX": "dockerfile.v0",
            "OTHER": None,
        }
    )
    assert found == BuiltInArgs(
        created=dt.datetime(2023, 11, 14, 22, 13, 20, tzinfo=dt.UTC),
        keep_git=True,
        cache_namespace="one",
        hostname="box",
    )
    assert parse_built_in_args({"SOURCE_DATE_EPOCH": None}) == BuiltInArgs()
    assert [is_built_in_arg(name) for name in ("SOURCE_DATE_EPOCH", "BUILDKIT_X", "X")] == [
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
        parse_built_in_args({name: value})


def test_a_given_platform_argument_counts_in_from() -> None:
    request = BuildRequest(arguments={"TARGETARCH": "other", "TARGETOS": None})
    found = _plan(request, parse_dockerfile("FROM a:$TARGETOS-$TARGETARCH"), "")
    assert found.stages[0].base == "a:linux-other"
