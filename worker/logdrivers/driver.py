"""Loads log drivers, and reads options that several drivers have.

Each driver is a module with a function `driver`. A module is loaded when a container uses the
driver.
"""

import importlib
from collections.abc import Callable, Mapping
from typing import cast
from urllib.parse import urlsplit

import msgspec

from common.errors import Invalid
from common.redaction import redact_credentials
from worker.logdrivers.message import NOBODY, ContainerInfo, Message


class TLS(msgspec.Struct, frozen=True):
    """The TLS settings for a log server, with paths of PEM files.

    Without `ca`, the certificate authorities of the machine are used.
    """

    ca: str = ""
    cert: str = ""
    key: str = ""
    verify: bool = True


class Endpoint(msgspec.Struct, frozen=True):
    """The address of a log server. `scheme` is udp, tcp, unix (a stream) or unixgram."""

    scheme: str
    host: str = ""
    port: int = 0
    path: str = ""
    tls: TLS | None = None

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{self.path or f'{host}:{self.port}'}"

    @property
    def is_datagram(self) -> bool:
        return self.scheme in ("udp", "unixgram")


class Driver(msgspec.Struct, frozen=True):
    """A log driver with its options: the server's address, and the encoding of messages.

    `encode` returns the packets for one message, or none if the message is left out. `answer`
    returns the answer with which the server must confirm a packet. It is None if the server does
    not confirm packets.
    """

    endpoint: Endpoint
    encode: Callable[[Message], tuple[bytes, ...]]
    answer: Callable[[bytes], bytes] | None = None


def load(name: str, options: Mapping[str, str], source: ContainerInfo = NOBODY) -> Driver:
    """Return the driver `name` with its `options`.

    Raises Invalid for unknown options and wrong values, and NotSupported for values that Docker
    allows and Shoal does not.
    """
    module = importlib.import_module(f"worker.logdrivers.{name}")
    if unknown := sorted(set(options) - module.OPTIONS):
        reason = getattr(module, "NOT_HERE", {}).get(unknown[0], f"unknown to the driver {name}")
        raise Invalid(f"log option {unknown[0]}: {reason}")
    return cast(Driver, module.driver(options, source))


def parse_endpoint(option: str, text: str, schemes: tuple[str, ...], port: int = 0) -> Endpoint:
    """Read an address such as tcp://HOST:PORT or unix:///PATH.

    `port` is the default port. If it is 0, an address with HOST must contain a port. Raises
    Invalid.
    """
    shown = redact_credentials(text) if "://" in text else text.rpartition("@")[2]
    wrong = Invalid(
        f"log option {option} = {shown!r} is not an address such as {schemes[0]}://HOST:PORT; "
        f"it may begin with {', '.join(schemes)}"
    )
    try:
        parts = urlsplit(text)
        found = Endpoint(parts.scheme, parts.hostname or "", parts.port or port, parts.path)
        found.host.encode("idna")  # raises an error for names that the resolver cannot encode
    except ValueError as error:
        raise wrong from error
    local = found.scheme.startswith("unix")
    right = (
        (found.path.startswith("/") and not found.host)
        if local
        else (found.host and found.port and not found.path)
    )
    if found.scheme not in schemes or not right or parts.query or parts.username is not None:
        raise wrong
    return Endpoint(found.scheme, path=found.path) if local else found


def parse_choice_option(options: Mapping[str, str], option: str, values: tuple[str, ...]) -> str:
    """Return the value of an option that must be one of `values`. The first one is the default.

    Raises Invalid.
    """
    value = options.get(option, "") or values[0]
    if value not in values:
        raise Invalid(f"log option {option} = {value!r} is not one of: {', '.join(values)}")
    return value
