"""Runs the asynchronous tests of this directory in virtual time, except those marked `real_time`.

Property-based tests try the same examples in each run, and may be slow on a busy machine.
"""

import asyncio
import sys
from collections.abc import Callable, Mapping

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from tests.support.ci_sample import mark_further_seed
from tests.support.paths import ROOT
from tests.support.simulation.virtual_time import loop_factories

settings.register_profile("shoal", derandomize=True, deadline=None)
settings.load_profile("shoal")
# Hypothesis would parse all loaded modules for constants to try. That takes ten seconds, and makes
# a test's examples depend on which other tests have run.
providers.is_local_module_file = lambda _: False

# Files that take about five seconds or more, most because each test builds a cluster in memory.
# Checks of the manual and of the code's structure stay in `make test`.
SLOW = {
    ROOT / "tests/unit" / name
    for name in (
        "cli/commands/services/test_service_updates.py",
        "cli/commands/stacks/test_previews.py",
        "cli/commands/stacks/test_promotion.py",
        "cli/commands/stacks/test_removed_stacks.py",
        "cli/commands/stacks/test_shared_stacks.py",
        "cli/commands/stacks/test_stack_losses.py",
        "cli/commands/stacks/test_stack_notes.py",
        "cli/commands/stacks/test_stateful_services.py",
        "cli/commands/stacks/test_variable_changes.py",
        "cli/migrate/test_runner.py",
        "cli/project_paths/test_later_deployments.py",
        "cli/project_paths/test_volume_renames.py",
        "formats/test_release_data.py",
        "manager/access/test_derived_specs.py",
        "manager/acme/test_boulder.py",
        "manager/alerts/test_notifier.py",
        "manager/allocator/test_allocator_properties.py",
        "manager/backups/restore/test_front.py",
        "manager/backups/restore/test_lost_node.py",
        "manager/backups/restore/test_mixed_volumes.py",
        "manager/backups/restore/test_replicated_groups.py",
        "manager/backups/test_failures.py",
        "manager/backups/test_intervals.py",
        "manager/backups/test_runner.py",
        "manager/backups/test_shared_repository.py",
        "manager/diagnosis/test_kept_files.py",
        "manager/diagnosis/test_remedies.py",
        "manager/diagnosis/test_shortage_problems.py",
        "manager/diagnosis/test_stack_advice.py",
        "manager/diagnosis/test_unnamed_volumes.py",
        "manager/diagnosis/test_users_text.py",
        "manager/inspection/test_inspect_stack.py",
        "manager/inspection/test_overrides.py",
        "manager/volume_operations/test_reverts.py",
        "manager/volume_rules/test_homes.py",
        "manager/volume_rules/test_sharing.py",
        "node/api/access/test_template_budget.py",
        "node/listeners/test_client_limits.py",
        "worker/logdrivers/test_connection.py",
        "worker/network/controller/test_refusals.py",
        "worker/pressure/test_disk_policy.py",
        "worker/volumes/test_volume_drivers.py",
    )
}


def pytest_itemcollected(item: pytest.Item) -> None:
    mark_further_seed(item)
    if item.path in SLOW:
        item.add_marker("slow")


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    return loop_factories(item)


def pytest_runtest_logfinish() -> None:
    """Free the test's web applications, of which aiohttp would keep hundreds in a cache.

    Each API has 10,000 objects, so a full garbage collection would soon take seconds.
    """
    if web_app := sys.modules.get("aiohttp.web_app"):
        web_app._cached_build_middleware.cache_clear()
