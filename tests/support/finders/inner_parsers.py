"""Lists Shoal's parsers of what the kernel, the shim and a node's own files give.

A checksum would refuse nearly every mutation. So some rows mutate what it covers, and then add the
right checksum.
"""

import contextlib
import functools
import json
import socket
import struct
import tempfile
import zlib
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address, ip_interface
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec

from common.disk import mount_table, state_files
from common.errors import ShoalError
from common.model import project_mounts
from common.model.service import Service, ServiceSpec
from common.model.task import Task, TaskSpec, TaskState, TaskStatus
from common.probes import http_probe
from common.wire import frames
from manager.raft import keyring, snapshot_file
from manager.raft import message as raft
from manager.store import change, snapshot_codec
from node.membership.credentials import pem_files
from tests.support.finders.fuzz import Parser
from tests.support.formats.shim_state import EVERY_BYTE, STATE
from worker.images.store import layer_size
from worker.network.netlink import (
    codec,
    conntrack,
    expr,
    nft,
    notifications,
    routing_rules,
    rtnl,
    wireguard,
)
from worker.network.netlink.codec import Message, be16, be32, encode_string, u32
from worker.runtime import ipc, logfile, state_file
from worker.runtime.shim import external_runtime, handover, oom_events, restore, unwritten_output
from worker.runtime.shim.container import OperationError
from worker.runtime.shim.server import DaemonConnection
from worker.runtime.shim_client import ShimClient

NETLINK = (OSError,)  # callers handle a damaged answer like a refusal
MAC, IP = "02:00:00:00:00:01", bytes((10, 0, 0, 1))


@contextlib.contextmanager
def _file(name: str, data: bytes) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        Path(directory, name).write_bytes(data)
        yield Path(directory, name)


def _checksummed(data: bytes) -> bytes:
    return struct.pack(">I", zlib.crc32(data)) + data


# --- netlink


def _answer(read: Callable[[Message], object], *bodies: bytes) -> Parser:
    return Parser(lambda body: read(Message(0, 0, body)), bodies, NETLINK)


def _kernel(answer: Message) -> Any:
    """Return a channel that gives `answer` to each request."""
    return SimpleNamespace(dump=lambda _: [answer], query=lambda _: answer, send=lambda *_: None)


def _netfilter(values: dict[int, Any]) -> bytes:
    return b"\2\0\0\0" + codec.encode_attributes(values)


def _datagram(data: bytes) -> None:
    for message in codec.decode(data):
        if message.kind in (codec.NLMSG_ERROR, codec.NLMSG_DONE):
            codec.parse_ack(message)
        notifications.affects_links_or_rules(message, [1], 1)


def _rule(rule: Message) -> None:
    expr.rule_sets_ct_zone(rule)
    nft.has_catch_all_drop(_kernel(rule), nft.BaseChain(2, "t", "c", 1, 1))


def _flow(flow: Message) -> None:
    with contextlib.suppress(*NETLINK):
        conntrack._is_stale(flow, (), [IP])
    with contextlib.suppress(*NETLINK):
        conntrack._is_astray(flow, {53: [(IP, 54)]})
    with contextlib.suppress(*NETLINK):
        conntrack._unclosed([flow])
    conntrack.clients_without_zone(_kernel(flow), socket.AF_INET)


