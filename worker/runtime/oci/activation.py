"""Finds the sockets that systemd passes to a service with socket activation (sd_listen_fds(3))."""

import os


def listen_fd_count() -> int:
    """Return how many sockets systemd has passed to this process.

    Their descriptors begin after stderr.
    """
    if os.environ.get("LISTEN_PID") != str(os.getpid()):
        return 0
    text = os.environ.get("LISTEN_FDS", "")
    return int(text) if text.isdecimal() and len(text) < 5 else 0


def listen_environment(count: int) -> list[str]:
    """Return the environment variables that tell the container's process about the sockets."""
    return [f"LISTEN_FDS={count}", "LISTEN_PID=1"] if count else []
