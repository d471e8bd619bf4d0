"""Tests how a registry asks for a login, and which servers get it."""

import pytest

from common.errors import Forbidden
from worker.images.registry.auth import Challenge, check_realm, parse_challenges
from worker.images.registry.registry_client import parse_retry_after


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("7", 7),
        ("Thu, 01 Jan 1970 00:00:50 GMT", 40),
        ("Thu, 01 Jan 1970 00:00:05 GMT", 0),
        ("soon", 0),
        ("", 0),
    ],
)
def test_a_retry_after_header_can_have_seconds_or_a_date(header: str, seconds: float) -> None:
    assert parse_retry_after(header, now=10) == seconds


def test_the_login_challenge_of_a_registry_is_parsed() -> None:
    given = 'Bearer realm="https://auth/token",service=hub , scope="repository:a:pull,push"'
    wanted = Challenge("bearer", "https://auth/token", "hub", "repository:a:pull,push")
    assert parse_challenges(given) == [wanted]


@pytest.mark.parametrize(
    ("header", "found"),
    [
        (
            'Bearer realm="https://a/t",service="s", Basic realm="a, \\"b\\""',
            [Challenge("bearer", "https://a/t", "s"), Challenge("basic", 'a, "b"')],
        ),
        ("Basic", [Challenge("basic")]),
        ("Negotiate YWJj==, basic realm=x", [Challenge("negotiate"), Challenge("basic", "x")]),
        ("Negotiate,Basic", [Challenge("negotiate"), Challenge("basic")]),
        ("", []),
        ('realm="x"', []),
    ],
)
def test_several_login_challenges_in_one_header_are_parsed(
    header: str, found: list[Challenge]
) -> None:
    """After a comma, there is either a parameter or the next scheme (RFC 9110, section 11.6.1)."""
    assert parse_challenges(header) == found


@pytest.mark.parametrize(
    ("realm", "insecure", "allowed"),
    [
        ("https://auth.test/token", False, True),
        ("http://auth.test/token", True, True),
        ("http://auth.test/token", False, False),
        ("https:///token", False, False),
        ("https://[auth/token", False, False),
        ("https://auth:99999/token", False, False),
        ("", True, False),
    ],
)
def test_login_servers_need_https_except_for_insecure_registries(
    realm: str, insecure: bool, allowed: bool
) -> None:
    if allowed:
        check_realm(realm, "registry.test", insecure)
        return
    with pytest.raises(Forbidden, match=r"registry registry\.test wants credentials at"):
        check_realm(realm, "registry.test", insecure)
