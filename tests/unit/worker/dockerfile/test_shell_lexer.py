"""Tests variables and quotes with the examples in the Dockerfile reference."""

import pytest

from worker.dockerfile import shell_lexer

KNOWN = {"foo": "bar", "empty": "", "path": "/a/b/c.tar.gz", "several": "80 443"}


@pytest.mark.parametrize(
    ("text", "expect"),
    [
        ("$foo ${foo}_x $foo_x", "bar bar_x "),
        (r"\$foo \${foo}", "$foo ${foo}"),
        ("'$foo' \"$foo\"", "$foo bar"),
        (r'"a\"b\c"', r'a"b\c'),
        ("${unset:-word} ${empty:-word} ${empty-word} ${unset-word}", "word word  word"),
        ("${foo:+word}${unset:+word}${empty:+word}${empty+set}", "wordset"),
        ("${unset:-${foo}/${unset:-deep}}", "bar/deep"),
        (
            "${path#*/} ${path##*/} ${path%.*} ${path%%.*}",
            "a/b/c.tar.gz c.tar.gz /a/b/c.tar /a/b/c",
        ),
        ("${path/b/X} ${path//a/X}", "/a/X/c.tar.gz /X/b/c.tXr.gz"),
        ("costs 5$", "costs 5$"),
        ("a\\", "a"),
    ],
)
def test_variables_and_quotes_are_expanded(text: str, expect: str) -> None:
    assert shell_lexer.expand(text, KNOWN, "\\") == expect


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("${foo", "missing"),
        ("${}", "bad substitution"),
        ("${foo:x}", "unsupported modifier"),
        ("${unset:?is needed}", "unset: is needed"),
        ("${empty:?}", "empty: is not allowed to be empty"),
        ("'a", "single-quote"),
        ('"a', "double-quote"),
    ],
)
def test_invalid_variable_expansions_are_refused(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        shell_lexer.expand(text, KNOWN, "\\")


@pytest.mark.parametrize("modifier", ["#", "##", "%", "%%", "/", "//"])
def test_patterns_with_many_wildcards_do_not_hang(modifier: str) -> None:
    text = f"${{long{modifier}{'*a' * 20}b{'/x' if '/' in modifier else ''}}}"
    long = "a" * 1000
    assert shell_lexer.expand(text, {"long": long}, "\\") == long
    with pytest.raises(ValueError, match=f"at most {shell_lexer.MAX_MATCHED} characters"):
        shell_lexer.expand(text, {"long": "a" * (shell_lexer.MAX_MATCHED + 1)}, "\\")


def test_the_value_of_an_unquoted_variable_is_split_into_words() -> None:
    assert shell_lexer.expand_words("$several 53/udp", KNOWN, "\\") == ["80", "443", "53/udp"]
    assert shell_lexer.expand_words('"$several"x', KNOWN, "\\") == ["80 443x"]


def test_splitting_into_words_keeps_the_quotes() -> None:
    assert shell_lexer.split_words(r'a="b c" d=e\ f  g', "\\") == ['a="b c"', r"d=e\ f", "g"]


def test_here_documents_keep_quotes_and_lose_backslashes_as_in_buildkit() -> None:
    text = 'say "$foo" \\$foo \\n\n'
    assert shell_lexer.expand_heredoc(text, KNOWN, "\\") == 'say "bar" $foo n\n'
    text = r"""say \"hi\" a\b \\ ${no:-"it's"}"""
    assert shell_lexer.expand_heredoc(text, KNOWN, "\\") == 'say "hi" ab \\ "it\'s"'
