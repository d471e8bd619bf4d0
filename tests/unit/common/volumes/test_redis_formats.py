"""Tests which dumps count as too new for a server."""

import pytest

from common.volumes.redis_formats import is_too_new

REDIS_8 = b"REDIS0012\xfa\x09redis-ver\x058.0.2"
VALKEY_9 = b"VALKEY080\xfa\x0avalkey-ver\x059.0.0"
URL = "REDIS_DOWNLOAD_URL=https://github.com/redis/redis/archive/refs/tags/7.2.4.tar.gz"


@pytest.mark.parametrize(
    ("header", "image", "variable", "expected"),
    [
        (REDIS_8, "redis:7.0-alpine@sha256:0a", "", True),
        (REDIS_8, "redis:alpine", "REDIS_VERSION=7.0.15", True),
        (REDIS_8, "redis:alpine", URL, True),
        (REDIS_8, "redis:7", "REDIS_VERSION=7.4.2", False),
        (REDIS_8, "redis:8", "", False),
        (REDIS_8, "redis:alpine", "", False),
        (REDIS_8, "valkey/valkey:8", "", True),
        (b"REDIS0011\xfa\x09redis-ver\x057.2.4", "redis:7", "", False),
        (b"REDIS0011\xfa\x09redis-ver\x057.2.4", "valkey/valkey:8", "", False),
        (VALKEY_9, "valkey/valkey:8", "", True),
        (VALKEY_9, "valkey/valkey:9", "", False),
        (b"damaged", "redis:7", "", False),
    ],
)
def test_a_dump_is_too_new_only_by_its_format_and_writer(header, image, variable, expected):
    assert is_too_new(header, image, [variable]) is expected
