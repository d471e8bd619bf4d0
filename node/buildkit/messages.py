"""The messages of BuildKit's protocol that are needed to build images.

The paths of calls and the numbers of fields are those of BuildKit's .proto files. A map whose
values are not texts is defined as a list of entries.
"""

from common.wire.build_session import BYTES, GrpcMethod
from common.wire.protobuf import DATA, NUMBER, PATH, TEXT, TEXTS_BY_NAME, Field, Table

NOTHING: Table = {}
_TIME: Table = {"seconds": Field(1, NUMBER), "nanos": Field(2, NUMBER)}


# --- moby.buildkit.v1.Control, a service of this daemon

_EXPORTER: Table = {"type": Field(1, TEXT), "attrs": Field(2, TEXTS_BY_NAME)}
_PLATFORM: Table = {
    "architecture": Field(1, TEXT),
    "os": Field(2, TEXT),
    "variant": Field(3, TEXT),
}
_BUILDKIT: Table = {"package": Field(1, TEXT), "version": Field(2, TEXT)}
_WORKER: Table = {
    "id": Field(1, TEXT),
    "labels": Field(2, TEXTS_BY_NAME),
    "platforms": Field(3, _PLATFORM, repeated=True),
    "version": Field(5, _BUILDKIT),
}
_SOLVE: Table = {
    "ref": Field(1, TEXT),
    "definition": Field(2, NOTHING),
    "exporter": Field(3, TEXT),  # for clients that support only one exporter
    "exporter_attrs": Field(4, TEXTS_BY_NAME),
    "session": Field(5, TEXT),
    "frontend": Field(6, TEXT),
    "attrs": Field(7, TEXTS_BY_NAME),
    "entitlements": Field(9, TEXT, repeated=True),
    "exporters": Field(13, _EXPORTER, repeated=True),
}
_VERTEX: Table = {
    "digest": Field(1, TEXT),
    "inputs": Field(2, TEXT, repeated=True),
    "name": Field(3, TEXT),
    "cached": Field(4, NUMBER),
    "started": Field(5, _TIME),
    "completed": Field(6, _TIME),
    "error": Field(7, TEXT),
}
_PART: Table = {  # a part of a vertex (build step), for example a download
    "id": Field(1, TEXT),
    "vertex": Field(2, TEXT),
    "name": Field(3, TEXT),
    "current": Field(4, NUMBER),
    "total": Field(5, NUMBER),
    "timestamp": Field(6, _TIME),
    "started": Field(7, _TIME),
    "completed": Field(8, _TIME),
}
_LOG: Table = {
    "vertex": Field(1, TEXT),
    "timestamp": Field(2, _TIME),
    "stream": Field(3, NUMBER),
    "data": Field(4, DATA),
}
STATUS: Table = {
    "vertexes": Field(1, _VERTEX, repeated=True),
    "statuses": Field(2, _PART, repeated=True),
    "logs": Field(3, _LOG, repeated=True),
}

_CONTROL = "/moby.buildkit.v1.Control/"
LIST_WORKERS = GrpcMethod(
    f"{_CONTROL}ListWorkers", NOTHING, {"record": Field(1, _WORKER, repeated=True)}
)
INFO = GrpcMethod(f"{_CONTROL}Info", NOTHING, {"version": Field(1, _BUILDKIT)})
SESSION = GrpcMethod(f"{_CONTROL}Session", BYTES, BYTES, many=True)
SOLVE = GrpcMethod(f"{_CONTROL}Solve", _SOLVE, {"answer": Field(1, TEXTS_BY_NAME)})
_USAGE: Table = {
    "id": Field(1, TEXT),
    "in_use": Field(3, NUMBER),
    "size": Field(4, NUMBER),
    "created": Field(6, _TIME),
    "used": Field(7, _TIME),
    "uses": Field(8, NUMBER),
    "told": Field(9, TEXT),
    "kind": Field(10, TEXT),
    "shared": Field(11, NUMBER),
}
USAGE = GrpcMethod(
    f"{_CONTROL}DiskUsage",
    {"filter": Field(1, TEXT, repeated=True), "age_limit": Field(2, NUMBER)},
    {"record": Field(1, _USAGE, repeated=True)},
)
PRUNE = GrpcMethod(
    f"{_CONTROL}Prune",
    {
        "filter": Field(1, TEXT, repeated=True),
        "all": Field(2, NUMBER),
        "keep_duration": Field(3, NUMBER),
        "reserved_space": Field(4, NUMBER),
        "max_used_space": Field(5, NUMBER),
        "min_free_space": Field(6, NUMBER),
    },
    _USAGE,
    many=True,
)
FOLLOW = GrpcMethod(f"{_CONTROL}Status", {"ref": Field(1, TEXT)}, STATUS, many=True)

