"""Builds the web console's page before hatchling packs a wheel or a source archive."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ConsoleHook(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        script = Path(self.root, "console/build.sh")
        # A checkout has `make console`. A source archive has the built page instead of its sources.
        if version == "editable" or not script.exists():
            return
        if shutil.which("npm") is None:
            self.app.display_warning("warning: npm is missing, so the web console is not built")
            return
        subprocess.run(["bash", str(script)], check=True)
