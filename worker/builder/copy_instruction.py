"""Writes the layer of a COPY or ADD.

Its functions block: call them in a thread.

The rules are Docker's:

- If a source is a directory, its content is copied.
- If the target is a directory or ends with a slash, files are copied into it under their own names.
  Several files need such a target.
- A directory that already exists below the target gets the mode and owner of the copied directory,
  or those of --chmod and --chown. The target itself keeps its mode and owner, and so does a
  directory that is only on the way to the selected files.
"""

import contextlib
import posixpath
import stat
from collections.abc import Sequence
from pathlib import Path

from common.errors import Invalid
from worker.builder.chmod_flag import parent_directory_mode, parse_chmod
from worker.builder.copy_sources import CopySource, walk_source
from worker.builder.file_tree import EntryHash, FileEntry, open_entry, open_file
from worker.builder.layer_parts import IndexedTarWriter
from worker.builder.layer_writer import LayerWriter, is_archive
from worker.dockerfile.instructions import Copy
from worker.engine.filesystem.tar_extractor import FileOwner, resolve_owner
from worker.engine.filesystem.tar_writer import open_tar_writer


def write_copy_layer(
    path: Path,
    image: int,
    found: Sequence[CopySource],
    do: Copy,
    target: str,
    now: int,
    files: EntryHash | None = None,
) -> IndexedTarWriter:
    """Write the layer of a COPY or ADD to the file `path`, and return its index. Raises Invalid.

    `image`: file descriptor of the root directory of the unfinished image. `files` gets each entry
    that is copied.
    """
    owner = resolve_chown(image, do.owner) if do.owner else None
    with path.open("wb") as out:
        tar = IndexedTarWriter(out)
        writer = LayerWriter(image, tar, now, owner, parse_chmod(do.mode))
        several = len(found) + len(do.inline) > 1
        if found and not (do.inline or do.parents):
            _copy_time(writer, found[-1], do, target)
        for source in found:
            writer.reset_hard_links()
            _write_source(writer, source, do, target, several, files)
        for text in do.inline:
            writer.add_heredoc(
                text.content.encode(), *_place(writer, do, target, several, text.name)
            )
        tar.close()
    return tar


def _copy_time(writer: LayerWriter, source: CopySource, do: Copy, target: str) -> None:
    """Give the directory `target` the modification time of `source`, if `source` is a directory."""
    with open_entry(source.root, source.path) as top:
        if top.is_directory:
            writer.ensure_directory(
                target, modified=top.info.st_mtime, mode=parent_directory_mode(do.mode)
            )


def _place(writer: LayerWriter, do: Copy, target: str, several: bool, name: str) -> tuple[str, str]:
    """Create the directory for the copy of the file `name`. Return it and the copy's name."""
    if not _is_into(writer, do, target, several):
        target, _, name = writer.resolve_path(target).rpartition("/")
    return writer.ensure_directory(target, mode=parent_directory_mode(do.mode)), name


def _is_into(writer: LayerWriter, do: Copy, target: str, several: bool) -> bool:
    """Whether `target` is the directory for the copied file, and not the path of the copy itself.

    Raises Invalid if there are several sources, but `target` is not a directory.
    """
    if target.endswith("/") or do.parents or writer.is_directory(target):
        return True
    if several:
        raise Invalid(
            f"When using {'ADD' if do.add else 'COPY'} with more than one source file, the "
            "destination must be a directory and end with a /"
        )
    return False


def write_mkdir_layer(path: Path, image: int, wanted: Sequence[str], owner: str, now: int) -> None:
    """Write a layer with the directories in `wanted` that are missing in the image."""
    with path.open("wb") as out, open_tar_writer(out) as tar:
        account = None
        with contextlib.suppress(Invalid):  # the user does not exist yet; a later RUN may create it
            account = resolve_chown(image, owner) if owner else None
        writer = LayerWriter(image, tar, now, account, None)
        for directory in wanted:
            if not writer.is_directory(directory):
                writer.ensure_directory(posixpath.normpath(f"/{directory}"))


def _write_source(
    writer: LayerWriter,
    source: CopySource,
    do: Copy,
    target: str,
    several: bool,
    files: EntryHash | None,
) -> None:
    with open_entry(source.root, source.path) as top:
        places: dict[str, str] = {}  # where the source's directories are in the image
        entries = walk_source(source, top, do)
        for entry in entries if files is None else map(files.add, entries):
            above, _, name = entry.path.rpartition("/")
            if not top.is_directory:
                if not (source.packed and _unpack(writer, top, target)):
                    writer.add_file(top, *_place(writer, do, target, several, source.name))
            elif not entry.path:
                places[""] = writer.ensure_directory(target, mode=parent_directory_mode(do.mode))
            elif entry.is_directory:
                places[entry.path] = writer.add_directory(entry, places[above], name)
            else:
                writer.add_file(entry, places[above], name)


def _unpack(writer: LayerWriter, entry: FileEntry, target: str) -> bool:
    """Unpack a file into `target` if it is an archive, and return whether it is."""
    if not stat.S_ISREG(entry.info.st_mode):  # opening a pipe would never end
        return False
    with open_file(entry.fd) as file:
        if not is_archive(file):
            return False
        writer.unpack_archive(file, entry.info.st_size, writer.ensure_directory(target))
    return True


def flags_cache_key(do: Copy) -> str:
    """Return the flags of a COPY or ADD that change the layer, as a text for the build cache."""
    given = {"chown": do.owner, "chmod": do.mode}
    named = "".join(f"--{name}={value} " for name, value in given.items() if value)
    named += "".join(f"--exclude={pattern} " for pattern in do.exclude)
    unpack = "" if do.unpack is None else f"--unpack={str(do.unpack).lower()} "
    return f"{named}{'--parents ' * do.parents}{unpack}"


def resolve_chown(image: int, text: str) -> FileOwner:
    """Return the owner for `--chown`. Raises Invalid.

    Names other than root are looked up in the image. A single number is the id of both the user
    and the group.
    """
    text = ":".join("0" if name == "root" else name for name in text.split(":"))
    return resolve_owner(image, f"{text}:{text}" if text.isdecimal() else text)
