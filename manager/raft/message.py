"""Defines the messages between the managers' Raft members, and the entries of the log.

Messages are MessagePack arrays inside an `Envelope`, which contains the sender's address. So a new
manager can answer the leader's first message, although its own log contains no addresses yet.
"""

import enum
from collections.abc import Sequence

import msgspec

# Maximum number of members, which is more than any cluster should have. It limits the damage that a
# false configuration can do.
MEMBERS_MAX = 64
ENTRIES_PER_MESSAGE_MAX = 100_000

_MAX = (1 << 62) - 1


class ProtocolError(ValueError):
    """A peer sent an invalid message. The message is dropped, and this member continues."""


class EntryKind(enum.IntEnum):
    """The purpose of a log entry."""

    DATA = 0  # data for the state machine
    NOOP = 1  # first entry of a new leader, so that it learns what is committed (thesis 6.4)
    CONFIGURATION = 2  # an encoded Configuration


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry of the log. Its `index` is one higher than that of the entry before it."""

    index: int
    term: int
    kind: EntryKind
    data: bytes = b""


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A manager as a member of the Raft cluster.

    `id` is random and never used again. A manager that has lost its disk gets a new id. `address`
    is HOST:PORT, and can change. A learner receives the log, but has no vote.
    """

    id: str
    node_id: str
    address: str
    learner: bool = False


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members of the cluster.

    The ids in `removed` belong to former members, and are never used again.
    """

    members: tuple[Member, ...] = ()
    removed: tuple[str, ...] = ()

    def find(self, member_id: str) -> Member | None:
        for member in self.members:
            if member.id == member_id:
                return member
        return None

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(member.id for member in self.members if not member.learner)


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """The data of a member that must survive a crash.

    All entries up to the index `commit` are committed and on disk. So the next start is faster, and
    notices if log entries are missing.
    """

    term: int = 0
    voted_for: str = ""
    commit: int = 0


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True):
    """Describes a snapshot: the state after entry `index`. `crc` is the CRC-32 of its content."""

    index: int
    term: int
    configuration: Configuration
    size: int
    crc: int


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    """The fields of all messages.

    `term` is the sender's term. In pre-votes, and in replies that grant them, it is the next term.
    """

    source: str
    target: str
    term: int


class Vote(Message, frozen=True, tag="v"):
    """A candidate requests a vote.

    With `pre`, it only asks whether it would get the vote (thesis 3.4, 9.6).
    """

    pre: bool
    last_index: int
    last_term: int
    transfer: bool = False  # the leader itself has requested this election (thesis 3.10)


class VoteReply(Message, frozen=True, tag="V"):
    pre: bool
    granted: bool


class Append(Message, frozen=True, tag="a"):
    """The leader's commit index, and its log entries after `previous_index`.

    Even without entries, the message checks whether both logs have the entry `previous_index`.
    """

    previous_index: int
    previous_term: int
    commit: int
    entries: tuple[Entry, ...] = ()


class AppendReply(Message, frozen=True, tag="A"):
    """The reply to an Append, or to a part of a snapshot if the follower needs no more parts.

    If the entries were accepted, the follower has all entries up to `index` on disk, and they are
    the same as the leader's. If they were rejected, `index` is the refused `previous_index`. In
    this case, the logs can only agree up to `hint_index`, where the follower's log has the term
    `hint_term`.
    """

    index: int
    rejected: bool = False
    hint_index: int = 0
    hint_term: int = 0


class Heartbeat(Message, frozen=True, tag="h"):
    """A sign of life from the leader.

    The replies contain the same `round`. If a majority replies, the leader knows that it still
    leads. `stalled_ms`: how long the leader has stalled just before (see `patience.py`).
    """

    commit: int
    round: int
    stalled_ms: int = 0


class HeartbeatReply(Message, frozen=True, tag="H"):
    round: int


class SnapshotChunk(Message, frozen=True, tag="s"):
    meta: SnapshotMeta
    offset: int
    data: bytes


class SnapshotReply(Message, frozen=True, tag="S"):
    """The reply to a SnapshotChunk. It asks for the part of snapshot `index` at `offset`."""

    index: int
    offset: int


class TimeoutNow(Message, frozen=True, tag="t"):
    """The leader transfers leadership to the receiver, which has to start an election now."""


class Removed(Message, frozen=True, tag="r"):
    """Tells the receiver that it was removed from the cluster."""


AnyMessage = (
    Vote
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | Removed
)


class Envelope(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message, with the sender's node id and address."""

    node_id: str
    address: str
    message: AnyMessage


