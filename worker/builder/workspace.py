"""Creates the folder for the temporary files of one build."""

import tempfile
from pathlib import Path

from common.disk.remove_tree import remove_tree


class Workspace:
    """A folder for the temporary files of one build, created in the folder `parent`.

    If the daemon is killed during the build, the next daemon removes the folder.
    """

    def __init__(self, parent: Path) -> None:
        self.folder = Path(tempfile.mkdtemp(dir=parent))

    def new(self) -> Path:
        """Return a new folder."""
        return Path(tempfile.mkdtemp(dir=self.folder))

    def file(self, text: str) -> Path:
        """Return the path of a new executable file with this text."""
        path = self.new() / "file"
        path.write_text(text)
        path.chmod(0o755)
        return path

    def remove(self) -> None:
        remove_tree(self.folder)