# --- moby.buildkit.v1.frontend.LLBBridge, with which clients control a build themselves

OPERATION: Table = {
    "inputs": Field(1, {"digest": Field(1, TEXT)}, repeated=True),
    "source": Field(3, {"identifier": Field(1, TEXT)}),
}
_DEFINITION: Table = {
    "operations": Field(1, DATA, repeated=True),  # each is an encoded OPERATION
    "metadata": Field(2, {"digest": Field(1, TEXT), "value": Field(2, NOTHING)}, repeated=True),
}
_INPUT: Table = {"name": Field(1, TEXT), "definition": Field(2, _DEFINITION)}
_REF: Table = {"id": Field(1, TEXT), "definition": Field(2, _DEFINITION)}
_RESULT: Table = {"ref": Field(3, _REF)}
_ABLE: Table = {"id": Field(1, TEXT), "enabled": Field(2, NUMBER)}
_ERROR: Table = {"code": Field(1, NUMBER), "message": Field(2, TEXT)}

_BRIDGE = "/moby.buildkit.v1.frontend.LLBBridge/"
PING = GrpcMethod(
    f"{_BRIDGE}Ping",
    NOTHING,
    {"frontend": Field(1, _ABLE, repeated=True), "operations": Field(2, _ABLE, repeated=True)},
)
FRONTEND = GrpcMethod(
    f"{_BRIDGE}Solve",
    {
        "definition": Field(1, NOTHING),
        "frontend": Field(2, TEXT),
        "attrs": Field(3, TEXTS_BY_NAME),
        "inputs": Field(13, _INPUT, repeated=True),
    },
    {"result": Field(3, _RESULT)},
)
EVALUATE = GrpcMethod(f"{_BRIDGE}Evaluate", NOTHING, NOTHING)
RETURN = GrpcMethod(
    f"{_BRIDGE}Return", {"result": Field(1, _RESULT), "error": Field(2, _ERROR)}, NOTHING
)

# --- services that the client offers in its session

_STAT: Table = {
    "path": Field(1, PATH),
    "mode": Field(2, NUMBER),  # in the format of Go's os.FileMode
    "size": Field(5, NUMBER),
    "changed": Field(6, NUMBER),  # nanoseconds since 1970
    "link": Field(7, PATH),
    "major": Field(8, NUMBER),
    "minor": Field(9, NUMBER),
    "attributes": Field(10, {"name": Field(1, TEXT), "value": Field(2, DATA)}, repeated=True),
}
_PACKET: Table = {
    "type": Field(1, NUMBER),
    "stat": Field(2, _STAT),
    "id": Field(3, NUMBER),
    "data": Field(4, DATA),
}
FILES = GrpcMethod("/moby.filesync.v1.FileSync/DiffCopy", _PACKET, _PACKET, many=True)
# `SEND_FILES` and `SEND_TAR` have the same path. The client knows whether it has asked for a
# directory or a tar.
_SEND = "/moby.filesync.v1.FileSend/DiffCopy"
SEND_FILES = GrpcMethod(_SEND, _PACKET, _PACKET, many=True)
SEND_TAR = GrpcMethod(_SEND, BYTES, BYTES, many=True)
UPLOAD = GrpcMethod("/moby.upload.v1.Upload/Pull", BYTES, BYTES, many=True)
CREDENTIALS = GrpcMethod(
    "/moby.filesync.v1.Auth/Credentials",
    {"host": Field(1, TEXT)},
    {"username": Field(1, TEXT), "secret": Field(2, TEXT)},
)
