"""The log driver syslog: sends messages in the format of RFC 3164 or RFC 5424.

The messages go over UDP, TCP, TLS or a Unix socket.
"""

import datetime as dt
import os
import re
from collections.abc import Callable, Mapping

import msgspec

from common.errors import Invalid
from common.whole_numbers import is_whole_number
from worker.logdrivers.driver import TLS, Driver, Endpoint, parse_choice_option, parse_endpoint
from worker.logdrivers.message import ContainerInfo, Message

_TLS = ("syslog-tls-ca-cert", "syslog-tls-cert", "syslog-tls-key", "syslog-tls-skip-verify")
OPTIONS = {"syslog-address", "syslog-facility", "syslog-format", *_TLS}
_SCHEMES = ("udp", "tcp", "tcp+tls", "unix", "unixgram")
_FORMATS = ("", "rfc3164", "rfc5424", "rfc5424micro")
_FACILITIES = (
    *("kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron"),
    *("authpriv", "ftp", "", "", "", ""),
    *("local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7"),
)
# English names of the months, which do not depend on the machine's language.
_MONTHS = "JanFebMarAprMayJunJulAugSepOctNovDec"


def driver(options: Mapping[str, str], source: ContainerInfo) -> Driver:
    """Return the driver for these options. Raises Invalid."""
    place = _endpoint(options)
    facility = _facility(options.get("syslog-facility", "") or "daemon")
    head = _head(parse_choice_option(options, "syslog-format", _FORMATS), source)
    # In the format of RFC 5424 over TLS, each message begins with its length (RFC 5425). On other
    # streams, each message ends with an end of line.
    counted = place.tls is not None and options.get("syslog-format", "").startswith("rfc5424")
    end = b"" if place.is_datagram or counted else b"\n"

    def encode(message: Message) -> tuple[bytes, ...]:
        if not message.text:  # as in Docker, empty lines are not sent
            return ()
        priority = facility * 8 + message.severity
        packet = f"<{priority}>{head(message.time_ns)}".encode() + message.text + end
        return (b"%d %b" % (len(packet), packet) if counted else packet,)

    return Driver(place, encode)


def _endpoint(options: Mapping[str, str]) -> Endpoint:
    address = options.get("syslog-address", "")
    place = Endpoint("unixgram", path="/dev/log")
    if address:
        place = parse_endpoint("syslog-address", address, _SCHEMES, port=514)
    given = [name for name in _TLS if options.get(name)]
    if place.scheme != "tcp+tls":
        if given:
            raise Invalid(f"log option {given[0]} is only for syslog-address=tcp+tls://…")
        return place
    ca, cert, key = (options.get(name, "") for name in _TLS[:3])
    if bool(cert) != bool(key):
        raise Invalid("log options syslog-tls-cert and syslog-tls-key go together")
    # As in Docker, any value of syslog-tls-skip-verify turns this option on.
    tls = TLS(ca, cert, key, verify=not options.get(_TLS[3]))
    return msgspec.structs.replace(place, scheme="tcp", tls=tls)


def _facility(text: str) -> int:
    if text and text in _FACILITIES:
        return _FACILITIES.index(text)
    if is_whole_number(text) and int(text) < len(_FACILITIES):
        return int(text)
    raise Invalid(f"log option syslog-facility = {text!r}: use a name such as local0, or 0 to 23")


def _head(form: str, source: ContainerInfo) -> Callable[[int], str]:
    """Return a function that creates the part of a message between its priority and its text."""
    tag = re.sub(r"\s", "_", source.tag)  # a space would end the tag
    pid, hostname = os.getpid(), source.hostname or "-"
    if form in ("", "rfc3164"):
        host = f"{hostname} " if form else ""
        return lambda time_ns: f"{_stamp(time_ns)} {host}{tag}[{pid}]: "
    unit = "microseconds" if form == "rfc5424micro" else "seconds"
    return lambda time_ns: (
        f"1 {_local(time_ns).isoformat(timespec=unit)} {hostname} {tag} {pid} {tag} - "
    )


def _local(time_ns: int) -> dt.datetime:
    seconds, rest = divmod(time_ns, 1_000_000_000)
    return dt.datetime.fromtimestamp(seconds).astimezone() + dt.timedelta(microseconds=rest // 1000)


def _stamp(time_ns: int) -> str:
    now = _local(time_ns)
    return f"{_MONTHS[now.month * 3 - 3 : now.month * 3]} {now.day:2} {now:%H:%M:%S}"
