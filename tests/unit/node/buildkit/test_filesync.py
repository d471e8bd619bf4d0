"""Tests how files are read from a client, which may send wrong names and data."""

import contextlib
import io
import tarfile
from collections.abc import AsyncIterator
from typing import Any

import pytest

from common.errors import Invalid
from node.buildkit import filesync
from node.buildkit.filesync import ASK, DATA, END, ERROR

DIRECTORY, LINK, SOCKET = 1 << 31, 1 << 27, 1 << 24


class Client:
    """A client that lists the files `listed`, and sends `sent` for each requested file number."""

    def __init__(self, listed: list[dict[str, Any]], sent: dict[int, list[bytes]]) -> None:
        self._coming = [_packet(stat=_stat(**stat)) for stat in listed] + [_packet()]
        self._sent = sent
        self.metadata: list[tuple[str, str]] = []

    @contextlib.asynccontextmanager
    async def open_stream(
        self, _: object, metadata: list[tuple[str, str]]
    ) -> AsyncIterator["Client"]:
        self.metadata = metadata
        yield self

    async def recv_message(self) -> dict[str, Any] | None:
        return self._coming.pop(0) if self._coming else None

    async def send_message(self, message: dict[str, Any], *, end: bool = False) -> None:
        if message["type"] == ASK:
            for data in (*self._sent[message["id"]], b""):
                self._coming.append(_packet(type=DATA, id=message["id"], data=data))
        else:
            assert (message["type"], end) == (END, True)


def _packet(**given: Any) -> dict[str, Any]:
    return {"type": 0, "stat": None, "id": 0, "data": b"", **given}


def _stat(**given: Any) -> dict[str, Any]:
    nothing = {"mode": 0o644, "size": 0, "changed": 0, "link": "", "major": 0, "minor": 0}
    return nothing | {"attributes": []} | given


async def packed(client: Client, *ignored: str) -> tarfile.TarFile:
    pieces = [piece async for piece in filesync.stream_directory_tar(client, "context", ignored)]  # type: ignore[arg-type]
    return tarfile.open(fileobj=io.BytesIO(b"".join(pieces)))


async def test_files_directories_and_links_are_read_from_the_client() -> None:
    large = bytes(range(256)) * 8192
    listed = [
        {"path": "dir", "mode": DIRECTORY | 0o750},
        {"path": "dir/link", "mode": LINK | 0o777, "link": "../file"},
        {"path": "dir/socket", "mode": SOCKET | 0o600},
        {"path": "file", "size": 5, "mode": 1 << 23 | 0o755, "changed": 7 * 10**9},
        {"path": "hard", "size": 5, "link": "file"},
        {"path": "large", "size": len(large)},
        {"path": "näme", "size": 0},
    ]
    client = Client(listed, {3: [b"he", b"llo"], 5: [large[:100], large[100:]]})
    tar = await packed(client, "*.log", "ö")
    found = {info.name: info for info in tar}
    assert list(found) == ["dir", "dir/link", "file", "hard", "large", "näme"]
    assert (found["dir"].isdir(), found["dir"].mode) == (True, 0o750)
    assert (found["dir/link"].issym(), found["dir/link"].linkname) == (True, "../file")
    assert (found["file"].mode, found["file"].mtime) == (0o4755, 7)
    assert (found["hard"].islnk(), found["hard"].linkname) == (True, "file")
    read = {name: tar.extractfile(name) for name in ("file", "large")}
    assert [file.read() for file in read.values() if file is not None] == [b"hello", large]
    assert client.metadata == [
        ("dir-name", "context"),
        ("exclude-patterns", "%2A.log"),
        ("exclude-patterns", "%C3%B6"),
        ("exclude-patterns-encoded", "1"),
    ]


async def test_file_capabilities_are_kept_but_not_user_attributes() -> None:
    capability = {"name": "security.capability", "value": b"\x01\xff"}
    attributes = [capability, {"name": "user.note", "value": b"x"}]
    tar = await packed(Client([{"path": "ping", "size": 1, "attributes": attributes}], {0: [b"x"]}))
    (info,) = tar
    kept = {name: text for name, text in info.pax_headers.items() if "xattr" in name}
    assert kept == {"SCHILY.xattr.security.capability": "\x01\udcff"}


async def test_a_link_to_a_missing_file_counts_as_missing() -> None:
    """A Dockerfile can be a symbolic link to a file outside of the context."""
    listed = [{"path": "Dockerfile", "mode": LINK | 0o777, "link": "../other/Dockerfile"}]
    client = Client(listed, {})
    assert await filesync.read_files(client, "dockerfile", ["Dockerfile"]) == {}  # type: ignore[arg-type]


async def test_a_small_file_may_change_while_it_is_sent() -> None:
    listed = [{"path": "log", "size": 3}, {"path": "next", "size": 1}]
    tar = await packed(Client(listed, {0: [b"longer"], 1: [b"x"]}))
    assert {info.name: info.size for info in tar} == {"log": 6, "next": 1}


async def test_a_file_that_the_client_cannot_read_is_an_error() -> None:
    listed = [{"path": "key", "size": 3}, {"path": "next", "size": 1}]
    with pytest.raises(Invalid, match="key cannot be read by the client"):
        await packed(Client(listed, {0: [], 1: [b"x"]}))


async def test_a_large_file_that_changes_is_cut_or_refused() -> None:
    size = 2 << 20
    listed = [{"path": "log", "size": size}]
    tar = await packed(Client(listed, {0: [bytes(size), b"more"]}))
    assert [info.size for info in tar] == [size]
    with pytest.raises(Invalid, match="log has become shorter"):
        await packed(Client(listed, {0: [bytes(size - 1)]}))


@pytest.mark.parametrize(
    ("packets", "why"),
    [
        ([_packet(type=ERROR, data=b"no right")], "no right"),
        ([], "stopped sending"),
        ([_packet(), _packet(type=DATA, id=9, data=b"x")], "not asked for"),
    ],
)
async def test_protocol_errors_of_the_client_are_reported(
    packets: list[dict[str, Any]], why: str
) -> None:
    client = Client([], {0: []})
    client._coming = [_packet(stat=_stat(path="file", size=1)), *packets]
    with pytest.raises(Invalid, match=why):
        await packed(client)


@pytest.mark.parametrize(
    ("link", "is_found"),
    [("short/list", True), ("/a/b/list", True), ("short/../b/list", True), ("ignore", False)],
)
async def test_links_to_an_ignore_file_are_followed_within_the_directory(
    link: str, is_found: bool
) -> None:
    listed = [
        {"path": "a", "mode": DIRECTORY},
        {"path": "a/b", "mode": DIRECTORY},
        {"path": "a/b/list", "size": 4},
        {"path": "ignore", "mode": LINK, "link": link},
        {"path": "short", "mode": LINK, "link": "a/b"},
    ]
    found = await filesync.read_files(Client(listed, {2: [b".env"]}), "context", ["ignore"])  # type: ignore[arg-type]
    assert found == ({"ignore": b".env"} if is_found else {})


async def test_a_pattern_with_a_tab_is_encoded() -> None:
    client = Client([], {})
    await packed(client, "a\tb")
    assert ("exclude-patterns", "a%09b") in client.metadata
