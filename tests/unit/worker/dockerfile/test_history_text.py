"""Tests the lines in an image's history."""

import pytest

from worker.dockerfile import history_text
from worker.dockerfile.image_config import apply_instruction
from worker.dockerfile.instructions import Copy, parse_instruction
from worker.dockerfile.parser import parse_single_line
from worker.dockerfile.stages import BuildStep


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("ENV A=1 B='x y'", "ENV A=1 B=x y"),
        ("EXPOSE 80 9000-9001/udp", "EXPOSE [80/tcp 9000/udp 9001/udp]"),
        ("ONBUILD RUN x", ""),
        ('CMD ["a", "b"]', 'CMD ["a" "b"]'),
        (
            "HEALTHCHECK --interval=90s --timeout=1500ms --start-period=5ms --retries=3 CMD a b",
            "HEALTHCHECK {Test:[CMD-SHELL a b] Interval:1m30s Timeout:1.5s StartPeriod:5ms "
            "StartInterval:0s Retries:3}",
        ),
    ],
)
def test_history_text_of_instructions_that_change_settings(text: str, shown: str) -> None:
    line = parse_single_line(text)
    after, told = apply_instruction({}, BuildStep(line, parse_instruction(line, "\\")), {}, "\\")
    assert history_text.format_config_step(line.name, told, after) == shown


def test_history_text_of_arg_and_run() -> None:
    assert history_text.format_arg(["A", "B"], {"A": "1", "B": None}) == "ARG A=1 B"
    assert history_text.format_run(["sh", "-c", "x"], {"A": "1"}) == "RUN |1 A=1 sh -c x # buildkit"
    assert history_text.format_run(["x"], {}) == "RUN x # buildkit"


def test_history_text_of_copy() -> None:
    line = parse_single_line("COPY --parents --chmod=644 --chown=a:b --link x y z/")
    do = parse_instruction(line, "\\")
    assert isinstance(do, Copy)
    assert (
        history_text.format_copy(do) == "COPY --parents --chown=a:b --chmod=644 x y z/ # buildkit"
    )


@pytest.mark.parametrize(
    ("nanoseconds", "text"),
    [
        (0, "0s"),
        (2 * 10**7, "20ms"),
        (60 * 10**9, "1m0s"),
        (3661 * 10**9, "1h1m1s"),
        (61_123_456_789, "1m1.123456789s"),
    ],
)
def test_durations_are_written_as_in_go(nanoseconds: int, text: str) -> None:
    assert history_text.format_go_duration(nanoseconds) == text
