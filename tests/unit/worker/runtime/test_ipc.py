"""Tests the connection between the daemon and the shim process."""

from pathlib import Path

import pytest

from worker.runtime import ipc


@pytest.mark.timeout(20)
def test_connecting_to_a_shim_that_hangs_has_a_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ipc, "_CONNECT_S", 1)
    listener = ipc.listen(str(tmp_path), ipc.SOCKET)
    waiting = [ipc.connect(str(tmp_path), ipc.SOCKET) for _ in range(5)]  # all that fit
    with pytest.raises(TimeoutError, match="accepted no connection in 1 s"):
        ipc.connect(str(tmp_path), ipc.SOCKET)
    for connection in (listener, *waiting):
        connection.close()
