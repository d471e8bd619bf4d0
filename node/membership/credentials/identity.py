"""Reads and writes the files with this node's identity and certificate in its cluster.

STATE_DIR/swarm/            0700
  root.pem                  the cluster's root certificate
  node.pem                  certificate and key in one file, so that they always match;
                            a manager's key is encrypted with a key of the keyring
  keyring                   a manager's data keys (manager/raft/keyring.py): they encrypt the
                            Raft log and the key in node.pem, so autolock protects both
  state.json                the node's id, its addresses, its managers, and revoked certificates
  *.copy                    a copy of each file above, used if that file is corrupt or missing
  raft/                     a manager's Raft log (manager/raft/storage.py), and in `timeline` the
                            history of the cluster
  unfinished                the node is joining or leaving: without state.json, all files here
                            are deleted at the next start
"""

import asyncio
import base64
import binascii
import logging
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.config import SWARM_DIRECTORY
from common.crypto.tls import Credentials
from common.disk import atomic_files, lookup, state_files
from common.errors import Invalid, Unavailable
from common.protocol.dispatcher import ManagerAddress, RevokedNodes
from common.protocol.timeouts import RETRY_MAX_S
from manager.raft import key_files
from manager.raft.errors import EncryptionKeyMissing, IntegrityCheckFailed, LogCorrupted
from manager.raft.keyring import Keyring, KeyWrapper
from node.membership.credentials import pem_files

T = TypeVar("T")
log = logging.getLogger(__name__)

_SEALED = re.compile(
    rb"-----BEGIN SEALED PRIVATE KEY-----\n([A-Za-z0-9+/=]*)\n-----END SEALED PRIVATE KEY-----\n?"
)
_KEY = re.compile(rb"-----BEGIN PRIVATE KEY-----.*?-----END PRIVATE KEY-----\n?", re.DOTALL)


# File with the certificate and its key. The keyring knows the file by the same name.
CREDENTIALS = "node.pem"


class NodeIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """This node's id and addresses in its cluster. The node needs them again after a restart."""

    node_id: str
    cluster_id: str
    address: str  # HOST:PORT at which other nodes reach this node's listener
    listen: str  # HOST:PORT at which the node listens
    data_address: str  # this node's address for overlay traffic
    managers: tuple[ManagerAddress, ...] = ()
    # Address or interface to advertise, as the user gave it; "": chosen automatically
    advertise: str = ""
    data_path: str = ""  # address or interface for overlay traffic, as the user gave it
    raft_id: str = ""  # "": a worker, or a manager that has not joined the Raft group yet
    # Whether `address` belongs to this machine, and not to a router in front of it. False in files
    # of release 0.1.0, until the daemon has checked it.
    has_own_address: bool = False
    behind_nat: bool = False  # whether `data_address` belongs to a router, too (1:1 NAT)
    revoked: RevokedNodes = RevokedNodes()  # from the last session with the leader
    # The interface that the user gave to listen on; "": an address. None: from before 0.3.0.
    listen_interface: str | None = None
    first_address: str = ""  # `address` before the machine's addresses changed; "": still the same
    interface: str = ""  # the interface that last had `address`
    beside: tuple[str, ...] = ()  # the other addresses that this interface had then
    hardware: tuple[str, ...] = ()  # MAC addresses of the machine on which the node first ran

    @property
    def manager_addresses(self) -> list[str]:
        """The addresses of the managers, including this node's own address if it is a manager."""
        return [manager.address for manager in self.managers]


class StateFileUnusable(Invalid):
    """state.json is corrupt or missing, but the Raft log of this node may contain the same data."""


class CredentialsUnusable(Invalid):
    """The certificate, its key or the root certificate cannot be used.

    The identity in `state` is intact.
    """

    def __init__(self, text: str, state: NodeIdentity) -> None:
        super().__init__(text)
        self.state = state


