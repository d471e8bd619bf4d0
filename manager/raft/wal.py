"""Encodes and decodes the records of the write-ahead log. Does no I/O.

A segment is a file of fixed size, filled with zeros before its first use. It contains a stream of
MessagePack arrays `[check, kind, term, index, payload]`. All integers have a fixed width, so the
fields before the payload always have HEAD.size bytes.

`check` consists of two CRC-32. The first covers the fields before the payload. The second covers
these fields and the payload. The first CRC also covers the CRC of the previous record, so records
cannot be swapped or left out. It also shows whether the length of the payload is right, even if the
payload is corrupt. Both CRCs are calculated after the encryption. So damage can be detected without
a key, and a wrong key does not look like damage.

All records except the first are encrypted (common/crypto/encryption.py). The encryption key belongs
to this segment of this member, and the authentication tag also covers kind, term, index and offset.
So a record can only be decrypted at the place where it was written. Votes and terms (STATE) are not
secret, but they must not be forged. Each segment has a STATE record after its header, so a wrong
key is noticed there. Segments of version 1 are not encrypted. They can be read, but are not written
any more.

A bad record has one of two causes: a crash interrupted its write (a torn write), or it was corrupt
later. After a torn write, the log ends before the bad record. After damage, the log is refused.

After a crash, whole sectors of the last, unconfirmed write can be missing. They contain only zeros.
Complete records never look like this: they are encoded so that each sector has at least two bytes
that are not zero. So if a bad record lacks a whole sector, its write was torn. If no sector is
missing, the record was complete once, and was corrupt later. A single changed byte never looks like
a torn write. This encoding comes after the encryption, because encrypted data can also contain
zeros.

A disk can also lose a whole sector of an earlier write. But each write that changes the hard state
begins with a STATE record. If there is a STATE record after the bad record, the bad record had been
synced before. So this is damage too.
"""

import base64
import enum
import struct
import zlib
from collections.abc import Iterable, Sequence

import msgspec

from common.crypto.encryption import OVERHEAD, DataKey, FileCipher
from manager.raft.message import Entry, EntryKind, HardState

VERSION = 2
PLAIN_VERSION = 1  # version of the format without encryption
SECTOR = 512

HEAD = struct.Struct(">BBIIBBQBQBI")  # fields before the payload, with MessagePack's type bytes
_ARRAY5, _UINT64, _BIN32 = 0x95, 0xCF, 0xC6
_BEGIN = bytes((_ARRAY5, _UINT64))
# The data that the first CRC covers: CRC of the previous record, kind, term, index, payload size
_CHECKED = struct.Struct(">IBQQI")
# Kind, term, index and offset of a record, which the authentication tag covers
_CONTEXT = struct.Struct(">BQQQ")
_CHECK_BIT = 0x80000000  # always set in `check`, so that MessagePack encodes it with full width
_ZEROS = bytes(200)  # a payload that contains these zeros is encoded differently (_ARMOURED)
_ARMOURED = 0x10


class RecordKind(enum.IntEnum):
    HEADER = 0  # first record of every segment; `index` is the segment's number
    ENTRY = 1  # payload: kind of the entry, then its data
    STATE = 2  # payload: HardState
    SNAPSHOT = 3  # a snapshot at (index, term) has replaced the earlier log


class Record(msgspec.Struct, frozen=True, gc=False):
    kind: RecordKind
    term: int
    index: int
    payload: bytes = b""


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    """The content of a segment's first record."""

    version: int
    member_id: str
    number: int  # number of the segment, starting at 1
    size: int  # size of the file in bytes
    previous_chain: int  # CRC at the end of the previous segment, or 0 in the first one
    key_id: str = ""  # id of the data key; "" in version 1
    salt: bytes = b""  # random value from which the file's own key is derived

    def make_cipher(self, key: DataKey) -> FileCipher:
        """Return the object that encrypts and decrypts the other records of this segment."""
        return FileCipher.for_file(key, self.salt, f"shoal log {self.number} {self.member_id}")


class RecordWriter:
    """Encodes records for a segment. The first record will be written at `position`."""

    def __init__(self, position: int = 0, chain: int = 0, sealer: FileCipher | None = None) -> None:
        self.position = position
        self.chain = chain
        self.sealer = sealer

    def encode(self, records: Iterable[Record]) -> bytes:
        """Return the encoded records, and move `position` to their end."""
        out = bytearray()
        for record in records:
            self._add(out, record)
        return bytes(out)

    def _add(self, out: bytearray, record: Record) -> None:
        gap = _gap(self.position)
        begin = self.position + gap
        body = record.payload
        if self.sealer is not None:
            body = self.sealer.seal(body, _context(record, begin))
        payload = _wrap(body, begin + HEAD.size)
        size = len(payload)
        head_crc = _head_crc(self.chain, record.kind, record.term, record.index, size)
        self.chain = zlib.crc32(payload, head_crc)
        out += bytes(gap)
        out += HEAD.pack(
            _ARRAY5,
            _UINT64,
            head_crc,
            self.chain,
            record.kind,
            _UINT64,
            record.term,
            _UINT64,
            record.index,
            _BIN32,
            size,
        )
        out += payload
        self.position += gap + HEAD.size + size


