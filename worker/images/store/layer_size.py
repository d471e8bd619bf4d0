"""Stores the size of an unpacked layer in a file, and measures the layer if the file is corrupt.

The file is named `size`. It contains a line of `number % 61 + 1` spaces, and then the number. So a
changed digit is always noticed, and a shortened file nearly always. Releases before 0.2.0 wrote
only the number, but can also read a file with spaces. Call the functions of this module in a
thread: they block.
"""

import contextlib
import logging
import os
from pathlib import Path

from common.disk import atomic_files
from common.disk.disk_usage import disk_usage

NAME = "size"
_CHECK = 61  # a prime number, so that a changed digit always changes the remainder

log = logging.getLogger(__name__)


def encode_size_file(size: int) -> str:
    return f"{' ' * (size % _CHECK + 1)}\n{size}"


def decode_size_file(text: str) -> int:
    """Return the size in `text`, the content of a layer's file named `size`.

    Raises ValueError if the text is corrupt.
    """
    digits = text.strip()
    if digits.isascii() and digits.isdigit():
        size = int(digits)
        if text in (digits, encode_size_file(size)):
            return size
    raise ValueError("it has no size" if text else "it is empty")


def read_layer_size(layer: str) -> int:
    """Return the total size of a layer's files, from its file named `size`.

    If this file cannot be read, the layer is measured. A corrupt or missing file is written again.
    """
    try:
        return decode_size_file(_read(f"{layer}/{NAME}"))
    except (FileNotFoundError, ValueError) as error:
        path = Path(layer, NAME)
        size = disk_usage(path.with_name("fs"))
        log.warning("%s is damaged or missing (%s); the layer was measured again", path, error)
        with contextlib.suppress(OSError):  # if the disk is full, the next start measures it again
            atomic_files.replace(path, encode_size_file(size).encode(), sync=False)
    except OSError as error:  # keep the file, because it may be readable later
        size = disk_usage(Path(layer, "fs"))
        log.warning("cannot read the size of layer %s (%s); it was measured", layer, error)
    return size


def _read(path: str) -> str:
    """Return the text of a short file.

    This is faster than `open`, which matters with thousands of layers.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(descriptor, 1000).decode("latin-1")
    finally:
        os.close(descriptor)
