"""Collects all that is known to go wrong with a deployment, for its dry run.

Import it on first use: only managers need what it imports.
"""

import asyncio
import contextlib
from collections.abc import Sequence

from common.audit_context import current_audit_context
from common.cpu_offload import run_cpu_bound
from common.errors import Forbidden, Hidden, Invalid, ShoalError
from common.model.caller_context import acting_as, non_admin_caller
from common.model.deployment import DeploymentRequest, Loss
from common.model.node import Node
from common.model.stack import StackSpec
from manager.api.stack_validation import Accepted, Refused, validate_deployment
from manager.diagnosis import preflight
from manager.specs.host_paths import required_host_paths
from manager.volume_operations.host_path_query import query_host_paths
from node.api.cluster import spec_validation
from node.api.cluster.services import leading_manager
from node.api.cluster.version_checks import version_refusals
from node.api.server.daemon_interface import Backend


async def check_node_requirements(daemon: Backend, stack: StackSpec) -> preflight.PreflightReport:
    """Return what the nodes lack for `stack`."""
    manager, rows = leading_manager(daemon), []
    with acting_as(None):  # the tasks of all stacks take ports
        view = manager.store.view()
    nodes = view.find(Node)
    with contextlib.suppress(Invalid):  # invalid specs are refused with better messages
        paths = {path for spec in stack.services for path in required_host_paths(spec)}
        paths.update(*(preflight.bind_volume_paths(spec).values() for spec in stack.services))
        if paths and non_admin_caller() is None:  # only admins may query host paths
            with contextlib.suppress(Invalid):  # too many to ask for
                rows = await query_host_paths(manager.dispatcher.local_volumes, nodes, tuple(paths))
        steps = (len(stack.services) + 1) * (len(nodes) + 20)
        return await run_cpu_bound(steps, lambda: preflight.check_stack(view, stack, rows))
    return preflight.PreflightReport()


async def check_deployment(
    daemon: Backend, asked: DeploymentRequest
) -> tuple[preflight.PreflightReport, Sequence[Loss]]:
    """Like `check_node_requirements`, plus each error that would refuse it, or else its losses."""
    manager = leading_manager(daemon)
    api, now = manager.api, daemon.clock.now()
    result = await api.stacks.in_thread_if_large(
        asked.stack, lambda _: validate_deployment(manager.store, api, asked, now)
    )
    errors: list[str] = []
    if isinstance(result, Refused):
        errors += result.texts
        if isinstance(result.error, Forbidden | Hidden):  # the client will not send the request
            current_audit_context().refusal = result.error
    for spec in asked.stack.services:
        await asyncio.sleep(0)  # a stack can have thousands of services
        try:
            await spec_validation.check_service_specs([spec], daemon.config, api.services.get)
        except ShoalError as error:
            errors.append(str(error))
    if isinstance(result, Accepted) and not errors:
        errors += await version_refusals(daemon, manager, result.proposal.spec)
    found = await check_node_requirements(daemon, asked.stack)
    found.refusals[:0] = errors
    if isinstance(result, Refused) or found.refusals:
        return found, ()
    return found, result.losses
