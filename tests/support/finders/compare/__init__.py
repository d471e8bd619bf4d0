"""Finds faults by comparing Shoal with Docker Engine."""

from typing import Any

from tests.support.finders.compare import builds, command_lines, commands, projects
from tests.support.paths import DATA

KINDS: dict[str, Any] = {
    "builds": builds,
    "run": commands.Kind(command_lines.run),
    "sequences": commands.Kind(command_lines.sequence),
    "services": commands.Kind(command_lines.service),
    "projects": projects,
}
# KIND.jsonl has a case and Docker's answer on each line. Their tests need no dockerd.
RECORDED = DATA / "compare"
