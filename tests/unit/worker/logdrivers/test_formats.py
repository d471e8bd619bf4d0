"""Compares the bytes that log drivers send with the documentation of each format."""

import gzip
import itertools
import json
import os
import re
import time
import zlib
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from common.errors import Invalid, ShoalError
from worker.logdrivers import gelf
from worker.logdrivers.driver import Driver, load
from worker.logdrivers.message import (
    LONGEST,
    ContainerInfo,
    LineSplitter,
    Message,
    PartialLineMetadata,
)
from worker.runtime.logfile import STDERR, STDOUT, Frame

NOW = 1_790_000_000_123_456_789  # 21 September 2026, 14:13:20 UTC
SOURCE = ContainerInfo(
    id="0123456789abcdef",
    name="web",
    image="img:1",
    tag="t g",
    extra={"tier": "a", "_com.x": "two\nlines"},
    hostname="node1",
)
OUT = Message(STDOUT, NOW, b"hello")
ERR = Message(STDERR, NOW, b"bad \xff", PartialLineMetadata("x1", 2, last=False))


def encode_one(driver: Driver, message: Message = OUT) -> bytes:
    (packet,) = driver.encode(message)
    return packet


@pytest.fixture(autouse=True)
def utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the time zone of this process to UTC."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "UTC")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ({}, "<30>Sep 21 14:13:20 t_g[PID]: hello"),
        (
            {"syslog-address": "udp://h", "syslog-format": "rfc3164", "syslog-facility": "local0"},
            "<134>Sep 21 14:13:20 node1 t_g[PID]: hello",
        ),
        (
            {"syslog-address": "tcp://h", "syslog-format": "rfc5424", "syslog-facility": "3"},
            "<30>1 2026-09-21T14:13:20+00:00 node1 t_g PID t_g - hello\n",
        ),
        (
            {"syslog-address": "tcp+tls://h", "syslog-format": "rfc5424micro"},
            "LENGTH <30>1 2026-09-21T14:13:20.123456+00:00 node1 t_g PID t_g - hello",
        ),
        ({"syslog-address": "tcp+tls://h:1"}, "<30>Sep 21 14:13:20 t_g[PID]: hello\n"),
    ],
)
def test_syslog_messages_follow_rfc_3164_and_rfc_5424(options: dict[str, str], wanted: str) -> None:
    """With TLS, a message of RFC 5424 begins with its length (RFC 5425)."""
    found = encode_one(load("syslog", options, SOURCE)).decode()
    wanted = wanted.replace("PID", str(os.getpid()))
    length = len(wanted.partition(" ")[2])
    assert found == wanted.replace("LENGTH", str(length))


def test_empty_lines_are_not_sent_to_syslog() -> None:
    assert load("syslog", {}, SOURCE).encode(Message(1, NOW, b"")) == ()


def test_lines_from_stderr_have_the_syslog_severity_error() -> None:
    assert encode_one(load("syslog", {}, SOURCE), ERR).startswith(b"<27>")
    assert encode_one(load("syslog", {}, SOURCE), ERR).endswith(b"bad \xff")


