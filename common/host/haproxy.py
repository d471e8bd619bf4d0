"""Finds the machine's own HAProxy, which serves routes."""

import shutil

OLDEST = (2, 6)  # earlier ones cannot add servers while they run
INSTALL = "install HAProxy 2.6 or later: apt install haproxy"


def find_binary() -> str:
    """Return the program's path, or "". The proxy's container sees only what is under /usr."""
    return shutil.which("haproxy", path="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin") or ""
