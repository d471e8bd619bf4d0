"""Tests with a real server which dumps count as too new."""

import shutil
import subprocess

import pytest

from common.volumes.redis_formats import is_refused

LATER = b"REDIS0099\xfa\x09redis-ver\x0699.0.0"
VALKEY = b"VALKEY999\xfa\x0avalkey-ver\x0699.0.0"
CUT_OFF = b"REDIS0009\xfa\x09redis-ver\x056.2.0"
BASE = "appendonlydir/appendonly.aof.1.base.rdb"


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
@pytest.mark.parametrize("name", ["dump.rdb", BASE])
@pytest.mark.parametrize(
    ("header", "flag", "expected"),
    [
        (LATER, "--dir", True),
        (b"REDIS0099", "--dir", True),
        (VALKEY, "--dir", True),
        (LATER, "--mistyped", False),
        (CUT_OFF, "--dir", False),
        (b"damaged dump", "--dir", False),
    ],
)
def test_only_a_refused_format_counts(tmp_path, name, header, flag, expected):
    (tmp_path / "appendonlydir").mkdir()
    manifest = "file appendonly.aof.1.base.rdb seq 1 type b\n"
    (tmp_path / "appendonlydir/appendonly.aof.manifest").write_text(manifest)
    (tmp_path / name).write_bytes(header)
    flags = ["--port", "0", "--unixsocket", "s", "--appendonly", "yes" if name == BASE else "no"]
    command = ["redis-server", flag, ".", *flags]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=60, check=False)
    assert ended.returncode == 1
    assert is_refused(header, ended.stdout + ended.stderr) is expected


def test_the_refusal_of_another_dump_does_not_count():
    assert not is_refused(CUT_OFF, b"Can't handle RDB format version 12\n")
