"""Tests which shims a daemon updates."""

import pytest

from common.version import VERSION
from worker.runtime import shim_version
from worker.runtime.shim_version import UpgradeAction


@pytest.mark.parametrize(
    ("shim", "plan"),
    [
        ("0.10.0+a", UpgradeAction.KEEP),
        ("0.10.0+b", UpgradeAction.RENEW),  # a build with a developer's changes
        ("0.9.3+a", UpgradeAction.RENEW),
        ("0.11.0+b", UpgradeAction.KEEP),  # the node has returned to the previous release
        (None, UpgradeAction.REPLACE),  # release 0.1.0 sends no version
    ],
)
def test_the_shims_version_decides_whether_the_daemon_updates_it(
    shim: str | None, plan: UpgradeAction
) -> None:
    assert shim_version.choose_upgrade_action(shim, "0.10.0+a") is plan


def test_no_shim_is_updated_if_the_installed_version_is_unknown() -> None:
    assert shim_version.choose_upgrade_action("0.10.0+a", "") is UpgradeAction.KEEP


def test_the_version_of_the_installed_code_is_stable() -> None:
    name = shim_version.installed_version()
    assert name.startswith(f"{VERSION}+")
    assert name == shim_version.installed_version()
