"""Tests that a crash never leaves a node's membership files half-changed."""

import errno
import random
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from common.crypto.tls import CertificateInfo, Credentials, Identity, verify_credentials
from common.errors import Invalid, Locked, Unavailable
from manager.raft.keyring import AutolockKeyWrapper, new_unlock_key
from node.membership.credentials.identity import IdentityFiles, NodeIdentity
from node.membership.credentials.security_config import renewal_time
from tests.unit.manager.ca.sample_root import KEY, NOW
from tests.unit.node.membership.identities import HELD, STATE


def test_saved_membership_files_can_be_loaded(tmp_path: Path) -> None:
    files = IdentityFiles(tmp_path)
    assert files.load() is None
    files.begin_membership()
    files.save_credentials(HELD, sealed=False)
    assert files.load() is None  # a join that was interrupted here has no effect
    files.save_state(STATE)
    assert files.load() == (STATE, HELD)
    files.save_state(replace(STATE, raft_id="r"))
    found = IdentityFiles(tmp_path).load()
    assert found is not None
    assert found[0].raft_id == "r"


def test_only_root_can_read_the_membership_files(tmp_path: Path) -> None:
    files = IdentityFiles(tmp_path)
    files.save_credentials(HELD, sealed=False)
    files.save_state(STATE)
    assert files.directory.stat().st_mode & 0o777 == 0o700
    assert {path.stat().st_mode & 0o777 for path in files.directory.iterdir()} == {0o600}


def test_incomplete_new_files_of_a_crash_are_replaced(tmp_path: Path) -> None:
    files = IdentityFiles(tmp_path)
    files.save_credentials(HELD, sealed=False)
    (files.directory / ".state.json.new").write_bytes(b"half")
    (files.directory / ".node.pem.new").write_bytes(b"half")
    files.save_state(STATE)
    files.save_credentials(HELD, sealed=False)
    assert files.load() == (STATE, HELD)
    assert file_names(files) == sorted([*NAMES, *(f"{name}.copy" for name in NAMES)])


NAMES = ["node.pem", "root.pem", "state.json"]


def file_names(files: IdentityFiles) -> list[str]:
    return sorted(path.name for path in files.directory.iterdir())


def save_membership(directory: Path) -> IdentityFiles:
    files = IdentityFiles(directory)
    files.save_credentials(HELD, sealed=False)
    files.save_state(STATE)
    return files


def damages(content: bytes) -> list[bytes | None]:
    """Return damaged versions of a file: cut, empty, with one changed byte, missing."""
    middle = len(content) // 2
    changed = [bytearray(content) for _ in range(3)]
    for each, place in zip(changed, (3, middle, len(content) - 4), strict=True):
        each[place] ^= 0x04
    return [content[:middle], content[:-7], b"", *map(bytes, changed), None]


def put(path: Path, content: bytes | None) -> None:
    if content is None:
        path.unlink()
    else:
        path.write_bytes(content)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("kind", range(7))
def test_a_damaged_membership_file_is_read_from_its_copy(
    tmp_path: Path, name: str, kind: int
) -> None:
    files = save_membership(tmp_path)
    path = files.directory / name
    put(path, damages(path.read_bytes())[kind])
    assert IdentityFiles(tmp_path).load() == (STATE, HELD)
    assert {path.stat().st_mode & 0o777 for path in files.directory.iterdir()} == {0o600}


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("kind", range(7))
def test_a_damaged_membership_file_with_a_damaged_copy_is_reported(
    tmp_path: Path, name: str, kind: int
) -> None:
    """No file is removed."""
    files = save_membership(tmp_path)
    files.raft_directory.mkdir()
    (files.raft_directory / "log-0000000000000001.wal").touch()
    path = files.directory / name
    content = damages(path.read_bytes())[kind]
    for each in (path, files.directory / f"{name}.copy"):
        put(each, content)
    before = file_names(files)
    with pytest.raises(Invalid, match=rf"{name} is (damaged|missing).*from a backup") as error:
        IdentityFiles(tmp_path).load()
    assert f"keep {files.directory}" in str(error.value)
    assert file_names(files) == before


def test_a_lost_state_file_does_not_count_as_an_interrupted_join(tmp_path: Path) -> None:
    files = save_membership(tmp_path)
    for name in ("state.json", "state.json.copy"):
        (files.directory / name).unlink()
    with pytest.raises(Invalid, match=r"state\.json is missing"):
        files.load()


@pytest.mark.parametrize("name", NAMES)
def test_an_unreadable_membership_file_does_not_count_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    files = save_membership(tmp_path)
    right, before = Path.read_bytes, file_names(files)

    def refuse(path: Path) -> bytes:
        if path.name == name:
            raise OSError(5, "Input/output error", str(path))
        return right(path)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", refuse)
        with pytest.raises(Unavailable, match=rf"cannot read .*{name}: Input/output error"):
            files.load()
    assert file_names(files) == before
    assert files.load() == (STATE, HELD)


