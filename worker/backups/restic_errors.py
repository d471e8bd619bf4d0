"""Finds the cause of a failure in what restic 0.14 to 0.18 and ssh print. Does no I/O."""

import re
from typing import NamedTuple

from common.errors import ShoalError

_DETAIL_MAX = 400
_STACK_FRAME = re.compile(r"^\S.*\n\t\S+\.(go|s):\d+.*$", re.MULTILINE)  # of a trace of Go


class ResticFailureCause(NamedTuple):
    pattern: str
    text: str  # {} stands for the repository's address
    is_final: bool = False  # restic's retries, which take up to 15 minutes, cannot help


LOCKED = ResticFailureCause(
    "repository is already locked",
    "another program has locked the repository {}: let it end. The lock of a program that has "
    "died is removed after 30 minutes",
)
MISSING = ResticFailureCause(
    "repository does not exist|Is there a repository at|specified bucket does not exist",
    "there is no repository at {}: check the address, and that a directory is mounted on each node",
    is_final=True,
)
AWAY = ResticFailureCause(
    "connection refused|no route to host|network is unreachable|timed out|timeout"
    "|no such host|could not resolve|server misbehaving|connection reset|connection closed"
    "|connection lost|broken pipe|not responding|ssh command exited|stale (NFS )?file handle"
    "|service unavailable|bad gateway|unable to start the sftp session",
    "the repository {} does not answer: check its server, and the network from this node to it",
)
DAMAGED = ResticFailureCause(
    "ciphertext verification failed|repository contains errors|invalid data returned"
    "|nonce is invalid|(decrypting|decompressing) blob"
    "|does not match|not found in (index|repository)|is damaged|unexpected EOF|is too short"
    r"|Load\(<(data|index)/.*(no such file|does not exist)",
    "the repository {} is damaged: `restic check --read-data` names the files. Restore another "
    "version. For new backups, repair it (see Damage in docs/reference/backups.md), or run "
    "`shoal backup disable`, and enable them with another address",
)
UNDELETED = ResticFailureCause(
    "", "the repository {} has not deleted old versions: give its credentials the right to delete"
)
XATTR = ResticFailureCause(
    r"xattr\.LSet .*operation not permitted",
    "a file in the repository {} has an extended attribute that cannot be restored",
)
# The first that matches counts: restic asks "Is there a repository…" after most other errors.
_CAUSES = (
    ResticFailureCause(
        r"(/restore|/cache|/tmp)/.*(no space left|quota exceeded)",
        "the disk of this node is full: make room there",
        is_final=True,
    ),
    ResticFailureCause(
        "no space left|quota exceeded|exceeds? .*quota|minimum free (drive|disk)|storage ?full"
        "|insufficient storage|storage cap exceeded",
        "the repository {} is full: give it more space, or keep fewer versions",
        is_final=True,
    ),
    ResticFailureCause(
        "wrong password or no key found",
        "the password does not open the repository {}: use the kit that was made for it",
    ),
    ResticFailureCause(
        "host key verification failed",
        "the host key of the server of {} is not the known one: if the server was replaced, give "
        "its new key to `shoal backup enable`",
    ),
    ResticFailureCause(
        "BucketExists: Access Denied",
        "the server of {} refuses the credentials: check them. To create a repository, restic 0.14 "
        "needs s3:ListBucket for the whole bucket, without a prefix: allow that once, or install "
        "restic 0.15 or later on the leader",
        is_final=True,
    ),
    ResticFailureCause(
        r"access key id you provided|signature we calculated|access denied|403 Forbidden"
        r"|permission denied \(|load key ",
        "the server of {} refuses the credentials: check them and their rights, and give new "
        "ones to `shoal backup enable`",
        is_final=True,
    ),
    ResticFailureCause(
        "x509: ",
        "this node does not trust the certificate of {}: renew it, or give the certificate of "
        "its CA to `shoal backup enable`",
        is_final=True,
    ),
    ResticFailureCause(
        r"(Save\(<|create repository|create lock).*(permission denied|read-only file system)",
        "the repository {} cannot be written: check the rights of its directory",
        is_final=True,
    ),
    ResticFailureCause(
        "SSH_FX_FAILURE",  # SFTP has no code for a full disk
        "the server of {} cannot store a file, probably because it is full: check its disk",
        is_final=True,
    ),
    LOCKED,
    AWAY,
    DAMAGED,
    MISSING,
    XATTR,
)
UNKNOWN = ResticFailureCause("", "restic has failed with the repository {}")


class ResticFailed(ShoalError):
    def __init__(self, cause: ResticFailureCause, address: str, detail: str) -> None:
        said = f" ({detail[:_DETAIL_MAX]})" if detail else ""
        super().__init__(cause.text.format(address) + said)
        self.cause = cause


def parse_failure_cause(errors: str) -> tuple[ResticFailureCause, str]:
    """Return the cause that restic's stderr shows, and the line that shows it."""
    errors = _STACK_FRAME.sub("", errors)
    lines = [line.strip() for line in errors.splitlines() if line.strip()]
    for cause in _CAUSES:
        for line in lines:
            # matches text: restic's
            if re.search(cause.pattern, line, re.IGNORECASE):
                return cause, "" if cause is MISSING else line
    return UNKNOWN, " ".join(lines)[-_DETAIL_MAX:]
