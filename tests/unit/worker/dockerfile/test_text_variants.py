"""Tests Dockerfiles and .dockerignore files as different editors save them, and very large ones."""

import contextlib
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from common.docker.dockerignore import parse_patterns
from common.errors import Invalid, NotSupported
from worker.dockerfile import shell_lexer
from worker.dockerfile.instructions import Copy
from worker.dockerfile.parser import MAX_INSTRUCTIONS, decode_utf8, split_instructions
from worker.dockerfile.stages import parse_dockerfile

TEXT = """# escape=\\
FROM box:1 AS one

# what follows is one line
RUN echo a \\
  # a comment

    b
COPY <<END /x
text
END
CMD ["a", "b"]
"""
IGNORED = "# a comment\n\n/a b\n!c/\n  d\n"
Change = Callable[[str], str]


def parsed(text: str) -> list[tuple[str, str, list[str]]]:
    return [
        (line.name, " ".join(line.rest.split()), [each.content for each in line.heredocs])
        for line in split_instructions(text).lines
    ]


@pytest.mark.parametrize(
    "change",
    [
        lambda text: text.replace("\n", "\r\n").replace("text\r\n", "text\n"),
        lambda text: text.replace("\n", "\r"),
        lambda text: "\ufeff" + text,
        lambda text: text.rstrip("\n"),
        lambda text: (
            text.replace("\n", "\n\n\n").replace("/x\n\n\n", "/x\n").replace("text\n\n\n", "text\n")
        ),
        lambda text: text.replace("FROM", "from").replace("RUN", "Run").replace("AS", "as"),
        lambda text: text.replace("RUN ", "\tRUN\t").replace("FROM ", "  FROM\t "),
        lambda text: text.replace("a \\\n", "a \\ \t\n"),
    ],
)
def test_line_ends_letter_case_and_blanks_do_not_change_a_dockerfile(change: Change) -> None:
    found = [
        (name, rest.replace(" as ", " AS "), docs) for name, rest, docs in parsed(change(TEXT))
    ]
    assert found == parsed(TEXT)


def test_copied_here_documents_keep_the_line_ends_of_windows() -> None:
    """Scripts of RUN lose them, because a shell would take them for a part of its words."""
    lines = split_instructions(
        "FROM a\r\nCOPY <<END /x\r\na\r\nEND\r\nRUN <<END\r\nb\r\nEND\r\n"
    ).lines
    assert [each.content for line in lines for each in line.heredocs] == ["a\r\n", "b\n"]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_dockerignore_files_can_have_any_line_ends_and_a_bom(mark: str, end: str) -> None:
    assert parse_patterns(mark + IGNORED.replace("\n", end)) == ["a b", "!c", "d"]


@pytest.mark.parametrize(
    ("data", "why"),
    [
        ("FROM a".encode("utf-16"), "but in UTF-16; save it in UTF-8"),
        ("FROM a\nLABEL b=\xe9".encode("latin-1"), "not a text in UTF-8, see line 2"),
    ],
)
def test_dockerfiles_that_are_not_in_utf_8_are_refused(data: bytes, why: str) -> None:
    with pytest.raises(Invalid, match=why):
        decode_utf8("Dockerfile", data)


def test_the_number_of_instructions_is_limited() -> None:
    most = "FROM a\n" + "USER b\n" * (MAX_INSTRUCTIONS - 1)
    assert len(parse_dockerfile(most).stages[0].steps) == MAX_INSTRUCTIONS - 1
    with pytest.raises(Invalid, match=f"line {MAX_INSTRUCTIONS + 1}: a Dockerfile can have"):
        parse_dockerfile(most + "USER b")


class Counting(str):
    """A text that counts the characters that are copied from it."""

    copied = 0

    def __getitem__(self, place: Any) -> str:
        found = super().__getitem__(place)
        Counting.copied += len(found)
        return found


@pytest.mark.parametrize("part", ["--a ", "${a:-b}", "${a#b}", "'a' "])
def test_the_work_for_long_lines_grows_linearly(part: str) -> None:
    def cost(count: int) -> int:
        Counting.copied = 0
        text = Counting(part * count)
        list(shell_lexer.iter_words(text, "\\"))
        shell_lexer.expand(text, {}, "\\")
        return Counting.copied

    assert cost(400) <= 4.1 * cost(100)


def test_the_depth_of_nested_variables_is_limited() -> None:
    deep = "${a:-" * shell_lexer.MAX_DEPTH + "b" + "}" * shell_lexer.MAX_DEPTH
    assert shell_lexer.expand(deep, {}, "\\") == "b"
    with pytest.raises(ValueError, match="more than 100 levels deep"):
        shell_lexer.expand("${a:-" * 100_000, {}, "\\")


def test_a_no_break_space_is_a_part_of_a_file_name() -> None:
    copy = parse_dockerfile("FROM a\nCOPY one\xa0name\tb /x/").stages[0].steps[0].do
    assert isinstance(copy, Copy)
    assert copy.sources == ("one\xa0name", "b")


PIECES = st.sampled_from(
    [*"$={}[],\\\n\r \t\"'#%/*1a\xe9\0", "FROM", "RUN", "COPY", "ARG", "ENV", "--mount=",
     "type=cache", "target", "${", ":-", "<<END", "END", "--"]
)  # fmt: skip


@settings(derandomize=True, max_examples=300, deadline=None)
@given(st.lists(PIECES, max_size=30).map("".join))
@example("--mount=")
def test_any_dockerfile_is_parsed_or_refused(text: str) -> None:
    for whole in (text, f"FROM a\n{text}", f"FROM a\nRUN {text}", f"FROM a\nENV a={text}"):
        said = "line 0"
        try:
            parse_dockerfile(whole)
        except (Invalid, NotSupported) as error:
            said = str(error)
        assert any(word in said for word in ("line ", "no instructions", "no FROM"))


@settings(derandomize=True, max_examples=200, deadline=None)
@given(st.lists(PIECES, max_size=20).map("".join))
def test_any_text_with_variables_is_expanded_or_refused(text: str) -> None:
    found = ""
    with contextlib.suppress(ValueError):
        found = shell_lexer.expand(text, {"a": "b"}, "\\")
    assert len(found) <= len(text)


@settings(derandomize=True, max_examples=200, deadline=None)
@given(st.text(alphabet="ab $'\"\\{}", max_size=20))
def test_escaped_characters_are_not_expanded(text: str) -> None:
    quoted = "".join(f"\\{letter}" for letter in text)
    assert shell_lexer.expand(quoted, {"a": "b"}, "\\") == text
