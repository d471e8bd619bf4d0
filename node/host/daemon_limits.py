"""Limits of the daemon: the size of API requests, and the number of open files."""

import resource

# Highest size of a request's first line and of a header, in bytes. Clients send filters, build
# arguments and the credentials of many registries there.
HEAD_LIMIT = 256 * 1024
# Highest size of a request's body, in bytes; archives are streamed, and may be larger.
API_BODY_LIMIT = 4 * 1024 * 1024


def restore_nofile_limit(soft: int) -> None:
    """Set the soft limit on open files to `soft`, the limit that `raise_nofile_limit` returned.

    Called before this process executes another program, which inherits the limit.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def raise_nofile_limit() -> int:
    """Raise this process's soft limit on open files to the hard limit. Return the old soft limit.

    The daemon keeps about five descriptors open for each container, so the usual limit of 1024
    would only be enough for about 200 containers. By default, containers get the old limit, because
    some programs close every descriptor number up to the limit when they start.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return soft
