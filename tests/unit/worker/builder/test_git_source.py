"""Tests which addresses lead to git repositories, and how the parts of an address are read."""

import base64
from unittest.mock import AsyncMock

import pytest

from common.errors import Invalid, NotSupported
from worker.builder.build_request import StaticAuthSession
from worker.builder.git_source import GitSource, git_environment, parse_git_url
from worker.builder.source_auth_headers import git_auth_header, http_auth_header


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("https://web.test/a.git", GitSource("https://web.test/a.git")),
        ("http://web.test/a.git#main", GitSource("http://web.test/a.git", "main")),
        ("https://web.test/a.git#v1:b/c", GitSource("https://web.test/a.git", "v1", "b/c")),
        ("https://web.test/a.git#:b", GitSource("https://web.test/a.git", "", "b")),
        ("git://web.test/a", GitSource("git://web.test/a")),
        ("github.com/a/b#main", GitSource("https://github.com/a/b", "main")),
        ("http://web.test/a.git?ref=main", GitSource("http://web.test/a.git", "main")),
        ("https://web.test/a.git?branch=b", GitSource("https://web.test/a.git", "refs/heads/b")),
        (
            "https://web.test/a.git?tag=v1&subdir=c&submodules=false&keep-git-dir",
            GitSource(
                "https://web.test/a.git", "refs/tags/v1", "c", keep_git=True, submodules=False
            ),
        ),
        (
            "https://web.test/a.git?commit=0123456",
            GitSource("https://web.test/a.git", "0123456", checksum="0123456"),
        ),
        ("https://web.test/a?x=a.git", None),
        ("https://web.test/a.git.tar", None),
        ("https://web.test/a", None),
        ("a.git", None),
    ],
)
def test_git_urls_are_recognized_and_parsed(text: str, found: GitSource | None) -> None:
    assert parse_git_url(text) == found


@pytest.mark.parametrize(
    ("query", "why"),
    [
        ("ref=a&ref=b", "multiple values"),
        ("ref", "'ref' in https://web.test/a.git has no value"),
        ("depth=1", "unexpected query 'depth'"),
        ("ref=a#b", "ref conflicts: 'b' vs 'a'"),
        ("tag=a&branch=a", "ref conflicts"),
        ("keep-git-dir=maybe", "invalid keep-git-dir value"),
        ("checksum=main", "'main' is not a commit"),
    ],
)
def test_git_urls_with_invalid_queries_are_refused(query: str, why: str) -> None:
    with pytest.raises(Invalid, match=why):
        parse_git_url(f"https://web.test/a.git?{query}")


def test_the_checksum_flag_must_match_the_commit_in_the_git_url() -> None:
    found = GitSource("https://web.test/a.git", checksum="0123456")
    assert found.with_add_flags("", keep_git=True).ref == "0123456"
    with pytest.raises(Invalid, match="checksum mismatch"):
        found.with_add_flags("0123457", keep_git=False)


def test_ssh_urls_and_invalid_branch_names_are_refused() -> None:
    for text in ("git@web.test:a.git", "ssh://web.test/a"):
        with pytest.raises(NotSupported, match="GIT_AUTH_TOKEN"):
            parse_git_url(text)
    with pytest.raises(Invalid, match="not a branch"):
        parse_git_url("https://web.test/a.git#--upload-pack=x")


async def test_git_gets_the_login_in_variables_for_its_repository_only() -> None:
    class Client(StaticAuthSession):
        async def secret(self, id: str) -> bytes | None:
            return b"hidden\n" if id == "GIT_AUTH_TOKEN" else None

    env = await git_environment(GitSource("https://web.test/a.git"), Client())
    assert env["GIT_CONFIG_KEY_0"] == "http.https://web.test/a.git.extraHeader"
    login = base64.b64encode(b"x-access-token:hidden").decode()
    assert env["GIT_CONFIG_VALUE_0"] == f"Authorization: basic {login}"
    assert "GIT_CONFIG_COUNT" not in await git_environment(
        GitSource("https://web.test/a.git"), StaticAuthSession()
    )


@pytest.mark.parametrize(
    ("secrets", "git", "web"),
    [
        ({}, "", ""),
        ({"GIT_AUTH_HEADER": "basic x", "HTTP_AUTH_TOKEN_web.test": "t"}, "basic x", "Bearer t"),
        (
            {
                "GIT_AUTH_HEADER": "basic x",
                "GIT_AUTH_TOKEN.web.test:8080": "t",
                "HTTP_AUTH_HEADER_web.test": "basic y",
                "HTTP_AUTH_TOKEN_web.test": "t",
            },
            f"basic {base64.b64encode(b'x-access-token:t').decode()}",
            "basic y",
        ),
        ({"GIT_AUTH_TOKEN.other.test": "t", "HTTP_AUTH_TOKEN_other.test": "t"}, "", ""),
    ],
)
async def test_login_secrets_are_chosen_by_the_name_of_the_server(
    secrets: dict[str, str], git: str, web: str
) -> None:
    class Client(StaticAuthSession):
        async def secret(self, id: str) -> bytes | None:
            return secrets[id].encode() if id in secrets else None

    assert await git_auth_header("https://web.test:8080/a.git", Client()) == git
    assert await http_auth_header("https://web.test:8080/a", Client()) == web
    assert await http_auth_header("https://web.test/a", StaticAuthSession()) == ""


async def test_the_login_for_github_also_applies_to_submodules_there() -> None:
    client = AsyncMock(secret=AsyncMock(return_value=b"hidden"))
    env = await git_environment(GitSource("https://github.com/me/a.git"), client)
    assert env["GIT_CONFIG_KEY_0"] == "http.https://github.com/.extraHeader"
