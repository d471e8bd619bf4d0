"""The files that all replicas of the app share with the worker, in the volume `uploads`."""

import os
import tempfile
from pathlib import Path

UPLOADS = Path("/uploads")


def store(path: Path, data: bytes) -> None:
    """Write a new file to disk. Other containers see all of it or nothing.

    Raises OSError, such as FileExistsError if the file exists with other data.
    """
    with tempfile.NamedTemporaryFile(dir=UPLOADS) as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
        try:
            os.link(file.name, path)
        except FileExistsError:
            if path.read_bytes() != data:
                raise
    directory = os.open(UPLOADS, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
