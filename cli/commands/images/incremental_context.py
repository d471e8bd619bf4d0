"""Sends only the files of a build context that the node lacks; see the node's `context_cache`."""

import functools
import hashlib
import json
import os
import stat
import tarfile
import zlib
from collections.abc import Collection, Iterator
from itertools import chain
from typing import IO

from cli.commands.images import build_context
from cli.commands.images.build_context import ContextFiles, Header, Linked, Piece
from cli.commands.images.digest_cache import DigestCache

# A smaller context is not worth a round trip, and a larger one not the room on the node's disk.
_FEW, _SMALL = 100, 1 << 20
_MANY, _LARGE = 100_000, 1 << 30


class ContextFingerprints:
    """The digest and fingerprint of each of `files`. Reads those that `cache` lacks.

    `list_digest` is a digest of all their digests. Raises CliError.
    """

    def __init__(self, files: ContextFiles, cache: DigestCache | None = None) -> None:
        self.files = files
        self._digests: dict[str, bytes] = {}  # by path
        self._fingerprints: dict[str, str] = {}  # by path
        self._links: dict[str, Header] = {}  # the hard links, by path
        self._tar_hash = None if cache else hashlib.sha256()  # it needs the data of each file
        with files.explaining_errors():
            size = self._scan(cache)
        count = len(self._fingerprints)
        is_small = count < _FEW and size < _SMALL
        if cache and not is_small:
            cache.save()
        names = "".join(self._fingerprints)
        self.is_worth_keeping = (
            not is_small
            and (count <= _MANY and size <= _LARGE)
            and names.isprintable()  # JSON cannot hold names that are not UTF-8
            and len(names.encode()) <= 100 * _MANY
        )
        listed = b"".join(self._digests.values())
        self.list_digest = hashlib.sha256(listed + files.ending).hexdigest()

    @functools.cached_property
    def tar_digest(self) -> str:
        """The digest that a `ContextArchive` would have. Raises CliError.

        After a scan with a cache, this reads all files.
        """
        total = self._tar_hash
        if total is None:
            total = hashlib.sha256()
            for piece in self.files.tar_members():
                total.update(build_context.encode_for_digest(piece))
        total.update(self.files.ending)
        return total.hexdigest()

    def _scan(self, cache: DigestCache | None) -> int:
        """Note all members, and return the size of their data."""
        linked: Linked = {}
        size = 0
        for name, is_regular in self.files.walk():
            if cache and is_regular:
                size += self._recall_or_read(name, cache, linked)
            else:
                size += self._read(name, is_regular, linked)
        return size

    def _recall_or_read(self, name: str, cache: DigestCache, linked: Linked) -> int:
        path = self.files.prefix + name
        info = os.lstat(path)
        if info.st_nlink > 1:  # its member depends on which other names the context has
            return self._read(name, True, linked)
        if digest := cache.find(name, info):
            self._note(name, digest, info.st_mode)
            return info.st_size
        size = self._read(name, True, linked)
        if digest := self._digests.get(name):
            cache.add(name, info, path, digest)
        return size

    def _read(self, name: str, is_regular: bool, linked: Linked) -> int:
        size = 0
        for piece in self._fingerprint(self.files.member(name, is_regular, linked)):
            if isinstance(piece, Header):
                size = piece.size
            if self._tar_hash is not None:
                self._tar_hash.update(build_context.encode_for_digest(piece))
        return size

    def _fingerprint(self, member: Iterator[Piece]) -> Iterator[Piece]:
        """Yield the pieces of one member, and note its digest and fingerprint."""
        header = next(member, None)
        if not isinstance(header, Header):  # a socket or the like, which the tar leaves out
            return
        yield header
        own = hashlib.sha256(build_context.encode_for_digest(header))
        for piece in member:
            own.update(build_context.encode_for_digest(piece))
            yield piece
        self._note(header.name, own.digest(), header.mode)
        if header.type == tarfile.LNKTYPE:  # it has to follow each change of its target
            self._links[header.name] = header
            self._fingerprints[header.name] += self._fingerprints[header.linkname]

    def _note(self, name: str, digest: bytes, mode: int) -> None:
        self._digests[name] = digest
        # These two marks are no reason to build, but they matter for the node's copy.
        fingerprint = digest[:8].hex()
        if mode & stat.S_IWGRP:
            fingerprint += "w"
        if name in self.files.always:
            fingerprint += "a"
        self._fingerprints[name] = fingerprint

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
        packer = zlib.compressobj(1, wbits=zlib.MAX_WBITS | 16)
        for path in paths:
            member = iter([self._links[path]]) if path in self._links else files.tar_members([path])
            for piece in self._fingerprint(member):
                spool.write(packer.compress(build_context.encode_for_tar(piece)))
        spool.write(packer.compress(files.ending) + packer.flush())
        spool.seek(0)
        if self._fingerprints != before:  # a file has changed since the scan
            self.list_digest = hashlib.sha256(ascii(self._fingerprints).encode()).hexdigest()
        added = {self._fingerprints[path]: path for path in paths}
        added |= {name: name for name in files.more}
        removed = sorted(known.difference(self._fingerprints.values()))
        head = json.dumps({"Removed": removed, "Added": added}, ensure_ascii=False)
        return chain([f"{head}\n".encode()], iter(lambda: spool.read(build_context.CHUNK), b""))