class IdentityFiles:
    """The files of this node's cluster membership. All methods block."""

    def __init__(self, state_dir: Path) -> None:
        self.directory = state_dir / SWARM_DIRECTORY
        self.raft_directory = self.directory / "raft"
        self._state = self.directory / "state.json"
        self._unfinished = self.directory / "unfinished"
        self.keyring = Keyring(self.directory / "keyring")

    def load(self, guard: KeyWrapper | None = None) -> tuple[NodeIdentity, Credentials] | None:
        """Return this node's identity and credentials, or None if it is in no cluster.

        `guard` opens the keyring of a locked manager.

        Raises Invalid if files are corrupt or missing; StateFileUnusable and CredentialsUnusable
        are special cases of this error. Raises Unavailable if the files cannot be read now, Locked
        if an unlock key is needed, Unauthorized if the unlock key in `guard` is wrong, and
        NewerFormat if a later release wrote the keyring.
        """
        self.keyring = Keyring(self.keyring.path, guard)
        try:
            if not self._is_member():
                return None
            state = self._load_state()
            try:
                return state, self._credentials()
            except Invalid as error:
                raise CredentialsUnusable(str(error), state) from error
        except OSError as error:
            raise self._unreadable(error) from error

    def _unreadable(self, error: OSError) -> Unavailable:
        return Unavailable(
            f"cannot read {error.filename or self.directory}: {error.strerror or error}. Nothing "
            "was changed. Check the disk, then restart shoald"
        )

    def _is_member(self) -> bool:
        """Whether this node is in a cluster, even if some of its files are corrupt or missing."""
        try:
            names = set(os.listdir(self.directory))
        except FileNotFoundError:
            return False
        has_state = names & {self._state.name, self._state.name + state_files.COPY}
        return bool(has_state or (names and self._unfinished.name not in names))

    def _read(self, path: Path, parse: Callable[[bytes], T]) -> T:
        """Read the file at `path`, and return the result of `parse` for its content.

        Raises Invalid, with a remedy, if the file is corrupt or missing, and OSError or Unavailable
        if the disk cannot be read now.
        """
        try:
            return key_files.read(path, parse)
        except FileNotFoundError as error:
            raise Invalid(f"{path} is missing. {self._remedy()}") from error
        except state_files.CorruptFile as error:
            raise Invalid(f"{path} is damaged ({error}). {self._remedy()}") from error

    def _remedy(self) -> str:
        text = "Nothing was changed. Restore it from a backup and restart shoald. Without one, "
        again = "run `shoal swarm leave --force` on this node, then join again"
        if not self.has_raft_log():
            return text + again
        return (
            f"{text}check whether a majority of the other managers runs. If so, {again}. If not, "
            f"keep {self.directory}: it may hold the last copy of the cluster's state"
        )

    def _load_state(self) -> NodeIdentity:
        try:
            return self._read(self._state, lambda data: state_files.decode(data, NodeIdentity))
        except Invalid as error:
            if self.has_raft_log():
                raise StateFileUnusable(str(error)) from error.__cause__
            raise

    def _credentials(self) -> Credentials:
        path = self.directory / CREDENTIALS
        certificate, sealed, key = self._read(path, _parse_credentials)
        root = self._read(self.directory / "root.pem", pem_files.decode)
        if sealed:
            key = self._unsealed(path, sealed)
        return Credentials(root=root, certificate=certificate, key=key)

    def _unsealed(self, path: Path, sealed: bytes) -> bytes:
        try:
            self.keyring.load()
            return self.keyring.unseal(path, sealed)
        except (EncryptionKeyMissing, IntegrityCheckFailed, LogCorrupted) as error:
            trouble = "damaged" if isinstance(error, LogCorrupted) else "missing, or another's"
            raise Invalid(
                f"the key in {path} cannot be opened: {self.keyring.path} is {trouble}. "
                f"{self._remedy()}"
            ) from error

    def begin_membership(self) -> None:
        """Delete the files of an earlier cluster, and mark this membership as unfinished.

        `save_state` completes the membership. If the daemon crashes before that, the node is in no
        cluster.
        """
        self.wipe()
        self._make_directory()
        self._unfinished.touch(mode=key_files.MODE)
        atomic_files.sync_directory(self.directory)

    def save_credentials(self, credentials: Credentials, *, sealed: bool) -> None:
        """Save the root certificate, and this node's certificate and key.

        With `sealed`, the key is encrypted. Managers need this.
        """
        self._make_directory()
        path = self.directory / CREDENTIALS
        key_files.replace(self.directory / "root.pem", pem_files.encode(credentials.root))
        key = self._sealed(credentials.key) if sealed else credentials.key
        key_files.replace(path, pem_files.encode(credentials.certificate + key))
        if sealed:
            self.keyring.on_file_sealed(CREDENTIALS)
            key_files.remove_corrupt(path)  # a corrupt copy may contain the key as plain text
        else:
            self.keyring.on_file_deleted(CREDENTIALS)

    @property
    def is_key_encrypted(self) -> bool:
        """Whether the certificate's key on disk is encrypted. Raises Invalid, Unavailable."""
        try:
            return bool(self._read(self.directory / CREDENTIALS, _parse_credentials)[1])
        except OSError as error:
            raise self._unreadable(error) from error

    def _sealed(self, key: bytes) -> bytes:
        text = base64.b64encode(self.keyring.seal(CREDENTIALS, key))
        begin, end = (b"-----%s SEALED PRIVATE KEY-----\n" % word for word in (b"BEGIN", b"END"))
        return begin + text + b"\n" + end

    def save_state(self, state: NodeIdentity) -> None:
        self._make_directory()
        key_files.replace(self._state, state_files.encode(state))
        self._unfinished.unlink(missing_ok=True)

    def quarantine_state(self, trouble: StateFileUnusable) -> None:
        """Rename a corrupt state.json and its copy, so that a new one can be written."""
        for path in (self._state, self._state.with_name(self._state.name + state_files.COPY)):
            if lookup.exists(path):
                state_files.quarantine(
                    path, trouble.__cause__, "It was made again from the Raft log."
                )

    def wipe(self) -> None:
        """Delete all files of the membership.

        Files that cannot be deleted now are deleted at the next start.
        """
        if not lookup.exists(self.directory):
            return
        self._state.with_name(self._state.name + state_files.COPY).unlink(missing_ok=True)
        try:
            self._state.rename(self._unfinished)  # renaming also works on a full disk
        except FileNotFoundError:
            self._unfinished.touch(mode=key_files.MODE)
        atomic_files.sync_directory(self.directory)
        for path in self.directory.iterdir():
            if path != self._unfinished:
                _remove(path)
        if os.listdir(self.directory) == [self._unfinished.name]:
            _remove(self.directory)
        self.keyring = Keyring(self.keyring.path)

    def has_raft_log(self) -> bool:
        """Whether this node has a manager's Raft log.

        Raises Unavailable if the directory cannot be read.
        """
        try:
            return any(name.endswith(".wal") for name in os.listdir(self.raft_directory))
        except FileNotFoundError:
            return False
        except OSError as error:
            raise self._unreadable(error) from error

    def wipe_raft(self) -> None:
        """Delete the Raft log, for example when a manager has become a worker.

        The keyring can then delete the keys of the log.
        """
        gone = list(self.raft_directory.iterdir()) if lookup.exists(self.raft_directory) else []
        shutil.rmtree(self.raft_directory, ignore_errors=True)
        for path in gone:
            self.keyring.on_file_deleted(path.name)

    def wipe_keyring(self) -> None:
        """Delete the keyring, which workers do not have.

        Call `wipe_raft` first. Does nothing while the key in node.pem is still encrypted.
        """
        # On a read-only disk, it is an error to remove a file, even if it does not exist.
        exists = any(lookup.glob(self.directory, f"{self.keyring.path.name}*"))
        if exists and not self.is_key_encrypted:
            key_files.remove(self.keyring.path)
            self.keyring = Keyring(self.keyring.path)

    def _make_directory(self) -> None:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.directory.chmod(0o700)


