"""Splits a Dockerfile into instructions. Does no I/O.

Comments are left out. A here-document belongs to its instruction.
"""

import re
from collections.abc import Iterable, Iterator

import msgspec

from common.errors import Invalid
from common.reason_codes import Reason
from worker.dockerfile import shell_lexer

MAX_SIZE = 4 * 1024 * 1024  # maximum size of a Dockerfile in bytes
# Maximum number of instructions. Most of them add a line to the image's history, and each build
# step copies the whole history, so a build with more instructions would take too long.
MAX_INSTRUCTIONS = 5_000
_DIRECTIVE = re.compile(r"#\s*([a-zA-Z][a-zA-Z0-9]*)\s*=\s*(\S.*)\Z")
_FRONTEND = re.compile(
    r"(?:dockerfile\.v0|(?:docker\.io/)?docker/dockerfile(?:-upstream)?(?:[:@]\S+)?)\Z"
)
_HEREDOC = re.compile(r"\d*<<(-?)([^<]+)\Z")
_WITH_HEREDOCS = ("ADD", "COPY", "RUN")


class Heredoc(msgspec.Struct, frozen=True, kw_only=True):
    """A here-document: text in the Dockerfile that an instruction uses as a file or script.

    `expand`: whether to replace variables by their values; false if the document's name is in
    quotes. `chomp`: whether to remove the tabs at the beginning of each line.
    """

    name: str
    text: str
    expand: bool = True
    chomp: bool = False

    @property
    def content(self) -> str:
        return re.sub(r"^\t+", "", self.text, flags=re.MULTILINE) if self.chomp else self.text


class InstructionLine(msgspec.Struct, frozen=True, kw_only=True):
    """An instruction. `number`: the number of its first line in the Dockerfile, counted from 1."""

    number: int
    name: str  # name of the instruction in capitals
    flags: tuple[str, ...] = ()  # the instruction's flags without dashes: "from=base", "link"
    rest: str = ""
    text: str = ""  # the instruction as one line, without comments and contents of here-documents
    heredocs: tuple[Heredoc, ...] = ()


class InstructionLines(msgspec.Struct, frozen=True, kw_only=True):
    lines: tuple[InstructionLine, ...]
    escape: str = "\\"


def syntax_error(number: int, why: object) -> Invalid:
    """Return an error with the line's number and the reason `why`, in Docker's words."""
    return Invalid(
        f"dockerfile parse error on line {number}: {why}", reason=Reason.DOCKERFILE_SYNTAX
    )


def split_instructions(text: str) -> InstructionLines:
    """Split the text of a Dockerfile into instructions. Raises Invalid."""
    lines = _physical(text)
    source = iter(enumerate(lines, 1))
    escape = _directives(lines)
    found: list[InstructionLine] = []
    for number, first in source:
        if _skipped(first):
            continue
        joined = _joined(first.strip("\r").lstrip(), source, escape)
        if joined.strip():
            if len(found) == MAX_INSTRUCTIONS:
                raise syntax_error(
                    number, f"a Dockerfile can have at most {MAX_INSTRUCTIONS} instructions"
                )
            found.append(_line(number, joined, source, escape))
    if not found:
        raise Invalid("file with no instructions")
    return InstructionLines(lines=tuple(found), escape=escape)


def decode_utf8(name: str, data: bytes) -> str:
    """Return the text of the file `name`. Raises Invalid if it is not UTF-8."""
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        # A file in UTF-16, such as one that PowerShell's `>` writes, begins with these bytes.
        kind = ", but in UTF-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else ""
        line = data[: error.start].count(b"\n") + 1
        where = "" if kind else f", see line {line}"
        raise Invalid(
            f"{name} is not a text in UTF-8{kind}{where}; save it in UTF-8 with an editor"
        ) from None


def _physical(text: str) -> list[str]:
    """Split a text into lines.

    In a text from Windows, each line still ends with a carriage return.
    """
    text = text.removeprefix("\ufeff")
    if "\n" not in text:
        return text.split("\r")
    return text.split("\n")


def parse_single_line(text: str, escape: str = "\\") -> InstructionLine:
    """Read a text that is a single instruction, such as an ONBUILD trigger. Raises Invalid."""
    found = split_instructions(text)
    if len(found.lines) != 1:
        raise Invalid(f"{text[:80]!r} must be a single instruction")
    return found.lines[0]


def check_syntax_directive(image: str) -> None:
    """Raise ValueError if the image in a `# syntax=` line is not Docker's own."""
    if not _FRONTEND.match(image):
        raise ValueError(
            f"syntax {image[:200]!r} is not supported: only docker/dockerfile can be read"
        )


