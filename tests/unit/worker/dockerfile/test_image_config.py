"""Tests how instructions change an image's settings."""

from typing import Any

import pytest

from worker.dockerfile.image_config import apply_instruction
from worker.dockerfile.instructions import parse_instruction
from worker.dockerfile.parser import parse_single_line
from worker.dockerfile.stages import BuildStep


def settings_after(text: str, before: dict[str, Any], **variables: str) -> dict[str, Any]:
    line = parse_single_line(text)
    return apply_instruction(
        before, BuildStep(line, parse_instruction(line, "\\")), variables, "\\"
    )[0]


@pytest.mark.parametrize(
    ("text", "before", "expect"),
    [
        ("ENV a=2 c=$x", {"Env": ["a=1", "b=1"]}, {"Env": ["a=2", "b=1", "c=X"]}),
        ("LABEL a=$x", {"Labels": {"b": "1"}}, {"Labels": {"b": "1", "a": "X"}}),
        ("WORKDIR b/../$x", {"WorkingDir": "/a"}, {"WorkingDir": "/a/X"}),
        ("WORKDIR $unset", {"WorkingDir": "/a"}, {"WorkingDir": "/a"}),
        ("WORKDIR /c/", {"WorkingDir": "/a"}, {"WorkingDir": "/c"}),
        ("CMD echo $x", {}, {"Cmd": ["/bin/sh", "-c", "echo $x"]}),
        ("CMD a", {"Shell": ["ash"]}, {"Shell": ["ash"], "Cmd": ["ash", "a"]}),
        ("CMD []", {"Cmd": ["a"]}, {}),
        ("CMD", {"Cmd": ["a"]}, {"Cmd": ["/bin/sh", "-c", ""]}),
        ('ENTRYPOINT ["a"]', {"Cmd": ["b"]}, {"Entrypoint": ["a"]}),
        ("EXPOSE 127.0.0.1:8080:80 81:82", {}, {"ExposedPorts": {"80/tcp": {}, "82/tcp": {}}}),
        ("EXPOSE 80 $x", {}, {"ExposedPorts": {"80/tcp": {}, "53/udp": {}, "54/udp": {}}}),
        ("VOLUME /a /b", {}, {"Volumes": {"/a": {}, "/b": {}}}),
        ("STOPSIGNAL SIGINT", {}, {"StopSignal": "SIGINT"}),
        ("USER $x", {}, {"User": "X"}),
        ("ONBUILD RUN a $x", {"OnBuild": ["b"]}, {"OnBuild": ["b", "RUN a $x"]}),
        (
            "HEALTHCHECK --timeout=2s CMD a",
            {},
            {"Healthcheck": {"Test": ["CMD-SHELL", "a"], "Timeout": 2 * 10**9}},
        ),
    ],
)
def test_instructions_change_the_image_config(
    text: str, before: dict[str, Any], expect: dict[str, Any]
) -> None:
    x = "53-54/udp" if text.startswith("EXPOSE") else "X"
    assert settings_after(text, before, x=x) == expect


def test_entrypoint_keeps_a_cmd_of_the_same_stage() -> None:
    line = parse_single_line('ENTRYPOINT ["a"]')
    step = BuildStep(line, parse_instruction(line, "\\"))
    found, told = apply_instruction({"Cmd": ["b"]}, step, {}, "\\", own_command=True)
    assert (found, told) == ({"Cmd": ["b"], "Entrypoint": ["a"]}, 'ENTRYPOINT ["a"]')


@pytest.mark.parametrize("text", ["EXPOSE 80000", "EXPOSE http", "STOPSIGNAL NO", "ENV $no=1"])
def test_invalid_ports_signals_and_variable_names_are_refused(text: str) -> None:
    with pytest.raises(Exception, match=r"invalid containerPort|Invalid signal|blank"):
        settings_after(text, {})
