"""Which nodes have a path: the request and the answer of `POST /shoal/nodes/paths`."""

from typing import Literal

from common.model.base import Model

PATHS_MAX = 256  # of a request

# "empty" is a directory without entries; "other" is a socket, a device or a pipe.
PathKind = Literal["directory", "empty", "file", "other"]


class HostPathQuery(Model, frozen=True, kw_only=True):
    paths: tuple[str, ...] = ()


class PathsFoundOnNode(Model, frozen=True, kw_only=True):
    """The paths that one node has. If `unknown` says why it did not answer, it may have any."""

    node_id: str
    hostname: str
    found: dict[str, PathKind] = {}
    unknown: Literal["", "absent", "old", "silent"] = ""
