"""Which files count as keys."""

import pytest

from common.compose.sensitive_names import may_have_key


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
