"""The log driver journald: encodes messages for the socket of systemd's journal. Does no I/O."""

import datetime as dt
import re
from collections.abc import Mapping

from worker.logdrivers.driver import Driver, Endpoint
from worker.logdrivers.message import ContainerInfo, Message

OPTIONS: set[str] = set()
_SOCKET = "/run/systemd/journal/socket"
_OTHERS = re.compile(r"[^A-Z0-9]")


def driver(options: Mapping[str, str], source: ContainerInfo) -> Driver:
    always = b"".join(
        _field(name, value.encode())
        for name, value in {
            **{_name(name): value for name, value in source.extra.items() if _name(name)},
            "CONTAINER_ID": source.id[:12],
            "CONTAINER_ID_FULL": source.id,
            "CONTAINER_NAME": source.name,
            "CONTAINER_TAG": source.tag,
            "IMAGE_NAME": source.image,
            "SYSLOG_IDENTIFIER": source.tag,
        }.items()
    )

    def encode(message: Message) -> tuple[bytes, ...]:
        own = {
            "PRIORITY": str(message.severity),
            "SYSLOG_TIMESTAMP": _stamp(message.time_ns),
            **_part(message),
        }
        fields = b"".join(_field(name, value.encode()) for name, value in own.items())
        return (always + fields + _field("MESSAGE", message.text),)

    return Driver(Endpoint("unixgram", path=_SOCKET), encode)


def _field(name: str, value: bytes) -> bytes:
    """Encode a field as `NAME=value` or, if the value has several lines, with its length."""
    if b"\n" in value:
        return b"%b\n%b%b\n" % (name.encode(), len(value).to_bytes(8, "little"), value)
    return b"%b=%b\n" % (name.encode(), value)


def _name(name: str) -> str:
    """Convert the name of a field to capitals, digits and _.

    The journal reserves names that begin with _, so each _ at the beginning is removed. The result
    has at most 64 characters.
    """
    return _OTHERS.sub("_", name.upper()).lstrip("_")[:64]


def _stamp(time_ns: int) -> str:
    seconds, rest = divmod(time_ns, 1_000_000_000)
    return f"{dt.datetime.fromtimestamp(seconds, dt.UTC):%Y-%m-%dT%H:%M:%S}.{rest:09}Z"


def _part(message: Message) -> dict[str, str]:
    part = message.part
    if part is None:
        return {}
    fields = {"CONTAINER_PARTIAL_ID": part.id, "CONTAINER_PARTIAL_ORDINAL": str(part.ordinal)}
    if part.last:
        return {**fields, "CONTAINER_PARTIAL_LAST": "true"}
    return {**fields, "CONTAINER_PARTIAL_LAST": "false", "CONTAINER_PARTIAL_MESSAGE": "true"}
