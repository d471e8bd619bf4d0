"""Finds the machine's own restic and ssh, which make backups."""

import shutil

INSTALL = "install restic 0.14 or later: apt install restic openssh-client"
PATH = "/usr/local/bin:/usr/bin"  # restic's container sees only what is under /usr


def find_binary(program: str = "restic") -> str:
    """Return the program's path, or ""."""
    return shutil.which(program, path=PATH) or ""
