"""Creates the directory for the temporary files of one build."""

import tempfile
from pathlib import Path

from common.disk.remove_tree import remove_tree


class BuildTempDir:
    """A directory for the temporary files of one build, created in the directory `parent`.

    If the daemon is killed during the build, the next daemon removes the directory.
    """

    def __init__(self, parent: Path) -> None:
        self.directory = Path(tempfile.mkdtemp(dir=parent))

    def create_directory(self) -> Path:
        """Return a new directory."""
        return Path(tempfile.mkdtemp(dir=self.directory))

    def create_script(self, text: str) -> Path:
        """Return the path of a new executable file with this text."""
        path = self.create_directory() / "file"
        path.write_text(text)
        path.chmod(0o755)
        return path

    def remove(self) -> None:
        remove_tree(self.directory)
