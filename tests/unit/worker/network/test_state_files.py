"""Checks that damage to a network record affects neither users' networks nor running containers."""

from pathlib import Path

import msgspec
import pytest

from common.protocol.endpoint_table import Peer
from worker.network.state_files import JsonFileStore

PEER = Peer(node_id="n", index=1, address="192.0.2.1")


def damages(content: bytes) -> list[bytes | None]:
    """Return damaged versions of a file: cut, empty, with one changed byte, missing."""
    changed = bytearray(content)
    changed[content.index(b"192")] ^= 1
    return [content[:9], b"", bytes(changed), None]


def put(path: Path, content: bytes | None) -> None:
    if content is None:
        path.unlink(missing_ok=True)
    else:
        path.write_bytes(content)


def file_names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


@pytest.fixture
def journal(tmp_path: Path) -> JsonFileStore:
    journal = JsonFileStore(tmp_path)
    for name in ("a", "b.c"):
        journal.put("sandboxes", name, PEER)
    return journal


@pytest.mark.parametrize("kind", range(4))
@pytest.mark.parametrize("end", [".json", ".json.copy"])
def test_a_record_with_one_damaged_file_is_read_from_the_other(
    journal: JsonFileStore, tmp_path: Path, kind: int, end: str
) -> None:
    path = tmp_path / "sandboxes" / f"a{end}"
    put(path, damages(path.read_bytes())[kind])
    found = journal.load_all("sandboxes", Peer)
    assert found == {"a": PEER, "b.c": PEER}
    assert journal.unreadable_ids("sandboxes", found) == set()


@pytest.mark.parametrize("kind", range(3))
def test_a_record_with_two_damaged_files_is_moved_aside_and_reported(
    journal: JsonFileStore, tmp_path: Path, kind: int, caplog: pytest.LogCaptureFixture
) -> None:
    directory = tmp_path / "sandboxes"
    damaged = damages((directory / "a.json").read_bytes())[kind]
    for end in (".json", ".json.copy"):
        put(directory / f"a{end}", damaged)
    for _ in range(2):  # the result is the same at the next start
        found = journal.load_all("sandboxes", Peer)
        assert found == {"b.c": PEER}
        assert journal.unreadable_ids("sandboxes", found) == {"a"}
    assert (directory / "a.json.damaged").read_bytes() == damaged
    assert str(directory / "a.json") in caplog.text
    assert "Restart the container" in caplog.text
    journal.remove("sandboxes", "a")  # the container has ended
    assert journal.unreadable_ids("sandboxes", found) == set()
    assert (directory / "a.json.damaged").exists()


def test_a_record_without_a_checksum_is_read_and_copied(
    journal: JsonFileStore, tmp_path: Path
) -> None:
    directory = tmp_path / "sandboxes"
    (directory / "c.json").write_bytes(msgspec.json.encode(PEER))
    assert journal.load_all("sandboxes", Peer)["c"] == PEER
    assert (directory / "c.json.copy").exists()


def test_damaged_files_do_not_replace_earlier_damaged_files(
    journal: JsonFileStore, tmp_path: Path
) -> None:
    for number in range(2):
        for end in (".json", ".json.copy"):
            (tmp_path / "sandboxes" / f"a{end}").write_text(f"{number}{end}")
        journal.load_all("sandboxes", Peer)
        journal.put("sandboxes", "a", PEER)
    assert [name for name in file_names(tmp_path / "sandboxes") if "damaged" in name] == [
        "a.json.copy.damaged",
        "a.json.copy.damaged-2",
        "a.json.damaged",
        "a.json.damaged-2",
    ]


@pytest.mark.parametrize("ends", [(".json",), (".json", ".copy")])
def test_records_that_cannot_be_read_do_not_count_as_damaged(
    journal: JsonFileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ends: tuple[str, ...]
) -> None:
    right, before = Path.read_bytes, file_names(tmp_path / "sandboxes")

    def refuse(path: Path) -> bytes:
        if path.name.startswith("a") and path.name.endswith(ends):
            raise OSError(24, "Too many open files")
        return right(path)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", refuse)
        found = journal.load_all("sandboxes", Peer)
        if len(ends) == 1:
            assert found == {"a": PEER, "b.c": PEER}
        else:
            assert journal.unreadable_ids("sandboxes", found) == {"a"}
            with pytest.raises(OSError, match="Too many"):
                journal.get("sandboxes", "a", Peer)
    assert file_names(tmp_path / "sandboxes") == before
    assert journal.load_all("sandboxes", Peer) == {"a": PEER, "b.c": PEER}


def test_a_removed_record_does_not_come_back(journal: JsonFileStore, tmp_path: Path) -> None:
    journal.put("sandboxes", "c", PEER, copy_later=True)
    for name in ("a", "b.c", "c"):
        journal.remove("sandboxes", name)
    journal.write_backup_copies()
    assert journal.load_all("sandboxes", Peer) == {}
    assert file_names(tmp_path / "sandboxes") == []


def test_the_copy_of_a_record_can_be_written_later(journal: JsonFileStore, tmp_path: Path) -> None:
    copy = tmp_path / "sandboxes" / "c.json.copy"
    journal.put("sandboxes", "c", PEER, copy_later=True)
    assert not copy.exists()
    journal.write_backup_copies()
    assert copy.read_bytes() == copy.with_suffix("").read_bytes()
