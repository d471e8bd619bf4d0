"""Sends only the files of a build context that the node lacks; see the node's `context_cache`."""

import hashlib
import json
import tarfile
import zlib
from collections.abc import Collection, Iterator
from itertools import chain
from typing import IO

from cli.commands.images import build_context
from cli.commands.images.build_context import ContextFiles, Header, Piece

# A smaller context is not worth a round trip, and a larger one not the room on the node's disk.
_FEW, _SMALL = 100, 1 << 20
_MANY, _LARGE = 100_000, 1 << 30


class ContextFingerprints:
    """Reads all `files`, for their digest and the fingerprint of each. Raises CliError."""

    def __init__(self, files: ContextFiles) -> None:
        self.files = files
        self._fingerprints: dict[str, str] = {}  # by path
        self._links: dict[str, Header] = {}  # the hard links, by path
        total, size = hashlib.sha256(), 0
        for piece in self._fingerprint(files.tar_members()):
            if isinstance(piece, bytes):
                total.update(piece)
                size += len(piece)
            else:
                total.update(build_context.encode_for_digest(piece))
        total.update(files.ending)
        self.digest, count = total.hexdigest(), len(self._fingerprints)
        names = "".join(self._fingerprints)
        self.is_worth_keeping = (
            (count >= _FEW or size >= _SMALL)
            and (count <= _MANY and size <= _LARGE)
            and names.isprintable()  # JSON cannot hold names that are not UTF-8
            and len(names.encode()) <= 100 * _MANY
        )

    def _fingerprint(self, pieces: Iterator[Piece]) -> Iterator[Piece]:
        """Yield `pieces`, and note the fingerprint of each member."""
        name, own = "", hashlib.sha256()
        for piece in pieces:
            if isinstance(piece, bytes):
                own.update(piece)
            else:
                if name:
                    self._fingerprints[name] = own.hexdigest()[:16]
                name, link = piece.name, piece.linkname
                if piece.type == tarfile.LNKTYPE:  # it has to follow each change of its target
                    self._links[name], link = piece, self._fingerprints[link]
                fields = name, piece.type, piece.mode, piece.size, link, name in self.files.always
                own = hashlib.sha256(b"(%a, %a, %d, %d, %a, %a)" % fields)
            yield piece
        if name:
            self._fingerprints[name] = own.hexdigest()[:16]

    def encode_changes(self, there: Collection[str], spool: IO[bytes]) -> Iterator[bytes]:
        """Return the body of a build for a node that has the fingerprints `there`.

        The tar goes through the empty file `spool`, because the fingerprints before it have to
        be those of the files as sent. Raises CliError and OSError.
        """
        files, before, known = self.files, dict(self._fingerprints), set(there)
        # The daemon deletes the Dockerfile and its ignore files if they are ignored.
        again = {name for name, one in self._links.items() if one.linkname in files.always}
        again |= files.always
        paths = [path for path, one in before.items() if one not in known or path in again]
        pieces = (
            piece
            for path in paths
            for piece in ([self._links[path]] if path in self._links else files.tar_members([path]))
        )
        packer = zlib.compressobj(1, wbits=zlib.MAX_WBITS | 16)
        for piece in self._fingerprint(pieces):
            spool.write(packer.compress(build_context.encode_for_tar(piece)))
        spool.write(packer.compress(files.ending) + packer.flush())
        spool.seek(0)
        if self._fingerprints != before:  # a file has changed since the scan
            self.digest = hashlib.sha256(ascii(self._fingerprints).encode()).hexdigest()
        added = {self._fingerprints[path]: path for path in paths}
        added |= {name: name for name in files.more}
        removed = sorted(known.difference(self._fingerprints.values()))
        head = json.dumps({"Removed": removed, "Added": added}, ensure_ascii=False)
        return chain([f"{head}\n".encode()], iter(lambda: spool.read(build_context.CHUNK), b""))
