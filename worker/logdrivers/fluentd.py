"""The log driver fluentd: encodes messages as events of the Forward protocol, version 1.

Does no I/O.
"""

import itertools
from collections.abc import Mapping

import msgspec

from common.errors import NotSupported
from worker.logdrivers.bool_options import parse_bool_option
from worker.logdrivers.driver import TLS, Driver, parse_endpoint
from worker.logdrivers.message import ContainerInfo, Message
from worker.runtime.logfile import STDERR

OPTIONS = {
    "fluentd-address",
    "fluentd-async",
    "fluentd-request-ack",
    "fluentd-sub-second-precision",
}
_WAITS = "not supported: lines wait in the local log (cache-max-size) until the server takes them"
NOT_HERE = dict.fromkeys(
    (
        "fluentd-async-connect",
        "fluentd-async-reconnect-interval",
        "fluentd-buffer-limit",
        "fluentd-max-retries",
        "fluentd-read-timeout",
        "fluentd-retry-wait",
        "fluentd-write-timeout",
    ),
    _WAITS,
)
_SCHEMES = ("tcp", "tls", "unix")
_ID = 12  # length of an event's id, which the server returns to confirm the event
_ACK = msgspec.msgpack.encode({"ack": "0" * _ID})[:-_ID]


def driver(options: Mapping[str, str], source: ContainerInfo) -> Driver:
    """Return the driver for these options. Raises Invalid, NotSupported."""
    address = options.get("fluentd-address", "") or "127.0.0.1:24224"
    url = address if "://" in address else f"tcp://{address}"
    place = parse_endpoint("fluentd-address", url.replace("://:", "://127.0.0.1:"), _SCHEMES, 24224)
    if place.scheme == "tls":
        place = msgspec.structs.replace(place, scheme="tcp", tls=TLS())
    if options.get("fluentd-async") and not parse_bool_option(options, "fluentd-async"):
        raise NotSupported(
            "log option fluentd-async = false: a container never waits for the server; leave it out"
        )
    precise, confirmed = (
        parse_bool_option(options, name)
        for name in ("fluentd-sub-second-precision", "fluentd-request-ack")
    )
    always = {"container_id": source.id, "container_name": f"/{source.name}"}
    pack, numbers = msgspec.msgpack.Encoder().encode, itertools.count()

    def encode(message: Message) -> tuple[bytes, ...]:
        seconds, rest = divmod(message.time_ns, 1_000_000_000)
        moment: object = seconds
        if precise:
            moment = msgspec.msgpack.Ext(0, seconds.to_bytes(4, "big") + rest.to_bytes(4, "big"))
        record = {
            **always,
            "source": "stderr" if message.stream == STDERR else "stdout",
            "log": message.text.decode(errors="replace"),
            **source.extra,
            **_part(message),
        }
        event: list[object] = [source.tag, moment, record]
        if confirmed:
            event.append({"chunk": f"{next(numbers):0{_ID}x}"})
        return (pack(event),)

    return Driver(place, encode, (lambda packet: _ACK + packet[-_ID:]) if confirmed else None)


def _part(message: Message) -> dict[str, str]:
    part = message.part
    if part is None:
        return {}
    return {
        "partial_message": "true",
        "partial_id": part.id,
        "partial_ordinal": str(part.ordinal),
        "partial_last": "true" if part.last else "false",
    }
