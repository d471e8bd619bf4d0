"""Tests the format of backup files. Damaged and other files must be refused."""

import io
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.errors import Invalid, ShoalError, Unauthorized
from common.state_backups import backup_file
from common.state_backups.backup_file import (
    BackupReader,
    BackupSummary,
    BackupTooNew,
    encode_backup,
)
from common.state_backups.backup_key import PREFIX, new_backup_key, parse_backup_key

KEY = parse_backup_key(new_backup_key(random.Random(1)))
OTHER = parse_backup_key(new_backup_key(random.Random(2)))
SUMMARY = BackupSummary(
    cluster_id="a-cluster-id", made_at="2026-01-02T03:04:05+00:00", release="0.2.0", node_id="n1",
    hostname="m1", index=7, term=2, is_current=True, objects={"service": 2},
)  # fmt: skip


class Pipe(io.BytesIO):
    """A stream that can only be read from its beginning, like standard input."""

    def seekable(self) -> bool:
        return False


def written(*state: bytes) -> bytes:
    return b"".join(encode_backup(KEY, SUMMARY, state))


def read(data: bytes, source: type[io.BytesIO] = io.BytesIO) -> tuple[BackupSummary, bytes]:
    reader = BackupReader(source(data), "FILE", KEY)
    return reader.summary, b"".join(reader.read_state())


@pytest.fixture(scope="module")
def backup_data() -> bytes:
    """Return a backup file with parts of several lengths."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(backup_file, "PIECE_BYTES", 64)
        return written(random.Random(3).randbytes(1000))


@pytest.mark.parametrize("source", [io.BytesIO, Pipe])
@settings(derandomize=True, deadline=None)
@given(state=st.lists(st.binary(max_size=200)), piece_bytes=st.integers(1, 100))
def test_a_written_backup_can_be_read(
    source: type[io.BytesIO], state: list[bytes], piece_bytes: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(backup_file, "PIECE_BYTES", piece_bytes)
        data = written(*state)
    assert read(data, source) == (SUMMARY, b"".join(state))


@pytest.mark.parametrize("source", [io.BytesIO, Pipe])
@settings(derandomize=True, deadline=None)
@given(data=st.data())
def test_a_backup_with_a_changed_byte_is_refused(
    source: type[io.BytesIO], backup_data: bytes, data: st.DataObject
) -> None:
    place = data.draw(st.integers(0, len(backup_data) - 1))
    changed = bytearray(backup_data)
    changed[place] ^= data.draw(st.integers(1, 255))
    with pytest.raises(ShoalError, match="FILE"):
        read(bytes(changed), source)


@pytest.mark.parametrize("source", [io.BytesIO, Pipe])
def test_a_file_that_is_cut_off_anywhere_is_refused(
    source: type[io.BytesIO], backup_data: bytes
) -> None:
    for length in range(len(backup_data)):
        with pytest.raises(Invalid, match="is not complete" if length else "is empty"):
            read(backup_data[:length], source)


def test_a_missing_end_is_noticed_before_the_state_is_read(backup_data: bytes) -> None:
    with pytest.raises(Invalid, match=f"it ends after {len(backup_data) - 1} bytes"):
        BackupReader(io.BytesIO(backup_data[:-1]), "FILE", KEY)


def test_exchanged_repeated_or_missing_parts_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part is valid by itself."""
    monkeypatch.setattr(backup_file, "PIECE_BYTES", 64)
    state = (bytes(64), bytes(64), bytes(64))
    start, summary, first, second, *rest = encode_backup(KEY, SUMMARY, state)
    foreign = list(encode_backup(KEY, SUMMARY, state))[2]
    for middle in ((second, first), (first, first), (second,), (foreign, second)):
        with pytest.raises(Invalid, match="FILE is damaged"):
            read(b"".join((start, summary, *middle, *rest)), Pipe)


def test_bytes_after_the_end_of_a_backup_are_refused(backup_data: bytes) -> None:
    for source in (io.BytesIO, Pipe):
        with pytest.raises(Invalid, match="FILE"):
            read(backup_data + b"x", source)


def test_other_files_are_refused_with_the_reason() -> None:
    for data, why in (
        (b"", "FILE is empty"),
        (b"hello\n", "FILE is not a backup of Shoal: it begins with 'hello"),
        (bytes(range(256)), "is not a backup"),
    ):
        with pytest.raises(Invalid, match=why):
            read(data)


def test_a_later_format_names_the_release_that_reads_it(backup_data: bytes) -> None:
    later = b"SHOALBACKUP 2\nrelease 0.9.0\n" + backup_data[28:]
    with pytest.raises(BackupTooNew, match=r"install release 0\.9\.0 or later"):
        read(later)


def test_a_wrong_key_is_named_by_its_id_only(backup_data: bytes) -> None:
    with pytest.raises(Unauthorized, match=f"{KEY.id}.*{OTHER.id}") as refused:
        BackupReader(io.BytesIO(backup_data), "FILE", OTHER)
    assert PREFIX not in str(refused.value)


def test_the_state_in_a_backup_is_encrypted() -> None:
    data = written(b"a secret " * 100)
    assert b"secret" not in data
    assert SUMMARY.cluster_id.encode() not in data


@pytest.mark.parametrize("text", ["", "SWMKEY-1-abc", PREFIX, PREFIX + "a" * 42, PREFIX + "ä" * 43])
def test_an_invalid_backup_key_is_refused(text: str) -> None:
    with pytest.raises(Invalid, match="shoal swarm backup-key"):
        parse_backup_key(text)
