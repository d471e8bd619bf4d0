"""Kills a restore at each line. The node must then be in no cluster, or completely restored."""

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from common.crypto.tls import MANAGER, Credentials, Identity
from common.model.cluster import Cluster
from manager.ca import certificates
from manager.force_new_cluster import load_stored_state
from manager.raft.storage import FileStorage
from manager.state_backups import restore as restoring
from node.membership import restore_from_backup
from node.membership.credentials import identity
from node.membership.credentials.identity import IdentityFiles
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.node.membership.stored_state import NOW, STATE, backup

pytestmark = pytest.mark.real_time

TRACED = {module.__file__ for module in (restore_from_backup, restoring, identity)}


class Killed(BaseException):
    pass


@pytest.fixture(scope="module")
def credentials() -> Credentials:
    root, _, certificate, key = certificates.create_root_and_leaf(
        Identity("new", MANAGER, "c1"), NOW
    )
    return Credentials(root=root, certificate=certificate, key=key)


async def restored(directory: Path) -> bool:
    """Whether the node is a manager with the whole state. Raises an error if it has only a part."""
    files = IdentityFiles(directory)
    found = files.load()
    if found is None:
        return False
    state, _ = found
    assert state == STATE
    disk = FileStorage(files.raft_directory, state.raft_id, keyring=files.keyring)
    view = await load_stored_state(disk, LoopClock())
    assert len(view.find(Cluster)) == 1
    return True


async def test_a_killed_restore_is_complete_or_has_no_effect(
    tmp_path: Path, credentials: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def here(work: Callable[..., Any], *given: Any, **more: Any) -> Any:
        return work(*given, **more)

    monkeypatch.setattr(asyncio, "to_thread", here)
    monkeypatch.setattr(restore_from_backup, "run_in_thread_shielded", here)
    found = await backup()
    outcomes: list[bool] = []
    passed: set[tuple[str, int]] = set()

    async def run(directory: Path) -> bool:
        """Run a restore, and return whether it was complete.

        Otherwise, it was killed at a line at which no earlier run was killed.
        """
        killed = False

        def trace(frame: FrameType, event: str, _: object) -> Any:
            nonlocal killed
            place = frame.f_code.co_filename, frame.f_lineno
            if place[0] not in TRACED or killed:
                return None
            if event == "line" and place not in passed:
                passed.add(place)
                killed = True
                raise Killed
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            await restore_from_backup.write_restored_files(
                IdentityFiles(directory), found, STATE, credentials, NOW
            )
        except Killed:
            return False
        finally:
            sys.settrace(before)
        return True

    while True:
        directory = tmp_path / str(len(outcomes))
        is_done = await run(directory)
        outcomes.append(await restored(directory))
        if is_done:
            break
    assert outcomes[-1]
    assert outcomes == sorted(outcomes), "from one line on it is restored, and not before"
    assert outcomes.count(False) > 40
