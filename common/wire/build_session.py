"""Calls by which a daemon asks the client of a build for secrets and for its SSH agent.

The calls are those of BuildKit. Names and numbers come from its .proto files.
"""

from typing import NamedTuple

from common.wire.protobuf import DATA, TEXT, Field, Table

BYTES: Table = {"data": Field(1, DATA)}
MESSAGE_MAX = 16 << 20  # maximum size of a message in bytes
AGENT_ID = "buildkit.ssh.id"  # metadata key of AGENT calls: the id of the SSH agent to use
# Header with the session's id, in the request that opens a session
ID_HEADER = "X-Docker-Expose-Session-Uuid"
# Header with the paths of the calls that the client serves, separated by commas. A request can have
# this header several times.
METHOD_HEADER = "X-Docker-Expose-Session-Grpc-Method"


class GrpcMethod(NamedTuple):
    """A call: its path, and the types of request and answer. `many`: there can be many answers."""

    path: str
    request: Table
    answer: Table
    many: bool = False


SECRET = GrpcMethod(
    "/moby.buildkit.secrets.v1.Secrets/GetSecret", {"id": Field(1, TEXT)}, {"data": Field(1, DATA)}
)
CHECK_AGENT = GrpcMethod("/moby.sshforward.v1.SSH/CheckAgent", {"id": Field(1, TEXT)}, {})
AGENT = GrpcMethod("/moby.sshforward.v1.SSH/ForwardAgent", BYTES, BYTES, many=True)
