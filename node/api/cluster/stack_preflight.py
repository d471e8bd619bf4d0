"""Collects all that is known to go wrong with a deployment, for its dry run.

Import it on first use: only managers need what it imports.
"""

import asyncio
import contextlib

from common.apart import calculate
from common.audit_trail import current_trail
from common.errors import Forbidden, Hidden, Invalid, ShoalError
from common.model.caller import acting_as, restricted_caller
from common.model.deployment import DeploymentRequest
from common.model.node import Node
from common.model.stack import StackSpec
from manager.api.stack_refusals import list_refusals
from manager.diagnosis import preflight
from manager.local_volumes.host_paths import ask_nodes
from node.api.cluster import node_checks
from node.api.cluster.services import leading_manager
from node.api.server.backend import Backend


async def examine(daemon: Backend, stack: StackSpec) -> preflight.Findings:
    """Return what the nodes lack for `stack`."""
    manager, rows = leading_manager(daemon), []
    with acting_as(None):  # the tasks of all stacks take ports
        view = manager.store.view()
    nodes = view.find(Node)
    with contextlib.suppress(Invalid):  # invalid specs are refused with better messages
        paths = {path for spec in stack.services for path in preflight.needed_paths(spec)}
        paths.update(*(preflight.bound_directories(spec).values() for spec in stack.services))
        if paths and restricted_caller() is None:  # others may not look at a node's files
            with contextlib.suppress(Invalid):  # too many to ask for
                rows = await ask_nodes(manager.dispatcher.local_volumes, nodes, tuple(paths))
        steps = (len(stack.services) + 1) * (len(nodes) + 20)
        return await calculate(steps, lambda: preflight.examine(view, stack, rows))
    return preflight.Findings()


async def check(daemon: Backend, asked: DeploymentRequest) -> preflight.Findings:
    """Like `examine`, but also with each error for which the request would be refused."""
    manager = leading_manager(daemon)
    api, now = manager.api, daemon.clock.now()
    first, errors = await api.stacks.calculated(
        asked.stack, lambda _: list_refusals(manager.store, api, asked, now)
    )
    if isinstance(first, Forbidden | Hidden):  # the client will not send the real request
        current_trail().refusal = first
    for spec in asked.stack.services:
        await asyncio.sleep(0)  # a stack can have thousands of services
        try:
            await node_checks.check_services([spec], daemon.config, api.services.get)
        except ShoalError as error:
            errors.append(str(error))
    found = await examine(daemon, asked.stack)
    found.refusals[:0] = errors
    return found
