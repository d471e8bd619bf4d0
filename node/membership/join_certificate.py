"""Gets the first certificate of a machine that joins a cluster with a join token.

The token contains the digest of the cluster's root certificate, so the machine can check the root
certificate that a manager sends. Then the machine sends the token's secret over TLS. The manager's
own certificate must be signed with this root, so nobody else can read the secret.
"""

from msgspec.structs import replace

from common.crypto import tls
from common.errors import Forbidden, ShoalError, Unavailable
from common.protocol.ca import IssueCertRequest, IssuedCertificate
from common.wire import rpc
from manager.ca import join_tokens
from node.membership.join_attempts import JoinAttempt, JoinAttempts


async def request_certificate(
    remotes: list[str], token: join_tokens.JoinToken, body: IssueCertRequest, attempts: JoinAttempts
) -> tuple[JoinAttempt, IssuedCertificate]:
    """Get a certificate from the first manager that answers.

    Each request is recorded in `attempts`. Return the one that was answered, and its answer.
    """
    trouble: ShoalError = Unavailable("no manager answered")
    for remote in remotes:
        try:
            root = await _download_root(remote, token)
            attempt = await attempts.begin(remote, root)
            try:
                return attempt, await _issue(remote, root, replace(body, secret=attempt.secret))
            except Forbidden:  # a wrong token adds no node
                await attempts.forget(attempt)
                raise
        except Unavailable as error:
            trouble = error
    raise trouble


async def _download_root(remote: str, token: join_tokens.JoinToken) -> bytes:
    """Return the root certificate of `remote`. Raises Forbidden if it does not match `token`."""
    client = rpc.Client(tls.unverified_context())
    try:
        root = await client.call(remote, "GET", "/ca/root", host=None)
    finally:
        await client.close()
    if not join_tokens.matches(join_tokens.digest(root), token.digest):
        raise Forbidden(
            f"the join token is not valid for the cluster of {remote}; get a new one there "
            "with: shoal swarm join-token worker"
        )
    return root


async def _issue(remote: str, root: bytes, body: IssueCertRequest) -> IssuedCertificate:
    client = rpc.Client(tls.client_context(root))
    try:
        return await client.post(IssuedCertificate, remote, "/ca/issue", body)
    finally:
        await client.close()