def test_older_releases_can_read_the_membership_files(tmp_path: Path) -> None:
    """They know no checksums."""
    files = save_membership(tmp_path)
    certificate = (files.directory / "node.pem").read_bytes().replace(KEY, b"")
    root = (files.directory / "root.pem").read_bytes()
    found = verify_credentials(
        Credentials(root=root, certificate=certificate, key=KEY), timeless=True
    )
    assert found.identity.node_id == STATE.node_id
    data = (files.directory / "state.json").read_bytes()
    assert msgspec.json.decode(data, type=NodeIdentity) == STATE


def test_membership_files_without_checksums_can_be_read(tmp_path: Path) -> None:
    directory = tmp_path / "swarm"
    directory.mkdir()
    (directory / "node.pem").write_bytes(HELD.certificate + HELD.key)
    (directory / "root.pem").write_bytes(HELD.root)
    (directory / "state.json").write_bytes(msgspec.json.format(msgspec.json.encode(STATE)))
    assert IdentityFiles(tmp_path).load() == (STATE, HELD)


def test_an_interrupted_removal_of_the_membership_is_completed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = save_membership(tmp_path)

    with monkeypatch.context() as patch:
        patch.setattr("node.membership.credentials.identity._remove", lambda path: None)
        files.wipe()
    assert (files.directory / "node.pem").exists()
    assert files.load() is None
    files.wipe()
    assert not files.directory.exists()


def test_encrypting_a_key_leaves_no_readable_copy(tmp_path: Path) -> None:
    """No copy and no damaged old file has the key in readable form."""
    files = save_membership(tmp_path)
    path = files.directory / "node.pem"
    path.write_bytes(path.read_bytes().replace(b"CERT", b"CURT", 1))
    assert files.load() == (STATE, HELD)
    assert (files.directory / "node.pem.damaged").exists()
    files.save_credentials(HELD, sealed=True)
    files.keyring.set_wrapper(AutolockKeyWrapper(new_unlock_key(random.SystemRandom())))
    secret = KEY.splitlines()[1]
    assert not [each for each in files.directory.iterdir() if secret in each.read_bytes()]


def test_leaving_a_cluster_removes_all_membership_files(tmp_path: Path) -> None:
    files = IdentityFiles(tmp_path)
    files.wipe()
    files.save_credentials(HELD, sealed=False)
    files.save_state(STATE)
    files.raft_directory.mkdir()
    files.wipe_raft()
    assert files.load() is not None
    files.wipe()
    assert files.load() is None
    assert list(tmp_path.iterdir()) == []


def test_a_worker_starts_on_a_read_only_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each start of a worker deletes the keys of a manager, but usually there are none."""
    files = IdentityFiles(tmp_path)
    files.save_credentials(HELD, sealed=False)
    # on such a disk, this is an error even if the file does not exist
    refused = Mock(side_effect=OSError(errno.EROFS, "Read-only file system"))
    monkeypatch.setattr(Path, "unlink", refused)
    files.wipe_raft()
    files.wipe_keyring()


def test_the_private_key_of_a_manager_can_only_be_read_with_its_keyring(tmp_path: Path) -> None:
    files = IdentityFiles(tmp_path)
    files.save_credentials(HELD, sealed=True)
    files.save_state(STATE)
    assert files.is_key_encrypted
    assert KEY.splitlines()[1] not in (files.directory / "node.pem").read_bytes()
    assert IdentityFiles(tmp_path).load() == (STATE, HELD)
    unlock_key = new_unlock_key(random.SystemRandom())
    files.keyring.set_wrapper(AutolockKeyWrapper(unlock_key))
    with pytest.raises(Locked):
        IdentityFiles(tmp_path).load()
    assert IdentityFiles(tmp_path).load(AutolockKeyWrapper(unlock_key)) == (STATE, HELD)
    for name in ("keyring", "keyring.copy"):
        (files.directory / name).unlink()
    with pytest.raises(Invalid, match=r"keyring is missing.*Restore it from a backup"):
        IdentityFiles(tmp_path).load()


def test_the_old_private_key_stays_readable_if_saving_a_new_key_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(path: Path, data: bytes) -> None:
        if path.name == "node.pem":
            raise OSError(28, "No space left on device")

    files = IdentityFiles(tmp_path)
    files.save_credentials(HELD, sealed=True)
    files.save_state(STATE)
    files.keyring.rotate()
    with monkeypatch.context() as patch:
        patch.setattr("manager.raft.key_files.replace", full)
        with pytest.raises(OSError, match="No space"):
            files.save_credentials(HELD, sealed=True)
    files.keyring.drop_unused()
    assert IdentityFiles(tmp_path).load() == (STATE, HELD)
    files.save_credentials(HELD, sealed=True)
    files.keyring.drop_unused()
    assert len(files.keyring.key_ids) == 1
    assert IdentityFiles(tmp_path).load() == (STATE, HELD)


def test_certificates_are_renewed_after_50_to_80_percent_of_their_life() -> None:
    held = CertificateInfo(
        identity=Identity("n", "worker", "c"), not_before=NOW, not_after=NOW.replace(year=2100)
    )
    life = held.not_after - held.not_before
    shares = [(renewal_time(held, random.Random(seed)) - NOW) / life for seed in range(200)]
    assert 0.5 <= min(shares) < 0.55
    assert 0.75 < max(shares) <= 0.8