def test_fluentd_messages_follow_the_forward_protocol() -> None:
    """They use the protocol's message mode."""
    record = {
        "container_id": SOURCE.id,
        "container_name": "/web",
        "source": "stdout",
        "log": "hello",
        **SOURCE.extra,
    }
    event = msgspec.msgpack.decode(encode_one(load("fluentd", {}, SOURCE)))
    assert event == ["t g", NOW // 10**9, record]
    options = {"fluentd-sub-second-precision": "true", "fluentd-request-ack": "true"}
    driver = load("fluentd", options, SOURCE)
    packet = encode_one(driver, ERR)
    _, time, part, option = msgspec.msgpack.decode(packet)
    assert (time.code, time.data) == (0, (NOW // 10**9).to_bytes(4) + (123456789).to_bytes(4))
    assert (part["source"], part["log"], part["partial_id"]) == ("stderr", "bad \ufffd", "x1")
    assert (part["partial_ordinal"], part["partial_last"]) == ("2", "false")
    assert driver.answer is not None
    assert msgspec.msgpack.decode(driver.answer(packet)) == {"ack": option["chunk"]}
    assert encode_one(driver, ERR) != packet


@pytest.mark.parametrize(
    ("options", "unpack"),
    [
        ({}, gzip.decompress),
        ({"gelf-compression-type": "zlib", "gelf-compression-level": "9"}, zlib.decompress),
        ({"gelf-compression-type": "none"}, bytes),
    ],
)
def test_gelf_messages_over_udp_have_all_fields_and_are_compressed(
    options: dict[str, str], unpack: Any
) -> None:
    driver = load("gelf", {"gelf-address": "udp://h:12201", **options}, SOURCE)
    event = json.loads(unpack(encode_one(driver, ERR)))
    assert event["version"] == "1.1"
    assert (event["host"], event["short_message"], event["level"]) == ("node1", "bad \ufffd", 3)
    assert event["timestamp"] == 1_790_000_000.123
    assert (event["_container_name"], event["_tag"], event["_tier"]) == ("web", "t g", "a")
    assert event["_com.x"] == "two\nlines"
    assert driver.encode(Message(STDOUT, NOW, b"")) == ()


def test_gelf_uses_chunks_over_udp_and_a_null_byte_over_tcp() -> None:
    options = {"gelf-address": "udp://h:1", "gelf-compression-type": "none"}
    chunks = gelf.driver(options, SOURCE, lambda: b"8 bytes.").encode(Message(1, NOW, b"x" * 4000))
    assert len(chunks) > 2
    assert all(len(chunk) <= 1420 for chunk in chunks)
    for number, chunk in enumerate(chunks):
        assert chunk[:12] == b"\x1e\x0f8 bytes." + bytes((number, len(chunks)))
    whole = json.loads(b"".join(chunk[12:] for chunk in chunks))
    assert whole["short_message"] == "x" * 4000
    over_tcp = encode_one(load("gelf", {"gelf-address": "tcp://h:1"}, SOURCE))
    assert over_tcp.endswith(b"\0")
    assert json.loads(over_tcp[:-1])["short_message"] == "hello"


def journal_fields(packet: bytes) -> dict[str, bytes]:
    """Return the fields of a message as systemd's journal reads them."""
    found = {}
    while packet:
        name, mark, packet = re.split(rb"([=\n])", packet, maxsplit=1)
        size = packet.index(b"\n") if mark == b"=" else int.from_bytes(packet[:8], "little")
        packet = packet if mark == b"=" else packet[8:]
        found[name.decode()], packet = packet[:size], packet[size + 1 :]
    return found


def test_journald_messages_have_the_fields_that_docker_sends() -> None:
    found = journal_fields(encode_one(load("journald", {}, SOURCE), ERR))
    assert found["MESSAGE"] == b"bad \xff"
    assert (found["PRIORITY"], found["CONTAINER_ID"]) == (b"3", b"0123456789ab")
    assert (found["CONTAINER_NAME"], found["CONTAINER_TAG"]) == (b"web", b"t g")
    assert (found["TIER"], found["COM_X"]) == (b"a", b"two\nlines")
    assert (found["IMAGE_NAME"], found["CONTAINER_PARTIAL_MESSAGE"]) == (b"img:1", b"true")
    assert found["SYSLOG_TIMESTAMP"] == b"2026-09-21T14:13:20.123456789Z"
    assert "CONTAINER_PARTIAL_MESSAGE" not in journal_fields(
        encode_one(load("journald", {}, SOURCE))
    )


@pytest.mark.parametrize(
    ("driver", "options", "text"),
    [
        ("syslog", {"syslog-adress": "x"}, "syslog-adress: unknown to the driver syslog"),
        ("syslog", {"syslog-address": "host:514"}, "'host:514' is not an address such as udp://"),
        ("syslog", {"syslog-address": "udp://h:x"}, "not an address"),
        ("syslog", {"syslog-address": "udp://a..b"}, "not an address"),
        ("syslog", {"syslog-address": "unix://dev/log"}, "not an address"),
        ("syslog", {"syslog-facility": "local9"}, "local9"),
        ("syslog", {"syslog-format": "rfc1"}, "rfc5424micro"),
        ("syslog", {"syslog-tls-cert": "/c"}, r"tcp\+tls"),
        ("syslog", {"syslog-address": "tcp+tls://h", "syslog-tls-cert": "/c"}, "go together"),
        ("fluentd", {"fluentd-address": "udp://h:1"}, "begin with tcp, tls, unix"),
        ("fluentd", {"fluentd-buffer-limit": "1"}, "cache-max-size"),
        ("fluentd", {"fluentd-async": "false"}, "leave it out"),
        ("fluentd", {"fluentd-request-ack": "maybe"}, "not true or false"),
        ("gelf", {}, "gelf-address is needed"),
        ("gelf", {"gelf-address": "udp://h"}, "not an address"),
        ("gelf", {"gelf-address": "udp://h:1", "gelf-compression-level": "x"}, "from -1 to 9"),
        ("gelf", {"gelf-address": "tcp://h:1", "gelf-compression-type": "gzip"}, "udp"),
        ("journald", {"syslog-format": "rfc3164"}, "unknown to the driver journald"),
    ],
)
def test_invalid_log_driver_options_are_refused(
    driver: str, options: dict[str, str], text: str
) -> None:
    with pytest.raises(ShoalError, match=text):
        load(driver, options)


@pytest.mark.parametrize(
    ("address", "shown"),
    [
        ("tcp://[::1]:5", "tcp://[::1]:5"),
        ("udp://h", "udp://h:514"),
        ("unix:///a/b", "unix:///a/b"),
    ],
)
def test_log_server_addresses_are_read_with_a_default_port(address: str, shown: str) -> None:
    assert str(load("syslog", {"syslog-address": address}).endpoint) == shown


def test_long_lines_are_split_in_the_same_way_after_a_restart() -> None:
    text = b"a\nb" + b"x" * LONGEST + b"y\n\nend"
    cuts = [0, 1, 2, 3, 700, LONGEST, LONGEST + 3, LONGEST + 4, len(text)]
    frames = [Frame(n, STDOUT, text[a:b], 0) for n, (a, b) in enumerate(itertools.pairwise(cuts))]
    cutter, found, begun = LineSplitter(), [], []
    for frame in frames:
        begun.append((len(found), cutter.partial_lines))
        found += cutter.feed(frame)
    found += cutter.flush()
    assert [message.text for message in found] == [
        *(b"a", b"b" + b"x" * (LONGEST - 1), b"xy", b"", b"end")
    ]
    parts = [(m.part.ordinal, m.part.last) if m.part else None for m in found]
    assert parts == [None, (1, False), (2, True), None, None]
    for number, (before, lines) in enumerate(begun):
        again = LineSplitter(lines)
        rest = [message for frame in frames[number:] for message in again.feed(frame)]
        assert rest + again.flush() == found[before:]


def test_an_unknown_log_driver_option_is_an_invalid_request() -> None:
    with pytest.raises(Invalid):
        load("journald", {"x": "y"})


@pytest.mark.parametrize("before", [1, 2, 3])
def test_a_long_line_is_split_between_characters(before: int) -> None:
    start, end = b"a" * (LONGEST - before), "\N{FISH}".encode()
    frame = Frame(stream=STDOUT, time_ns=NOW, data=start + end + b"\n", end=0)
    assert [message.text for message in LineSplitter().feed(frame)] == [start, end]


@pytest.mark.parametrize("address", [":24225", "tcp://:24225"])
def test_a_fluentd_address_without_a_host_means_this_machine(address: str) -> None:
    assert str(load("fluentd", {"fluentd-address": address}).endpoint) == "tcp://127.0.0.1:24225"
