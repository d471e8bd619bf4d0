"""Tests the file with the encryption keys. It must survive a crash at each step."""

import random
import stat
from pathlib import Path

import pytest

from common.errors import Invalid, Locked, Unauthorized
from manager.raft.keyring import (
    AutolockKeyWrapper,
    Keyring,
    PlainKeyWrapper,
    format_unlock_key,
    is_locked,
    new_unlock_key,
    parse_unlock_key,
)
from tests.support.raft.files import entries, opened, reopened

RNG = random.SystemRandom()


def loaded(path: Path, guard: PlainKeyWrapper | AutolockKeyWrapper | None = None) -> Keyring:
    keyring = Keyring(path, guard)
    keyring.load()
    return keyring


def test_the_keyring_file_is_private_and_contains_the_keys(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "keyring")
    key = keyring.key_for_new_file("a")
    assert stat.S_IMODE(keyring.path.stat().st_mode) == 0o600
    assert loaded(keyring.path).key_for_file(tmp_path / "a", key.id) == key
    assert key.secret.hex() not in repr(key)


def test_a_locked_keyring_opens_with_its_unlock_key_only(tmp_path: Path) -> None:
    path = tmp_path / "keyring"
    unlock_key = new_unlock_key(RNG)
    keyring = Keyring(path)
    secret = keyring.key_for_new_file("a").secret
    assert secret in path.read_bytes()
    keyring.set_wrapper(AutolockKeyWrapper(unlock_key))
    assert secret not in path.read_bytes()
    assert is_locked(path)
    with pytest.raises(Locked, match="Swarm is encrypted and needs to be unlocked"):
        loaded(path)
    with pytest.raises(Unauthorized, match="invalid key provided"):
        loaded(path, AutolockKeyWrapper(new_unlock_key(RNG)))
    opened = loaded(path, AutolockKeyWrapper(unlock_key))
    assert opened.key_ids == keyring.key_ids
    assert opened.is_locked


def test_an_old_unlock_key_stops_working(tmp_path: Path) -> None:
    old, new = new_unlock_key(RNG), new_unlock_key(RNG)
    keyring = Keyring(tmp_path / "keyring")
    keyring.set_wrapper(AutolockKeyWrapper(old))
    keyring.set_wrapper(AutolockKeyWrapper(new))
    keyring.rotate()  # the lock stays the same when the key changes later
    with pytest.raises(Unauthorized):
        loaded(keyring.path, AutolockKeyWrapper(old))
    assert loaded(keyring.path, AutolockKeyWrapper(new)).key_ids == keyring.key_ids
    keyring.set_wrapper(PlainKeyWrapper())
    assert not is_locked(keyring.path)
    assert loaded(keyring.path).key_ids == keyring.key_ids


def test_an_unlock_key_is_ignored_if_the_keyring_is_not_locked(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "keyring")
    keyring.rotate()
    assert not loaded(keyring.path, AutolockKeyWrapper(new_unlock_key(RNG))).is_locked


@pytest.mark.parametrize("step", ["open", "write", "fsync", "replace"])
def test_a_failed_change_does_not_affect_the_keyring(
    tmp_path: Path, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keyring = Keyring(tmp_path / "keyring")
    keyring.rotate()
    before = keyring.key_ids

    def fails(*_: object, **__: object) -> None:
        raise OSError(28, "No space left on device")

    changes = (keyring.rotate, lambda: keyring.set_wrapper(AutolockKeyWrapper(new_unlock_key(RNG))))
    for change in changes:
        with monkeypatch.context() as patch:
            patch.setattr("pathlib.Path.replace" if step == "replace" else f"os.{step}", fails)
            with pytest.raises(OSError, match="No space"):
                change()
        assert keyring.key_ids == before
        assert loaded(keyring.path).key_ids == before


def test_keys_are_removed_when_no_file_needs_them(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "keyring")
    first = keyring.key_for_new_file("one").id
    second = keyring.rotate()
    keyring.key_for_new_file("two")
    third = keyring.rotate()
    keyring.drop_unused()
    assert first in keyring.key_ids
    keyring.on_file_deleted("one")
    keyring.drop_unused()
    assert keyring.key_ids == (second, third)
    keyring.on_file_deleted("two")
    keyring.drop_unused()
    assert loaded(keyring.path).key_ids == (third,)
    assert first not in loaded(keyring.path).key_ids


@pytest.mark.parametrize(
    "text",
    ["", "SWMKEY-1-", "SWMKEY-1-short", "SWMKEY-2-" + "A" * 43, "SWMKEY-1-" + "!" * 43,
     "SWMKEY-1-" + "A" * 44],
)  # fmt: skip
def test_an_invalid_unlock_key_is_refused(text: str) -> None:
    with pytest.raises(Invalid, match="SWMKEY-1- and 43 characters"):
        AutolockKeyWrapper(text)


def test_an_unlock_key_has_the_same_form_as_in_docker() -> None:
    text = format_unlock_key(bytes(range(32)))
    assert text == "SWMKEY-1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8"
    assert parse_unlock_key(text) == bytes(range(32))


async def test_a_locked_log_can_be_read_only_with_the_unlock_key(tmp_path: Path) -> None:
    guard = AutolockKeyWrapper(new_unlock_key(RNG))
    async with opened(tmp_path) as (disk, _):
        await disk.write(None, entries(1, 3))
        disk.keyring.set_wrapper(guard)
        await disk.write(None, entries(4, 5))
    with pytest.raises(Locked):
        await reopened(tmp_path)
    stored = await reopened(tmp_path, Keyring(tmp_path / "keyring", guard))
    assert stored.entries == tuple(entries(1, 5))
