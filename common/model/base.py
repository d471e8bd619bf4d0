"""The base class of most objects in the HTTP API and the Raft log, and the names of their fields.

The same classes are used for both. Fields have Python names in the code, and Docker's names in JSON
and MessagePack. Fields with their default value are usually not written. Fields that Docker always
sends have no default, or a default factory, so they are always written.
"""

import datetime as dt
from typing import Any

import msgspec

# Words for which Docker uses a special spelling. All other words begin with a capital letter.
_WORDS = {
    word.lower(): word
    for word in ("API", "CA", "CPU", "CSI", "DNS", "GID", "ID", "IP", "IPAM", "LB", "NCPU", "OS")
}
_WORDS |= {word.lower(): word for word in ("PID", "TLS", "TTY", "UID", "URL", "VIP")}
_WORDS |= {"cas": "CAs", "cpus": "CPUs", "ids": "IDs", "ips": "IPs"}


def docker_field_name(field: str) -> str:
    """Return Docker's name of a field: `node_id` becomes `NodeID`.

    A field whose name in Docker differs from this form sets `name` itself.
    """
    return "".join(_WORDS.get(word, word.capitalize()) for word in field.split("_"))


class Model(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    rename=docker_field_name,
    omit_defaults=True,
    gc=False,
):
    """Base class of immutable objects. Use `msgspec.structs.replace` to get a changed copy.

    Immutable objects cannot form reference cycles, so the garbage collector does not visit them
    (`gc=False`). For the objects of 100,000 services, this would take half a second.
    """


class Version(Model, frozen=True, kw_only=True):
    """The index of the last Raft log entry that changed an object; 0 until the object is stored.

    As in Docker, the number of a job's run has this type, too.
    """

    index: int = msgspec.field(default_factory=int)


ZERO_TIME = dt.datetime(1, 1, 1, tzinfo=dt.UTC)  # the time with which Docker's JSON means "never"


class Object(Model, frozen=True, kw_only=True):
    """The fields that all stored objects have."""

    id: str
    version: Version = msgspec.field(default_factory=Version)
    created_at: dt.datetime = msgspec.field(default_factory=lambda: ZERO_TIME)
    updated_at: dt.datetime = msgspec.field(default_factory=lambda: ZERO_TIME)


class Annotations(Model, frozen=True, kw_only=True):
    """The name and the labels that the user gave to an object."""

    name: str = msgspec.field(default_factory=str)
    labels: dict[str, str] = msgspec.field(default_factory=lambda: {})


_json = msgspec.json.Encoder(order="deterministic")


def to_json(value: object) -> bytes:
    """Return `value` as JSON, in the form of Docker's API."""
    return _json.encode(value)


def to_builtins(value: object) -> Any:
    """Return `value` as dicts and lists with Docker's field names, and times as text."""
    return msgspec.to_builtins(value)
