"""Tests which stages are built, and with which variables."""

import pytest

from common.errors import Invalid
from worker.dockerfile.build_args import ArgScope
from worker.dockerfile.stages import (
    BuildPlan,
    duplicate_stage_warnings,
    parse_dockerfile,
    plan_build,
)

SEVERAL = """
ARG TAG=1
ARG BASE=one:${TAG}
FROM ${BASE} AS base
FROM base AS unused
FROM two AS tools
RUN --mount=type=bind,from=base,target=/b true
FROM scratch AS last
COPY --from=tools /a /a
COPY --from=some/image /b /b
COPY --from=0 /c /c
FROM last
"""


def planned(text: str, target: str = "", **given: str | None) -> BuildPlan:
    return plan_build(parse_dockerfile(text), target, {}, ArgScope(given=given))


def test_only_stages_that_the_target_needs_are_built() -> None:
    found = planned(SEVERAL, TAG="7")
    assert [(p.stage.start.name, p.base, p.parent) for p in found.stages] == [
        ("base", "one:7", None),
        ("tools", "two", None),
        ("last", "scratch", None),
        ("", "", 3),
    ]
    assert [sorted(p.needs) for p in found.stages] == [[], [0], [0, 2], [3]]
    assert [p.stage.number for p in planned(SEVERAL, "unused").stages] == [0, 1]


def test_labels_of_a_build_request_become_the_last_steps() -> None:
    found = plan_build(parse_dockerfile("FROM a\nCMD x"), "", {"b": "$x", "a": "1"}, ArgScope())
    texts = [step.line.text for step in found.stages[0].stage.steps]
    assert texts == ["CMD x", "LABEL a=1", "LABEL b=$x"]


@pytest.mark.parametrize(
    ("text", "target", "why"),
    [
        ("RUN x", "", "line 1: no build stage in current context"),
        ("FROM a", "b", 'target stage "b" could not be found'),
        ("FROM ${NO}", "", r"line 1: base name \(\$\{NO\}\) should not be blank"),
        ("FROM a AS x\nCOPY --from=x b c", "", "line 2: .* refers to current build stage"),
        ("FROM a AS x\nCOPY --from=y b c\nFROM a AS y", "x", "line 2: .* be defined before"),
        ("ARG x=${y\nFROM a", "", "line 1: failed to process"),
    ],
)
def test_dockerfiles_with_invalid_stages_are_refused(text: str, target: str, why: str) -> None:
    with pytest.raises(Invalid, match=why):
        planned(text, target)


def test_a_repeated_stage_name_refers_to_the_last_such_stage() -> None:
    text = "FROM a AS x\nFROM b AS X\nFROM x AS c\nCOPY --from=x /a /a"
    found = planned(text)
    assert [(p.stage.number, p.parent) for p in found.stages] == [(1, None), (2, 1)]
    assert [p.base for p in planned(text, "x").stages] == ["b"]
    assert list(duplicate_stage_warnings(parse_dockerfile(text))) == [
        "line 2: stage name 'x' is also used in line 1. Later lines refer to this stage: "
        "give it another name"
    ]
    assert list(duplicate_stage_warnings(parse_dockerfile(SEVERAL))) == []


def test_arg_before_from_can_use_the_platform_and_other_arguments() -> None:
    text = "ARG A=1 B=${A}-${TARGETARCH}\nARG C=$B\nFROM x:$C"
    scope = ArgScope(given={"A": "2"}, shared={"TARGETARCH": "arm64"})
    assert plan_build(parse_dockerfile(text), "", {}, scope).stages[0].base == "x:2-arm64"


def test_build_arguments_have_no_value_before_their_arg_instruction() -> None:
    shared = ArgScope(given={"A": "given", "B": None}, shared={"G": "global"})
    assert shared.effective_args == {}
    scope = shared.with_args([("A", "default"), ("B", "default"), ("G", None), ("N", None)])
    assert scope.effective_args == {"A": "given", "B": "default", "G": "global"}


def test_the_later_of_arg_and_env_sets_a_variable() -> None:
    scope = ArgScope().with_args([("A", "arg"), ("N", None)])
    assert scope.variables(["A=base", "N=base"]) == {"A": "arg", "N": "base"}
    scope = scope.with_env_overrides(["A"])
    assert (scope.variables(["A=env"]), scope.run_environment()) == ({"A": "env"}, {})
    scope = scope.with_args([("A", "again")])
    assert (scope.variables(["A=env"]), scope.run_environment()) == ({"A": "again"}, {"A": "again"})


def test_proxy_arguments_need_no_arg_instruction() -> None:
    scope = ArgScope(given={"HTTP_PROXY": "p"})
    assert scope.run_environment() == {"HTTP_PROXY": "p", "http_proxy": "p"}
    assert scope.variables(()) == {"HTTP_PROXY": "p"}


def test_an_arg_without_a_value_keeps_the_earlier_value() -> None:
    scope = ArgScope().with_args([("A", "1")])
    assert scope.with_args([("A", None)]).run_environment() == {"A": "1"}
    assert scope.with_env_overrides(["A"]).with_args([("A", None)]).variables(["A=env"]) == {
        "A": "env"
    }
    assert planned("ARG A=1\nARG A B=$A\nFROM x:$A$B").stages[0].base == "x:11"
