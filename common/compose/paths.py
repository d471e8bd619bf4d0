"""Resolves paths in compose files, which are relative to the project's directory."""

import os.path
from pathlib import Path
from typing import NamedTuple

from common.compose.yaml_document import InterpolatedString, inherit_unset_variables
from common.errors import Invalid


class RelativeBindSource(InterpolatedString):
    """The text of a mount whose source was written as a relative path. It begins with `source`."""

    source = ""  # absolute, unless the compose file has no directory
    written = ""

    def relative_to(self, root: Path) -> str:
        """Return the form of the source that is the same in every checkout of the project."""
        is_final = self.written.startswith("~") or not os.path.isabs(self.source)
        return normalize_relative_path(
            self.written if is_final else os.path.relpath(self.source, root)
        )


def normalize_relative_path(text: str) -> str:
    """Return the shortest form of a relative path that begins with ., .. or ~."""
    if text == "~" or text.startswith("~/"):
        return f"~/{os.path.normpath('./' + text[2:])}".removesuffix("/.")
    text = os.path.normpath(text)
    return text if text.partition("/")[0] in (".", "..") else f"./{text}"


class PathResolver(NamedTuple):
    """The directory to which paths are relative, and the home directory that ~ stands for."""

    path: Path
    home: str = ""
    exists: bool = True  # False: the compose file is only a text, as in the console

    def resolve_bind_source(self, text: str, rest: str = "") -> str:
        """Return the source of a service's bind mount as an absolute path, followed by `rest`."""
        if not text or os.path.isabs(text):
            return inherit_unset_variables(text, self.absolute(text) + rest)
        source = str(self.absolute(text)) if self.exists else normalize_relative_path(text)
        found = RelativeBindSource(source + rest)
        found.source, found.written = source, str(text)
        found.unset = text.unset if isinstance(text, InterpolatedString) else ()
        return found

    def resolve_volume_device(self, text: str) -> str:
        """Return the directory that a volume binds as an absolute path. Raises Invalid."""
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
            text = inherit_unset_variables(text, self.home + text[1:])
        return inherit_unset_variables(text, os.path.normpath(self.path / text))
