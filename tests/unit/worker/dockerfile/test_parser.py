"""Tests how a Dockerfile is split: directives, comments, continued lines, here-documents."""

import pytest

from common.errors import Invalid
from worker.dockerfile.parser import split_instructions


def test_continued_lines_lose_comments_and_keep_their_line_number() -> None:
    text = "\n# first\nFROM a\nrun echo \\\n  # inside\n\n  hi \\\\\nCMD x"
    lines = split_instructions(text).lines
    assert [(line.number, line.name, line.rest) for line in lines] == [
        (3, "FROM", "a"),
        (4, "RUN", "echo   hi \\\\"),
        (8, "CMD", "x"),
    ]


def test_parser_directives_only_work_at_the_top_of_a_dockerfile() -> None:
    found = split_instructions("# syntax=docker/dockerfile:1\n# escape=`\nFROM a\nRUN dir `\n c:\\")
    assert (found.escape, found.lines[1].rest) == ("`", "dir  c:\\")
    assert split_instructions("# hello\n# escape=`\nFROM a").escape == "\\"


def test_here_documents_belong_to_the_instruction_before_them() -> None:
    text = "FROM a\nRUN <<EOF cat <<-'B'\none\nEOF\n\ttwo $x\n\tB\nCOPY <<x /x\n$y\nx\n"
    _, run, copy = split_instructions(text).lines
    assert [(d.name, d.content, d.expand) for d in run.heredocs] == [
        ("EOF", "one\n", True),
        ("B", "two $x\n", False),
    ]
    assert (copy.number, copy.heredocs[0].text) == (7, "$y\n")


def test_flags_are_separated_from_the_arguments() -> None:
    line = split_instructions('FROM a\nCOPY --chown=1:2 --from="b" -- --x /y').lines[1]
    assert (line.flags, line.rest) == (("chown=1:2", "from=b"), "--x /y")


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "file with no instructions"),
        ("# escape=x\nFROM a", "line 1: invalid escape token"),
        ("# escape=`\n# escape=`\nFROM a", "line 2: only one escape"),
        ("# syntax=else/where\nFROM a", "line 1: syntax 'else/where' is not supported"),
        ("FROM a\nRUN <<EOF\nx", "line 2: unterminated heredoc"),
    ],
)
def test_dockerfile_syntax_errors_name_the_line(text: str, why: str) -> None:
    with pytest.raises(Invalid, match=why):
        split_instructions(text)


def test_a_remark_may_follow_the_image_of_the_syntax_directive() -> None:
    assert (
        split_instructions("# syntax=docker/dockerfile:1.7 # for --mount\nFROM a").lines[0].name
        == "FROM"
    )
