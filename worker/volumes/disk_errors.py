"""Gives errors of the disk a text for the user."""

import contextlib
from collections.abc import Iterator

from common.errors import DISK_ERRORS, ShoalError


@contextlib.contextmanager
def translate_disk_errors(action: str) -> Iterator[None]:
    """Within this context, turn an error of the disk into a ShoalError.

    Its text says that `action`, such as "remove web", failed, and why.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in DISK_ERRORS:
            raise
        place = f": {error.filename}" if error.filename is not None else ""
        raise ShoalError(f"cannot {action}: {error.strerror}{place}") from error
