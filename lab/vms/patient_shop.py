"""Extends the deadlines of `examples/shop` by the same factor as those of the lab.

While an emulated machine starts three replicas of the app, one request can take longer than the
app waits for its database. On real machines, the factor is 1.
"""

import shutil
from pathlib import Path
from typing import Any

from lab.api import patience
from lab.namespaces import LabError
from lab.vm.vm_image import PROJECT

_APP_TIMEOUT_S = 10
_STOP_GRACE_S = 10
_LOOKUP_S = 5  # glibc's default for each of two attempts; it takes 30 s at most
_HEALTH_CHECK_S = {"start_interval": 0.5, "interval": 10, "timeout": 15, "start_period": 120}


def copy_to(directory: Path) -> None:
    """Copy the shop, with an app that waits longer for its databases. Raises LabError."""
    shutil.copytree(PROJECT / "examples/shop", directory, dirs_exist_ok=True)
    storage = directory / "app/storage.py"
    code = storage.read_text()
    usual = f"TIMEOUT_S = {_APP_TIMEOUT_S}\n"
    if usual not in code:
        raise LabError(f"the shop's storage.py has no line {usual.strip()}")
    storage.write_text(code.replace(usual, f"TIMEOUT_S = {_APP_TIMEOUT_S * patience():.0f}\n"))


def overrides() -> dict[str, dict[str, Any]]:
    """Return the `services` of a compose file that follows the shop's own."""
    checks = {key: f"{s * patience():g}s" for key, s in _HEALTH_CHECK_S.items()}
    checked = {"healthcheck": checks}
    app = {
        "dns_opt": [f"timeout:{_LOOKUP_S * patience():.0f}"],
        "stop_grace_period": f"{_STOP_GRACE_S * patience():g}s",
    }
    return dict.fromkeys(("web", "db", "redis"), checked) | {"app": checked | app}