class SegmentTailKind(enum.Enum):
    """The kind of data after the last good record of a segment."""

    CLEAN = "clean"  # only zeros follow the last record
    TORN = "torn"  # the write after the last good record was interrupted
    DAMAGED = "damaged"


class SegmentScan(msgspec.Struct, frozen=True):
    """The content of a segment."""

    records: list[Record]  # all good records; their payloads are not decrypted yet
    offsets: list[int]  # position of each record
    end: int  # position after the last good record
    chain: int
    tail: SegmentTailKind


def scan_segment(data: bytes) -> SegmentScan:
    """Read the records of a segment, up to the first bad record."""
    records: list[Record] = []
    offsets: list[int] = []
    end = chain = 0
    while True:
        begin = end + _gap(end)
        found = _read(data, begin, chain)
        if found is None:
            return SegmentScan(records, offsets, end, chain, _tail(data, begin, chain))
        record, end, chain = found
        records.append(record)
        offsets.append(begin)


def decrypt_record(record: Record, offset: int, sealer: FileCipher | None) -> Record:
    """Decrypt `record`, which was read at the position `offset`. Raises DecryptionFailed."""
    if sealer is None or record.kind is RecordKind.HEADER:
        return record
    body = sealer.open(record.payload, _context(record, offset))
    return Record(record.kind, record.term, record.index, body)


def max_record_size(payload_bytes: int) -> int:
    """Return the maximum size of a record whose payload has `payload_bytes` bytes."""
    stored = payload_bytes + OVERHEAD
    return HEAD.size + 8 + stored + stored // 2


def _read(data: bytes, begin: int, chain: int) -> tuple[Record, int, int] | None:
    head = _read_head(data, begin, chain)
    if head is None:
        return None
    kind, term, index, size, head_crc, record_crc = head
    payload = data[begin + HEAD.size : begin + HEAD.size + size]
    if len(payload) < size or zlib.crc32(payload, head_crc) != record_crc:
        return None
    body = _unwrap(payload)
    if body is None:
        return None
    return Record(RecordKind(kind), term, index, body), begin + HEAD.size + size, record_crc


def _read_head(data: bytes, begin: int, chain: int) -> tuple[int, int, int, int, int, int] | None:
    """Return kind, term, index, size and both CRCs, or None if these fields are corrupt."""
    if begin + HEAD.size > len(data):
        return None
    a, b, head_crc, record_crc, kind, c, term, d, index, e, size = HEAD.unpack_from(data, begin)
    if (a, b, c, d, e) != (_ARRAY5, _UINT64, _UINT64, _UINT64, _BIN32):
        return None
    if kind > max(RecordKind) or _head_crc(chain, kind, term, index, size) != head_crc:
        return None
    return kind, term, index, size, head_crc, record_crc


def _head_crc(chain: int, kind: int, term: int, index: int, size: int) -> int:
    return zlib.crc32(_CHECKED.pack(chain, kind, term, index, size)) | _CHECK_BIT


def _context(record: Record, offset: int) -> bytes:
    return _CONTEXT.pack(record.kind, record.term, record.index, offset)


def _tail(data: bytes, begin: int, chain: int) -> SegmentTailKind:
    """Return the kind of the data from `begin` on, where the last good record ends."""
    if not has_nonzero_bytes(data, begin, len(data)):
        return SegmentTailKind.CLEAN
    head = _read_head(data, begin, chain)
    end = begin + HEAD.size + (head[3] if head else 0)
    boundary = begin // SECTOR * SECTOR + SECTOR
    lacks_sector = not has_nonzero_bytes(data, begin, boundary) or any(
        not has_nonzero_bytes(data, sector, sector + SECTOR)
        for sector in range(boundary, min(end, len(data)), SECTOR)
    )
    return (
        SegmentTailKind.TORN
        if lacks_sector and not _has_later_write(data, begin + 1)
        else SegmentTailKind.DAMAGED
    )


