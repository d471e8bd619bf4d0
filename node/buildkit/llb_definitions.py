"""Lets a build use the image of another: `target:NAME` of bake, `service:NAME` of Compose.

The client gets a definition (a graph of BuildKit's operations) with each result, and sends it back
as an input of the next build. Here, the graph only names the image. Does no I/O.
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

from common.docker.image_reference import is_digest
from common.errors import NotSupported
from common.wire.protobuf import decode, encode
from node.buildkit.messages import OPERATION

_IMAGE, _INPUT = "docker-image://", "input:"


def image_definition(image: str) -> dict[str, Any]:
    """Return the definition for the image with this id. Its last operation points to the result."""
    source = encode(OPERATION, {"source": {"identifier": f"{_IMAGE}{image}"}})
    digest = f"sha256:{hashlib.sha256(source).hexdigest()}"
    last = encode(OPERATION, {"inputs": [{"digest": digest}]})
    return {"operations": [source, last], "metadata": [{"digest": digest, "value": {}}]}


def resolve_input_contexts(
    attrs: Mapping[str, str], inputs: Sequence[Mapping[str, Any]]
) -> dict[str, str]:
    """Return `attrs` with images in place of the build contexts that name one of `inputs`.

    Raises NotSupported, BadMessage.
    """
    images = {f"{_INPUT}{one['name']}": _image(one["definition"]) for one in inputs}
    named = {name: value for name, value in attrs.items() if name.startswith("context:")}
    if images.keys() - named.values():
        raise NotSupported("inputs of a build are only supported as named build contexts")
    return {**attrs, **{name: images.get(value, value) for name, value in named.items()}}


def _image(definition: Mapping[str, Any] | None) -> str:
    operations = definition["operations"] if definition else []
    source = decode(OPERATION, operations[0])["source"] if len(operations) == 2 else None
    name: str = source["identifier"] if source else ""
    if not is_digest(name.removeprefix(_IMAGE)):
        raise NotSupported("builds of anything but a Dockerfile are not supported")
    return name
