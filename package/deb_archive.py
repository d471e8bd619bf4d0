"""Packs a Debian package without dpkg-deb, which most laptops lack. deb(5) has the format."""

import gzip
import io
import tarfile
from pathlib import Path


def pack(root: Path, time: int) -> bytes:
    """Return the package with the files in `root`, whose directory DEBIAN has the control files."""
    members = {
        "debian-binary": b"2.0\n",
        "control.tar.gz": _tar(root / "DEBIAN"),
        "data.tar.gz": _tar(root),
    }
    parts = [b"!<arch>\n"]
    for name, data in members.items():
        head = f"{name:<16}{time:<12}{0:<6}{0:<6}{100644:<8}{len(data):<10}`\n"
        parts += [head.encode(), data, b"\n" * (len(data) % 2)]
    return b"".join(parts)


def _tar(directory: Path) -> bytes:
    def of_root(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid = member.gid = 0
        member.uname = member.gname = "root"
        return None if member.name == "./DEBIAN" else member

    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", format=tarfile.GNU_FORMAT) as archive:
        archive.add(directory, ".", filter=of_root)
    return gzip.compress(data.getvalue(), 3, mtime=0)