def _has_later_write(data: bytes, begin: int) -> bool:
    """Whether the segment contains a later write that begins with a STATE record.

    The search starts at the position `begin`.
    """
    place = data.find(_BEGIN, begin)
    while 0 <= place <= len(data) - HEAD.size:
        _, _, head_crc, record_crc, kind, c, _, d, _, e, size = HEAD.unpack_from(data, place)
        if kind == RecordKind.STATE and (c, d, e) == (_UINT64, _UINT64, _BIN32):
            payload = data[place + HEAD.size : place + HEAD.size + size]
            if len(payload) == size and zlib.crc32(payload, head_crc) == record_crc:
                return True
        place = data.find(_BEGIN, place + 1)
    return False


def has_nonzero_bytes(data: bytes, begin: int, end: int) -> bool:
    """Whether data[begin:end] contains a byte that is not zero."""
    piece = data[begin:end]
    return piece.count(0) != len(piece)


def _gap(position: int) -> int:
    """Return the number of bytes to skip, so that no record begins at a sector's last byte.

    If this single byte were corrupt, the sector would look empty.
    """
    return 1 if position % SECTOR == SECTOR - 1 else 0


def _wrap(body: bytes, begin: int) -> bytes:
    """Encode `body` as a payload that begins at the position `begin`.

    The payload has no long runs of zeros, and ends with two or three bytes that are not zero.
    """
    flag = 0
    if _ZEROS in body:
        body, flag = base64.b64encode(zlib.compress(body, 1)), _ARMOURED
    # The last sector must contain more than one byte of the record.
    count = 3 if (begin + len(body) + 2) % SECTOR == 1 else 2
    return body + bytes([flag | count]) * count


def _unwrap(payload: bytes) -> bytes | None:
    count = payload[-1] & 0x0F if payload else 0
    if count not in (2, 3) or len(payload) < count:
        return None
    body = payload[:-count]
    return zlib.decompress(base64.b64decode(body)) if payload[-1] & _ARMOURED else body


# Records and their content


def header_record(header: SegmentHeader) -> Record:
    return Record(RecordKind.HEADER, 0, header.number, msgspec.msgpack.encode(header))


def read_header(record: Record) -> SegmentHeader:
    """Return the header in `record`. Raises ValueError or MsgspecError."""
    if record.kind is not RecordKind.HEADER:
        raise ValueError("the first record is not a segment's header")
    return msgspec.msgpack.decode(record.payload, type=SegmentHeader)


def entry_record(entry: Entry) -> Record:
    return Record(RecordKind.ENTRY, entry.term, entry.index, bytes([entry.kind]) + entry.data)


def hard_state_record(state: HardState) -> Record:
    return Record(RecordKind.STATE, state.term, state.commit, msgspec.msgpack.encode(state))


def snapshot_record(index: int, term: int) -> Record:
    return Record(RecordKind.SNAPSHOT, term, index)


class WalReplay:
    """Collects the state that results from the records of all segments."""

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.entries: list[Entry] = []
        self.floor = (0, 0)  # (index, term) of the last snapshot that replaced the log

    def clear_entries(self) -> None:
        """Forget all entries that were added before."""
        self.entries.clear()

    def add_record(self, record: Record) -> None:
        """Add the next record. Raises ValueError, IndexError or MsgspecError if this fails."""
        match record.kind:
            case RecordKind.STATE:
                self.hard_state = msgspec.msgpack.decode(record.payload, type=HardState)
            case RecordKind.ENTRY:
                self._add_entry(record)
            case RecordKind.SNAPSHOT:
                self._add_snapshot(record.index, record.term)
            case RecordKind.HEADER:
                raise ValueError("a segment's header in its middle")

    def _add_entry(self, record: Record) -> None:
        kind = EntryKind(record.payload[0])
        entry = Entry(record.index, record.term, kind, record.payload[1:])
        entries = self.entries
        if entries and entry.index <= entries[-1].index:
            del entries[max(entry.index - entries[0].index, 0) :]
        last = entries[-1].index if entries else self.floor[0]
        if last and entry.index != last + 1:
            raise ValueError(f"entry {entry.index} after entry {last}")
        entries.append(entry)

    def _add_snapshot(self, index: int, term: int) -> None:
        self.floor = (index, term)
        # The entry that conflicts with the snapshot may be in a segment that was deleted.
        self.entries.clear()


def entries_after_snapshot(entries: Sequence[Entry], index: int, term: int) -> list[Entry]:
    """Return the entries that follow a snapshot of (index, term).

    Return no entries if the snapshot contains different entries with the same indexes.
    """
    for entry in entries:
        if entry.index == index and entry.term != term:
            return []
    return [entry for entry in entries if entry.index > index]