ERROR = (
    struct.pack("=i", -2)
    + codec.encode(Message(16, 0, b""), 1)
    + codec.encode_attribute(1, b"no\0")
)
ADDRESS = rtnl.add_address(1, ip_interface("10.0.0.1/24")).body
NEIGHBOUR = rtnl.neighbour_message(1, "10.0.0.1", MAC).body
ROUTE = bytes((2, 32, 0, 0, 254, 3, 0, 1, 0, 0, 0, 0)) + codec.encode_attributes(
    {1: IP, 4: u32(1), 5: IP}
)
RULE = bytes(12) + codec.encode_attributes({3: encode_string("a"), 6: u32(1), 21: b"\3"})
DATAGRAMS = [
    codec.encode(Message(kind, codec.NLM_F_ACK_TLVS, body), 1)
    for kind, body in (
        (codec.NLMSG_ERROR, ERROR), (rtnl.DELADDR, ADDRESS), (rtnl.DELROUTE, ROUTE),
        (80, bytes(4) + codec.encode_attribute(1, u32(1))),
    )
]  # fmt: skip
ENDS = {1: {1: IP, 2: IP}, 2: {1: b"\x11", 2: be16(53), 3: be16(53)}}
PEER = wireguard.Peer(bytes(32), IPv4Address(IP), 1, IPv4Address(IP))
EXPRESSIONS = [
    (1, {1: encode_string("counter")}),
    (1, {1: encode_string("immediate"), 2: {2: {2: {1: be32(0)}}}}),
    (1, {1: encode_string("ct"), 2: {2: be32(17), 4: be32(1)}}),
]

# --- the shim


@contextlib.contextmanager
def _sent(data: bytes) -> Iterator[socket.socket]:
    """Return a connection on which `data` has arrived."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        ipc.configure_socket(theirs).send(data)
        yield ipc.configure_socket(ours)


def _shim_request(data: bytes) -> None:
    def handle(request: dict[str, Any], _: list[int]) -> None:
        raise OperationError(f"no operation {request['op']!r}")

    reactor: Any = SimpleNamespace(unwatch=lambda _: None, modify=lambda *_: None)
    with _sent(data) as connection:
        link = DaemonConnection(reactor, connection, handle, lambda: None)
        link._daemon = connection
        link._on_daemon(0)


def _shim_reply(data: bytes) -> None:
    client = ShimClient(Path(), Path(), Path(), lambda _: None, lambda: None)
    waiting: Any = SimpleNamespace(done=bool, set_result=dict, set_exception=str)
    client._pending[1] = waiting
    with _sent(data) as connection:
        client._take(ipc.receive(connection)[0])


def _shim_record(data: bytes) -> None:
    with _file(state_file.NAME, data) as path:
        record = state_file.load(str(path.parent))
        assert record or not data or not path.exists()
    if record:
        state_file.zombie_status(record)


def _shim_output(data: bytes) -> object:
    """`data` is the file without the unused bytes after the container's id and after the size."""
    head = data[:24].ljust(264, b"\0") + data[24:28].ljust(248, b"\0")
    with _file("output", head + data[28:]) as path:
        return unwritten_output.UnwrittenOutput(str(path)).left


def _log_file(data: bytes) -> None:
    with _file("log", data) as path, path.open("rb") as file:
        logfile.repair_last_frame(str(path))
        assert sum(len(frame.data) for frame in logfile.iter_frames(file.fileno())) <= len(data)


def _log() -> bytes:
    with _file("log", b"") as path:
        with contextlib.closing(logfile.LogWriter(str(path), 0, 1)) as writer:
            for number in range(3):
                writer.write(1, b"a line\n", number)
        return path.read_bytes()


RECORD = json.dumps(state_file.ProcessRecord(1, 2, "b", 3)._asdict()).encode()
_EVERY_BYTE = json.dumps(EVERY_BYTE.decode("latin-1"), ensure_ascii=False).encode()
HANDOVER = handover.encode(STATE).replace(_EVERY_BYTE, b'"a"')  # so that mutations hit the fields
BUNDLE = b"""{"root":{"path":"/r"},"process":{"args":["a"],"env":["A=b"],"user":{"umask":18},
"rlimits":[{"type":"RLIMIT_CORE","soft":1,"hard":2}]},"mounts":[{"destination":"/a","options":["ro",
"rbind"]}],"linux":{"cgroupsPath":"/a","namespaces":[{"type":"mount"}],"sysctl":{"a.b":"1"}},
"annotations":{"org.shoal.overlay.lower":"[\\"/l\\"]","org.shoal.log.max-size":"9"}}"""


def _bundle(data: bytes) -> object:
    with _file("config.json", data) as path:
        return restore.read_plan(str(path.parent))


# --- files of managers

