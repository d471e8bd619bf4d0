"""Reads a body with those steps of `params.read_body` that need no request."""

from typing import TypeVar

from node.api.server.params import _cleaned, _decoded, _made

T = TypeVar("T")


def parse_json(raw: bytes, kind: type[T]) -> T:
    """Return the JSON text `raw` as an object of type `kind`. Raises Invalid, NotSupported."""
    return convert_json(_decoded(raw), kind)


def convert_json(data: object, kind: type[T]) -> T:
    """Return `data`, decoded from JSON, as an object of type `kind`.

    Raises Invalid, NotSupported.
    """
    return _made(_cleaned(data, kind), kind)