_encoder = msgspec.msgpack.Encoder()
_envelopes = msgspec.msgpack.Decoder(Envelope)
_configurations = msgspec.msgpack.Decoder(Configuration)


def encode(node_id: str, address: str, message: AnyMessage) -> bytes:
    return _encoder.encode(Envelope(node_id, address, message))


def decode(data: bytes) -> Envelope:
    """Decode a message, and check its fields.

    Raises ProtocolError.
    """
    try:
        envelope = _envelopes.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"not a Raft message: {error}") from error
    _check(envelope.message)
    return envelope


def encode_configuration(configuration: Configuration) -> bytes:
    return _encoder.encode(configuration)


def decode_configuration(data: bytes) -> Configuration:
    """Decode a configuration. Raises ProtocolError."""
    try:
        configuration = _configurations.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"not a configuration: {error}") from error
    _check_configuration(configuration)
    return configuration


def _check(message: AnyMessage) -> None:
    _natural("term", message.term)
    if not message.source or not message.target:
        raise ProtocolError("a message without source or target")
    match message:
        case Vote(last_index=index, last_term=term):
            _natural("last index", index, term)
        case Append():
            _natural("index", message.previous_index, message.previous_term, message.commit)
            _check_entries(message)
        case AppendReply():
            _natural("index", message.index, message.hint_index, message.hint_term)
        case Heartbeat():
            _natural("commit", message.commit, message.round, message.stalled_ms)
        case HeartbeatReply():
            _natural("round", message.round)
        case SnapshotChunk(meta=meta):
            _natural("snapshot", meta.index, meta.term, meta.size, meta.crc, message.offset)
            _check_configuration(meta.configuration)
            if meta.index == 0 or meta.term > message.term:
                raise ProtocolError("a snapshot of nothing, or from a later term than its sender")
        case SnapshotReply():
            _natural("snapshot", message.index, message.offset)
        case VoteReply() | TimeoutNow() | Removed():
            pass


def _natural(what: str, *numbers: int) -> None:
    for number in numbers:
        if not 0 <= number <= _MAX:
            raise ProtocolError(f"{what} out of range: {number}")


def _check_entries(append: Append) -> None:
    if len(append.entries) > ENTRIES_PER_MESSAGE_MAX:
        raise ProtocolError("too many entries in one message")
    check_entry_order(append.entries, append.previous_index, append.previous_term)
    if append.entries and append.entries[-1].term > append.term:
        raise ProtocolError("an entry from a later term than its sender")


def check_entry_order(entries: Sequence[Entry], index: int, term: int) -> None:
    """Raise ProtocolError unless `entries` can follow the entry `index` of the term `term`."""
    for entry in entries:
        if entry.index != index + 1 or entry.term < term:
            raise ProtocolError(f"entry {entry.index} of term {entry.term} after {index} of {term}")
        if entry.kind is EntryKind.CONFIGURATION:
            decode_configuration(entry.data)
        index, term = entry.index, entry.term


def _check_configuration(configuration: Configuration) -> None:
    ids = {member.id for member in configuration.members}
    if len(ids) != len(configuration.members) or len(ids) > MEMBERS_MAX or "" in ids:
        raise ProtocolError("a configuration with repeated, empty or too many members")
    if not configuration.voters or not ids.isdisjoint(configuration.removed):
        raise ProtocolError("a configuration without voters, or with removed members")