def _directives(lines: Iterable[str]) -> str:
    """Return the escape character that the Dockerfile sets with `# escape=`, or a backslash.

    Also check the other comments of the form `# name=value` at the beginning of the file. Raises
    Invalid.
    """
    seen: dict[str, str] = {}
    for number, line in enumerate(lines, 1):
        match = _DIRECTIVE.match(line.strip())
        if match is None or match[1].lower() not in ("escape", "syntax", "check"):
            break
        name = match[1].lower()
        if name in seen:
            raise syntax_error(number, f"only one {name} parser directive can be used")
        if name == "escape" and match[2] not in ("\\", "`"):
            raise syntax_error(number, f"invalid escape token {match[2]!r} does not match ` or \\")
        if name == "syntax":
            try:
                check_syntax_directive(match[2].split()[0])
            except ValueError as error:
                raise syntax_error(number, error) from error
        seen[name] = match[2]
    return seen.get("escape", "\\")


def _skipped(line: str) -> bool:
    bare = line.strip()
    return not bare or bare.startswith("#")


def _joined(line: str, source: Iterator[tuple[int, str]], escape: str) -> str:
    """Return `line` together with the lines that continue it, without empty lines and comments."""
    line, goes_on = _continued(line, escape)
    parts = [line]
    while goes_on:
        following = next((text.rstrip("\r") for _, text in source if not _skipped(text)), None)
        if following is None:
            break
        following, goes_on = _continued(following, escape)
        parts.append(following)
    return "".join(parts)


def _continued(line: str, escape: str) -> tuple[str, bool]:
    """Return `line` without an escape character at its end, and whether the next line continues it.

    Two escape characters at the end do not continue the line.
    """
    bare = line.rstrip(" \t")
    if bare.endswith(escape) and not bare.endswith(2 * escape):
        return bare[:-1], True
    return line, False


def _line(
    number: int, text: str, source: Iterator[tuple[int, str]], escape: str
) -> InstructionLine:
    match = re.match(r"(\S+)\s*(.*)", text.strip(), re.DOTALL)
    assert match is not None
    name, (flags, rest) = match[1].upper(), _flags(match[2], escape)
    inner = rest.partition(" ")[0].upper() if name == "ONBUILD" else name
    words = shell_lexer.split_words(rest, escape) if inner in _WITH_HEREDOCS else []
    heredocs = _heredocs(number, _as_for_shell(words) if inner == "RUN" else words, source)
    # Remove carriage returns from scripts. A shell would take them for a part of the last word in
    # each line.
    if inner == "RUN":
        heredocs = (_with_plain_ends(document) for document in heredocs)
    return InstructionLine(
        number=number,
        name=name,
        flags=flags,
        rest=rest,
        text=text.strip(),
        heredocs=tuple(heredocs),
    )


def _flags(rest: str, escape: str) -> tuple[tuple[str, ...], str]:
    """Return an instruction's flags and the rest of the line.

    The flags have no quotes, and no dashes at the beginning.
    """
    flags, end = [], 0
    for word, place in shell_lexer.iter_words(rest, escape):
        if not word.startswith("--"):
            break
        end = place
        if word == "--":
            break
        flags.append(re.sub(rf"{re.escape(escape)}(.)|[\"']", r"\1", word)[2:])
    return tuple(flags), rest[end:].lstrip()


def _with_plain_ends(document: Heredoc) -> Heredoc:
    return msgspec.structs.replace(document, text=document.text.replace("\r\n", "\n"))


def _as_for_shell(words: list[str]) -> Iterator[str]:
    """Yield `words`, with `<< EOF` and `<<\\EOF` as `<<EOF`, except in arithmetic and comments."""
    depth, rest = 0, iter(words)
    for word in rest:
        if not depth and re.fullmatch(r"\d*<<-?", word):
            word += next(rest, "")
        depth = max(0, depth + word.count("((") - word.count("))"))
        yield word.replace("\\", "") if _HEREDOC.match(word) else word
        if word.startswith("#"):
            yield from rest


def _heredocs(
    number: int, words: Iterable[str], source: Iterator[tuple[int, str]]
) -> Iterator[Heredoc]:
    for word in words:
        match = _HEREDOC.match(word)
        if match is None:
            continue
        name, chomp, text = re.sub(r"[\"']", "", match[2]), bool(match[1]), list[str]()
        for _, line in source:
            bare = line.rstrip("\r")
            if (bare.lstrip("\t") if chomp else bare) == name:
                break
            text.append(f"{line}\n")
        else:
            raise syntax_error(number, "unterminated heredoc")
        yield Heredoc(name=name, text="".join(text), expand=name == match[2], chomp=chomp)