MEMBERS = raft.Configuration((raft.Member("a", "a", "a:1"),))
META = raft.SnapshotMeta(1, 2, MEMBERS, 5, zlib.crc32(b"state"))


@functools.cache
def _snapshot() -> tuple[bytes, keyring.Keyring, bytes]:
    """Return the file of an encrypted snapshot, its keyring, and the keyring's file."""
    with _file("new", b"") as path:
        keys = keyring.Keyring(path.with_name("keyring"))
        writer = snapshot_file.SnapshotWriter(path, META, keys, frame_bytes=3)
        writer.write_chunk(b"state")
        writer.finish(path.with_name("done"))
        return path.with_name("done").read_bytes(), keys, keys.path.read_bytes()


def _read_snapshot(data: bytes) -> bytes:
    with _file("s", data) as path, snapshot_file.SnapshotReader(path, _snapshot()[1]) as reader:
        reader.verify()
        return b"".join(reader.chunks())


def _snapshot_file(data: bytes) -> None:
    assert _read_snapshot(data) == b"state"


def _snapshot_description(version: int, data: bytes) -> object:
    """Read a snapshot without encryption that has the description `data`."""
    head = b"SHOALSNAPSHOT %d\n" % version + struct.pack(">I", len(data)) + _checksummed(data)
    if version == 1:
        return _read_snapshot(head + b"state")
    seed, end = zlib.crc32(data), struct.pack(">QI", META.size, META.crc)
    frame = struct.pack(">II", META.size, snapshot_file._frame_crc(seed, 0, b"state")) + b"state"
    return _read_snapshot(head + frame + end + struct.pack(">I", zlib.crc32(end, seed)))


def _keyring(body: bytes) -> None:
    with _file("keyring", b"") as path:
        found = keyring._decode(path, keyring._MAGIC + _checksummed(body))
        keyring._parse(path, found.wrapped)


def _store_state(data: bytes) -> None:
    decoder = snapshot_codec.SnapshotDecoder()
    decoder.add_chunk(data[:20])
    decoder.add_chunk(data[20:])
    list(decoder.end())


def _store_record(record: bytes) -> None:
    _store_state(snapshot_codec.MAGIC + struct.pack(">I", len(record)) + record + END)


def _frames(data: bytes) -> None:
    nothing: Any = None
    reader = frames.FrameReader(nothing, nothing, lambda _: None)
    reader.data_received(data[:5])
    reader.data_received(data[5:])


pack = msgspec.msgpack.encode
SERVICE, END = Service(id="s", spec=ServiceSpec(name="a")), struct.pack(">II", 0, 1)
TASK = Task(
    id="t", spec=TaskSpec(), status=TaskStatus(state=TaskState.NEW), desired_state=TaskState.RUNNING
)
RECORDS = [pack(("service", SERVICE)), pack(("task", TASK))]
STORE = snapshot_codec.MAGIC + struct.pack(">I", len(RECORDS[0])) + RECORDS[0] + END
ENTRY = change.encode_entry([change.encode_put(SERVICE), change.encode_delete(Task, "t")])
PEM = b"-----BEGIN A-----\nYQ==\n-----END A-----\n"
DAMAGED = (ShoalError, state_files.CorruptFile)