def _parse_credentials(data: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the certificate, the encrypted key and the plain key.

    One of the two keys is always b"". Raises CorruptFile.
    """
    both = pem_files.decode(data)
    try:
        if sealed := _SEALED.search(both):
            return both.replace(sealed[0], b""), base64.b64decode(sealed[1], validate=True), b""
    except binascii.Error as error:
        raise state_files.CorruptFile(f"its key is not base64: {error}") from error
    plain = _KEY.search(both)
    if plain is None:
        raise state_files.CorruptFile("it holds no key")
    return both.replace(plain[0], b""), b"", plain[0]


def _remove(path: Path) -> None:
    """Remove a file, or a directory with its contents. An error is only logged."""
    try:
        if lookup.is_dir(path) and not lookup.is_symlink(path):
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        log.warning("cannot remove %s, a file of the cluster that this node left: %s", path, error)


class StoredIdentity:
    """The identity of a running node. A change counts at once, even if it cannot be saved yet."""

    def __init__(self, state: NodeIdentity, identity_files: IdentityFiles) -> None:
        self.state = state
        self._files = identity_files
        self._unsaved = asyncio.Event()
        self._saving = asyncio.Lock()

    async def save(self, state: NodeIdentity) -> None:
        self.state = state
        async with self._saving:  # two simultaneous saves would use the same temporary file
            await run_in_thread_shielded(self._files.save_state, self.state)

    def save_soon(self, state: NodeIdentity) -> None:
        self.state = state
        self._unsaved.set()

    async def run(self) -> None:
        """Save the changes of `save_soon`, until cancelled."""
        while True:
            await self._unsaved.wait()
            self._unsaved.clear()
            try:
                await self.save(self.state)
            except OSError as error:
                log.warning(
                    "cannot save the addresses of the managers; trying again",
                    extra={"reason": str(error)},
                )
                await asyncio.sleep(RETRY_MAX_S)
                self._unsaved.set()
