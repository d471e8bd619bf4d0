"""Resolves paths in compose files, which are relative to the project's directory."""

import os.path
from pathlib import Path
from typing import NamedTuple

from common.compose.document import refilled
from common.errors import Invalid


class Directory(NamedTuple):
    """The directory to which paths are relative, and the home directory that ~ stands for."""

    path: Path
    home: str = ""
    exists: bool = True  # False: the compose file is only a text, as in the console

    def mounted(self, text: str) -> str:
        """Return the source of a bind mount as an absolute path. Raises Invalid."""
        if text and not self.exists and not os.path.isabs(text):
            raise Invalid(
                f'cannot mount "{text}": this compose file has no directory; use an absolute path '
                "on the nodes, or a named volume"
            )
        return self.absolute(text)

    def absolute(self, text: str) -> str:
        """Return the path `text` as an absolute path. An empty path stays empty.

        Symbolic links are kept, because they can have other targets on other nodes.
        """
        if not text:
            return text
        if self.home and (text == "~" or text.startswith("~/")):
            text = refilled(text, self.home + text[1:])
        return refilled(text, os.path.normpath(self.path / text))
