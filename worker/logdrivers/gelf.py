"""The log driver gelf: encodes messages as GELF 1.1, for UDP (usually compressed) or TCP."""

import gzip
import os
import zlib
from collections.abc import Callable, Mapping

import msgspec

from common.errors import Invalid
from worker.logdrivers.driver import Driver, parse_choice_option, parse_endpoint
from worker.logdrivers.message import ContainerInfo, Message

OPTIONS = {"gelf-address", "gelf-compression-type", "gelf-compression-level"}
NOT_HERE = dict.fromkeys(
    ("gelf-tcp-max-reconnect", "gelf-tcp-reconnect-delay"),
    "not supported: lines wait in the local log (cache-max-size) until the server takes them",
)
_CHUNK = 1420  # maximum size of a datagram in bytes, as in Docker, with its header of 12 bytes
_MOST_CHUNKS = 128
_MAGIC = b"\x1e\x0f"


def driver(
    options: Mapping[str, str],
    source: ContainerInfo,
    new_id: Callable[[], bytes] = lambda: os.urandom(8),
) -> Driver:
    """Return the driver for these options. Raises Invalid.

    `new_id` returns 8 random bytes, by which the server recognizes the datagrams of one message.
    """
    if not options.get("gelf-address"):
        raise Invalid("log option gelf-address is needed, such as udp://HOST:12201")
    place = parse_endpoint("gelf-address", options["gelf-address"], ("udp", "tcp"))
    if not place.is_datagram and (wrong := sorted(set(options) - {"gelf-address"})):
        raise Invalid(f"log option {wrong[0]} is only for gelf-address=udp://…")
    compress = _compression(options)
    always = {
        "version": "1.1",
        "host": source.hostname,
        "_container_id": source.id,
        "_container_name": source.name,
        "_image_id": source.image_id,
        "_image_name": source.image,
        "_command": source.command,
        "_tag": source.tag,
        "_created": source.created_at.isoformat(),
        **{f"_{name.removeprefix('_')}": value for name, value in source.extra.items()},
    }

    def encode(message: Message) -> tuple[bytes, ...]:
        if not message.text:  # GELF does not allow empty messages
            return ()
        event = {
            **always,
            "short_message": message.text.decode(errors="replace"),
            "timestamp": message.time_ns // 1_000_000 / 1000,
            "level": message.severity,
        }
        data = msgspec.json.encode(event)
        return _chunks(compress(data), new_id) if place.is_datagram else (data + b"\0",)

    return Driver(place, encode)


def _compression(options: Mapping[str, str]) -> Callable[[bytes], bytes]:
    kind = parse_choice_option(options, "gelf-compression-type", ("gzip", "zlib", "none"))
    text = options.get("gelf-compression-level", "") or "1"
    if text not in {str(level) for level in range(-1, 10)}:
        raise Invalid(f"log option gelf-compression-level = {text!r} is not from -1 to 9")
    level = int(text)
    if kind == "gzip":
        # level -1 means the usual level, which is 6
        return lambda data: gzip.compress(data, level if level >= 0 else 6, mtime=0)
    return (lambda data: zlib.compress(data, level)) if kind == "zlib" else bytes


def _chunks(data: bytes, new_id: Callable[[], bytes]) -> tuple[bytes, ...]:
    if len(data) <= _CHUNK:
        return (data,)
    size = _CHUNK - 12
    pieces = [data[at : at + size] for at in range(0, len(data), size)]
    if len(pieces) > _MOST_CHUNKS:  # servers do not accept more chunks, so drop the message
        return ()
    head = _MAGIC + new_id()
    return tuple(head + bytes((i, len(pieces))) + piece for i, piece in enumerate(pieces))
