"""Tests which instructions are accepted and refused, as in Docker."""

from functools import partial

import pytest

from common.errors import Invalid, NotSupported
from worker.dockerfile import image_config, parser
from worker.dockerfile.instructions import (
    Arg,
    Command,
    Copy,
    Env,
    From,
    Health,
    Instruction,
    Run,
    Start,
    Words,
    parse_instruction,
)
from worker.dockerfile.parser import parse_single_line
from worker.dockerfile.run_mount import resolve_mount_options


def read(text: str) -> Instruction:
    return parse_instruction(parse_single_line(text), "\\")


@pytest.mark.parametrize(
    ("text", "expect"),
    [
        ("FROM --platform=$P a:1 AS Build", From("a:1", "build", "$P")),
        ("ARG a b=1 c=", Arg((("a", None), ("b", "1"), ("c", "")))),
        ('ENV a=1 b="x y"', Env((("a", "1"), ("b", '"x y"')))),
        ("ENV a  x y", Env((("a", "x y"),))),
        ("RUN echo hi", Run(Command(("echo hi",), shell=True))),
        ('CMD ["a", "b c"]', Start(Command(("a", "b c")))),
        ("CMD [a]", Start(Command(("[a]",), shell=True))),
        ('RUN [ "$X" ] && y', Run(Command(('[ "$X" ] && y',), shell=True))),
        ('CMD ["a"] \t', Start(Command(("a",)))),
        ('VOLUME ["/a b"]', Words(("/a b",))),
        ("COPY --link a b /c/", Copy(("a", "b"), "/c/")),
        ('ADD --chown=1 ["a b", "/c"]', Copy(("a b",), "/c", add=True, owner="1")),
        (
            "HEALTHCHECK --interval=1m30s --retries=2 CMD true",
            Health(Command(("true",), shell=True), {"Interval": 90 * 10**9}, 2),
        ),
        ("HEALTHCHECK --interval=5s NONE", Health(None)),
        ("HEALTHCHECK CMD\ttrue", Health(Command(("true",), shell=True))),
    ],
)
def test_valid_instructions_are_parsed(text: str, expect: Instruction) -> None:
    assert read(text) == expect


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("BANANA x", "unknown instruction: BANANA"),
        ("FROM a b", "FROM requires either one or three arguments"),
        ("FROM a AS 1x", "invalid name for build stage"),
        ("COPY a", "requires at least two arguments, but only one was provided"),
        ("COPY --nosuch a b", "unknown flag: --nosuch"),
        ("COPY --from a b", "missing a value on flag: --from"),
        ("COPY --chown=1 --chown=2 a b", "duplicate flag specified: --chown"),
        ("ENV a", "ENV must have two arguments"),
        ("ENV a=1 b", 'Syntax error - can\'t find = in "b"'),
        ("CMD [1]", "must be comprised of strings only"),
        ("SHELL sh -c", "SHELL requires the arguments to be in JSON form"),
        ("ONBUILD FROM a", "FROM isn't allowed as an ONBUILD trigger"),
        ("HEALTHCHECK --interval=5 CMD x", "invalid duration"),
        ("HEALTHCHECK NONE x", "HEALTHCHECK NONE takes no arguments"),
        ("HEALTHCHECK true", 'Unknown type "TRUE" in HEALTHCHECK (try CMD)'),
        ("HEALTHCHECK CMD", "Missing command after HEALTHCHECK CMD"),
        ("HEALTHCHECK --retries=-1 CMD x", "must be a number that is not negative, not '-1'"),
        ("ONBUILD ONBUILD RUN x", "Chaining ONBUILD"),
        ("ARG =x", "ARG names can not be blank"),
        ("RUN --network=mine x", "unsupported network mode: 'mine'"),
        ("RUN --mount=target=/x,size=1 x", "unexpected key 'size' for mount type 'bind'"),
        ("COPY --link=maybe a b", "expecting boolean value for flag --link, not: maybe"),
        ("RUN", "RUN requires at least one argument"),
        ("RUN --mount=target=/ x", "invalid mount target '/'"),
        ("RUN --mount=type=tmpfs,target=/x,size=much x", "invalid value for size: 'much'"),
        ("RUN --mount=type=cache,target=/x,uid=me x", "invalid value 'me' for uid: use a number"),
        ("RUN --mount=type=cache,target=/x,mode=999 x", "for mode: use octal digits"),
        ("RUN --mount=type=cache,target=/x,sharing=all x", "'all': use shared, private, locked"),
        ("RUN --mount=target=/x,ro=no x", "invalid value for readonly: 'no'"),
        ("RUN --mount=type=cache,target=/x,source=y x", "source needs the option from"),
        ("RUN --mount=type=secret x", "id or target is required"),
    ],
)
def test_errors_about_invalid_instructions_name_the_line(text: str, why: str) -> None:
    with pytest.raises(Invalid, match="dockerfile parse error on line 1: ") as caught:
        read(text)
    assert why in str(caught.value)


@pytest.mark.parametrize(
    ("text", "expect"),
    [
        ("source=a.json,target=a.json", {"target": "/app/a.json", "readonly": "true"}),
        ("target=.", {"target": "/app", "readonly": "true"}),
        ("type=bind", {"target": "/app", "readonly": "true"}),
        ("dst=/x,rw", {"target": "/x", "readonly": "false"}),
        ("dst=/x,rw=false", {"target": "/x", "readonly": "true"}),
        ("type=cache,target=.npm/", {"target": "/app/.npm", "id": ".npm", "readonly": "false"}),
        ("type=cache,target=$X,id=a,ro", {"target": "/app/y", "id": "a", "readonly": "true"}),
        ("type=tmpfs,target=/t,size=10MB", {"target": "/t", "size": str(10 << 20)}),
        ("type=secret,id=a/key", {"target": "/run/secrets/key", "id": "a/key"}),
        ("type=secret,id=key,target=key", {"target": "/app/key"}),
        ("type=secret,id=key,env=KEY", {"env": "KEY"}),
    ],
)
def test_relative_mount_targets_start_at_the_working_directory(
    text: str, expect: dict[str, str]
) -> None:
    directory = partial(image_config.absolute_path, {"WorkingDir": "/app"})
    run = read(f"RUN --mount={text} x")
    assert isinstance(run, Run)
    found = resolve_mount_options(run.mounts[0], lambda value: value.replace("$X", "y"), directory)
    assert {name: found.options[name] for name in expect} == expect


@pytest.mark.parametrize("text", ["RUN --security=insecure x"])
def test_unsupported_flags_of_run_are_refused(text: str) -> None:
    with pytest.raises(NotSupported, match=r"line 1: .* is not supported"):
        read(text)


def test_copy_accepts_a_file_with_the_name_of_a_here_document() -> None:
    line = parser.split_instructions('FROM a\nCOPY EOF <<"EOF" /dir/\ntext\nEOF').lines[1]
    copy = parse_instruction(line, "\\")
    assert isinstance(copy, Copy)
    assert copy.sources == ("EOF",)
    assert [heredoc.content for heredoc in copy.inline] == ["text\n"]


def test_a_secret_mount_may_name_its_source_and_be_read_only() -> None:
    do = read("RUN --mount=type=secret,src=npm,target=/.npmrc,ro x")
    assert isinstance(do, Run)
    assert do.mounts[0].options["id"] == "npm"
    with pytest.raises(Invalid, match="id or source, not both"):
        read("RUN --mount=type=secret,src=a,id=b x")
