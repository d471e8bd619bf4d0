"""Which files and variables count as keys, and which name a release."""

import pytest

from common.compose.sensitive_names import (
    is_plain_setting,
    is_release_stamp,
    may_have_key,
    may_protect,
)


@pytest.mark.parametrize(
    ("name", "data", "is_key"),
    [
        ("config/secrets.js", b"module.exports={}", True),
        ("db-credentials.mjs", b"", True),
        (".env.js", b"", True),
        ("secrets/db.js", b"module.exports = 'live';", True),
        ("token.js", b'export const API_TOKEN = "live";', True),
        ("db_password.js", b'module.exports = {\n  "password": "live"\n}', True),
        ("password-reset.js", b'const label = "Reset"; form.password = input.value', False),
        ("dist/password-3fa9.js", b'e={password:"Password"}', False),
        ("dist/credentials.3fa9.js.gz", b"", False),
        ("secrets.html", b"", False),
    ],
)
def test_a_script_can_be_a_key(name: str, data: bytes, is_key: bool) -> None:
    assert may_have_key(name, data) == is_key


@pytest.mark.parametrize(
    "name", ["PGPASSWORD", "PGHOST", "APIKEY", "stripeKey", "KEY2", "DBNAME", "ALLOWED_HOSTS"]
)
def test_both_rules_know_a_key(name: str) -> None:
    assert may_protect(name)
    assert not is_plain_setting(name, ["casper"])


@pytest.mark.parametrize("name", ["MONGOHOST", "FTPPASS", "JWTKEY", "BASICAUTH", "LDAPHOSTNAME"])
def test_any_word_may_be_joined_to_that_of_a_key(name: str) -> None:
    assert not is_plain_setting(name, ["localhost"])


@pytest.mark.parametrize("name", ["GHOST_THEME", "AUTHOR", "KEYBOARD", "COMPASS"])
def test_a_part_of_a_word_is_no_key(name: str) -> None:
    assert not may_protect(name)
    assert is_plain_setting(name, ["casper"])


def test_a_forgotten_switch_is_shown_and_stops_nothing() -> None:
    assert may_protect("SIGNUPS_ALLOWED")
    assert is_plain_setting("SIGNUPS_ALLOWED", ["false"])


def test_the_version_of_something_else_is_no_stamp() -> None:
    stamps = [
        "GIT_TAG",
        "CI_COMMIT_TAG",
        "VITE_APP_VERSION",
        "MY_BUILD_ID",
        "cache_bust",
        "VCS_REF",
    ]
    others = [
        "NODE_VERSION",
        "DEBIAN_RELEASE",
        "RELEASE_URL",
        "BUILD",
        "BUILD_ENV",
        "GOOGLE_TAG_ID",
    ]
    assert list(filter(is_release_stamp, stamps + others)) == stamps