INNER_PARSERS = {
    "netlink_datagram": Parser(_datagram, DATAGRAMS, NETLINK),
    "netlink_link": _answer(rtnl.parse_link, rtnl.add_vlan("a", 1, 2).body),
    "netlink_address": _answer(rtnl.parse_address, ADDRESS),
    "netlink_route": _answer(rtnl.parse_route, ROUTE),
    "netlink_rule": _answer(routing_rules.parse_rule, RULE),
    "netlink_neighbour": _answer(rtnl.parse_neighbour, NEIGHBOUR),
    "netlink_family": _answer(wireguard.parse_genl_family, _netfilter({1: b"\x20\0"})),
    "wireguard_device": _answer(
        lambda device: wireguard.parse_device([device]), wireguard.add_peer(1, "a", PEER).body
    ),
    "nft_chain": _answer(
        lambda chain: nft.base_chains(_kernel(chain)),
        _netfilter({1: encode_string("t"), 3: encode_string("c"), 4: {1: be32(1)}, 5: be32(0)}),
    ),
    "nft_rule": _answer(_rule, _netfilter({2: encode_string("c"), 4: EXPRESSIONS})),
    "nft_elements": _answer(
        lambda elements: nft.parse_elements([elements]),
        _netfilter({3: [(1, {1: {1: IP}, 2: {1: IP}}),
            (1, {1: {1: IP}, 2: {2: {2: encode_string("c")}}})]}),
    ),
    "conntrack_flow": _answer(_flow, _netfilter({1: ENDS, 2: ENDS, 3: be32(32), 8: be32(1)})),
    "mount_table": Parser(
        mount_table.parse_mountinfo, [b"1 2 0:3 / /a\\040b rw shared:1 - tmpfs a rw\n"],
        (ValueError,)
    ),
    "kernel_log": Parser(
        oom_events.parse_kmsg_record,
        ["6,1,2,-;oom-kill:a=b,task_memcg=/a,task=b\\x20c,pid=7,uid=0\n"], ()
    ),
    "shim_request": Parser(_shim_request, [b'{"op":"a","n":1,"streams":[1]}'], ()),
    "shim_reply": Parser(
        _shim_reply,
        [b'{"n":1,"ok":{"pid":1}}', b'{"n":1,"error":"a","code":1}', b'{"event":"log"}'],
        (OSError, EOFError),
    ),
    "shim_state": Parser(
        lambda data: handover.inherited_fds(handover.decode(data)),
        [HANDOVER],
        (ValueError,),
    ),
    "shim_record": Parser(_shim_record, [RECORD], ()),
    "shim_output": Parser(_shim_output, [bytes(8) + b"\1\1c".ljust(16) + u32(2) + b"ab"], ()),
    "bundle": Parser(_bundle, [BUNDLE], (ValueError,)),
    "runtime_log": Parser(
        external_runtime.parse_runtime_error, ['{"level":"error","msg":"a"}\n'], ()),
    "log_file": Parser(_log_file, [_log()], (), memory=4 << 20),
    "raft_snapshot": Parser(_snapshot_file, [_snapshot()[0]]),
    "raft_snapshot_1": Parser(functools.partial(_snapshot_description, 1), [pack(META)]),
    "raft_snapshot_2": Parser(
        functools.partial(_snapshot_description, 2), [pack((1, 2, MEMBERS, 8, "", b""))]
    ),
    "raft_keyring": Parser(_keyring, [_snapshot()[2][len(keyring._MAGIC) + 4 :]], DAMAGED),
    "raft_members": Parser(raft.decode_configuration, [pack(MEMBERS)], (raft.ProtocolError,)),
    "raft_frames": Parser(_frames, [b"\0\0\0\2ab\0\0\0\0"], ()),
    "store_state": Parser(
        _store_state, [STORE, pack((1, [("service", SERVICE)]))], steps=200_000
    ),
    "store_record": Parser(_store_record, RECORDS, steps=200_000),
    "store_entry": Parser(change.decode_entry, [ENTRY]),
    "stored_json": Parser(
        lambda data: state_files.decode(data, Service),
        [state_files.encode(SERVICE), msgspec.json.encode(SERVICE)], DAMAGED,
    ),
    "project_archive": Parser(
        lambda data: project_mounts.unpack([data]), [pack([("a/b", b"1", 0o644), ("c", None, 0)])]
    ),
    "project_mounts": Parser(
        project_mounts.from_label, ['[{"kind":"copy","target":"/a","secrets":["s"]}]']
    ),
    "probe_response": Parser(
        http_probe.parse_response,
        [b"HTTP/1.1 302 Found\r\nLocation: /a\r\nContent-Length: 1\r\n\r\n"], ()
    ),
    "pem_file": Parser(pem_files.decode, [PEM, pem_files.encode(PEM)], DAMAGED),
    "layer_size": Parser(
        layer_size.decode_size_file, [layer_size.encode_size_file(12)], (ValueError,)
    ),
}  # fmt: skip
