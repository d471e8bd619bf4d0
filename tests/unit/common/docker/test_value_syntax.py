"""Tests values in flags and compose files. The expected results are those of docker 28."""

import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.docker import value_syntax
from common.errors import Invalid


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("run --a\n# why\n--b\n", ["run", "--a", "--b"]),
        ("a#b '#c' \\#d #e f", ["a#b", "#c", "#d"]),
        ('sh -c \'a \\n b\' "c\\"d\\n"', ["sh", "-c", "a \\n b", 'c"dn']),
        ("a'b'\"c\"d ''", ["abcd", ""]),
        ("a\\ b", ["a b"]),
        ("  ", []),
        ("a\u00a0b", ["a\u00a0b"]),
    ],
)
def test_a_command_line_is_split_as_by_docker(text: str, words: list[str]) -> None:
    assert value_syntax.split_command(text) == words


@pytest.mark.parametrize("text", ["a 'b", 'a "b', "a\\"])
def test_a_command_line_with_an_open_quote_is_refused(text: str) -> None:
    with pytest.raises(Invalid, match=r"closing quotation|backslash"):
        value_syntax.split_command(text)


@settings(max_examples=100, deadline=None, derandomize=True)
@given(words=st.lists(st.text(max_size=8), max_size=5))
def test_quoted_words_are_read_back_unchanged(words: list[str]) -> None:
    escaped = (word.replace("\\", "\\\\").replace('"', '\\"') for word in words)
    assert value_syntax.split_command(" ".join(f'"{word}"' for word in escaped)) == words


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        ("80", [(0, 80, "tcp")]),
        ("8080:80/UDP", [(8080, 80, "udp")]),
        ("0.0.0.0:8080:80", [(8080, 80, "tcp")]),
        ("[::]:8080:80", [(8080, 80, "tcp")]),
        ("0.0.0.0::80", [(0, 80, "tcp")]),
        ("3000-3001:80-81", [(3000, 80, "tcp"), (3001, 81, "tcp")]),
    ],
)
def test_published_ports_are_parsed(text: str, ports: list[tuple[int, int, str]]) -> None:
    found = value_syntax.parse_published_ports(text)
    assert [(p["PublishedPort"], p["TargetPort"], p["Protocol"]) for p in found] == ports


def test_a_port_with_an_address_is_refused_with_advice() -> None:
    with pytest.raises(Invalid) as caught:
        value_syntax.parse_published_ports("[::1]:53:5353/udp")
    line = '{target: 5353, published: 53, protocol: udp, mode: host, host_ip: "::1"}'
    assert f"write {line} in a file" in str(caught.value)


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        ("1m30s", 90e9),
        (".5s", 5e8),
        ("1.5h", 5400e9),
        ("10µs", 1e4),
        ("10μs", 1e4),
        ("0", 0),
        ("1d", 864e11),
        ("1w", 6048e11),
    ],
)
def test_durations_are_parsed(text: str, nanoseconds: float) -> None:
    assert value_syntax.parse_duration(text) == nanoseconds


def test_a_duration_without_a_unit_is_refused() -> None:
    with pytest.raises(Invalid, match="'30' is not a duration; write 30s"):
        value_syntax.parse_duration("30")


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("64m", 64 << 20),
        ("1.5GB", 3 << 29),
        ("2 KiB", 2048),
        ("7", 7),
        (".5k", 512),
        ("1.g", 1 << 30),
    ],
)
def test_sizes_are_parsed(text: str, size: int) -> None:
    assert value_syntax.parse_size(text) == size


READERS = [
    value_syntax.parse_duration,
    value_syntax.parse_size,
    value_syntax.parse_nano_cpus,
    value_syntax.split_command,
    value_syntax.parse_published_ports,
    value_syntax.parse_restart_policy,
]


@settings(max_examples=300, deadline=None, derandomize=True)
@given(text=st.text(alphabet="0123456789.:-/ '\"\\#abdghkmnostuwµ[]", max_size=16))
def test_any_text_is_read_or_refused(text: str) -> None:
    for read in READERS:
        with contextlib.suppress(Invalid):
            read(text)
