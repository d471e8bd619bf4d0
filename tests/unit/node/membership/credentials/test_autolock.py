"""Tests how one manager locks and unlocks its keys (autolock)."""

import asyncio
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from common.errors import Unavailable
from manager.raft.keyring import Keyring, key_wrapper_for, new_unlock_key
from node.membership.credentials import autolock
from node.membership.credentials.autolock import AutolockWatcher
from node.membership.credentials.identity import CREDENTIALS


class Watcher:
    def __enter__(self) -> "Watcher":
        return self

    def __exit__(self, *_: object) -> None: ...

    async def wait(self) -> list[Any]:
        await asyncio.Event().wait()
        raise AssertionError


class FakeManager:
    """Plays a manager with a cluster object. `dropped` is set when its old keys are removed."""

    def __init__(self, keyring: Keyring, unlock_key: str) -> None:
        cluster = SimpleNamespace(unlock_key=unlock_key, version=SimpleNamespace(index=7))
        view = SimpleNamespace(find=lambda _: iter([cluster]))
        self.store = SimpleNamespace(view=lambda: view, watch=lambda kinds: Watcher())
        self.dropped = asyncio.Event()
        self._keyring = keyring

    def drop_old_keys(self) -> None:
        assert self._keyring.uses_current_key(CREDENTIALS), "the certificate's key comes first"
        self._keyring.drop_unused()
        self.dropped.set()


@pytest.mark.parametrize("crash", [False, True])
async def test_locking_a_manager_replaces_its_readable_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crash: bool
) -> None:
    """They are also replaced if the first attempt ends with an error or a crash."""
    monkeypatch.setattr(autolock, "RETRY_S", 0)
    unlock_key = new_unlock_key(random.Random(1))
    keyring = Keyring(tmp_path / "keyring")
    keyring.seal(CREDENTIALS, b"the key of the certificate")
    keyring.on_file_sealed(CREDENTIALS)
    opened = keyring.current_key_id
    if crash:
        keyring.set_wrapper(key_wrapper_for(unlock_key), 7)
    tries = 0

    async def renew() -> None:
        nonlocal tries
        tries += 1
        if tries == 1:
            raise Unavailable("no leader")
        keyring.seal(CREDENTIALS, b"its successor")
        keyring.on_file_sealed(CREDENTIALS)

    manager: Any = FakeManager(keyring, unlock_key)
    async with asyncio.timeout(5), asyncio.TaskGroup() as group:
        following = group.create_task(AutolockWatcher().run(manager, keyring, renew))
        await manager.dropped.wait()
        following.cancel()
    assert tries == 2
    assert keyring.is_locked
    assert opened not in keyring.key_ids
