"""Routes of /shoal/stacks: services, networks, secrets and configs that belong together.

Docker's API has no stacks: Docker's clients mark the objects of a stack with a label.
"""

import asyncio
import functools
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any

from aiohttp import web
from msgspec.structs import replace

from common.cpu_offload import run_cpu_bound
from common.docker.image_reference import is_shared_image
from common.errors import Conflict, Forbidden, Invalid, NotFound, NotSupported
from common.model.base import to_builtins
from common.model.caller_context import acting_as, non_admin_caller
from common.model.deployment import (
    RUNNING,
    DeploymentRequest,
    Loss,
    RollbackRequest,
    ServiceSelection,
)
from common.model.service import Service
from common.model.stack import StackObjectChange, StackSpec
from node.api.cluster import data_loss_warnings, spec_validation
from node.api.cluster.leader_routing import while_leading
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.api.server.streaming import JSON_LINES, stream_json_objects

if TYPE_CHECKING:
    from manager.deployments.describe import DeploymentInfo
    from manager.deployments.losses import Proposal
    from manager.store.store import Tx

_PROBE_S = 3.0  # a hung node delays the end of a deployment by so many seconds at most


class StackRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        one = "/shoal/stacks/{name}"
        return [
            Route("GET", "/shoal/stacks", self.list_stacks, on_leader=True, stale=True),
            Route("GET", one, self.inspect, on_leader=True, stale=True),
            Route("GET", f"{one}/decisions", self.list_decisions, on_leader=True),
            Route("POST", one, self.deploy, on_leader=True),
            Route("DELETE", one, self.remove, on_leader=True),
            # Not stale: clients wait for the outcome, and refuse to overtake other deployments.
            Route("GET", f"{one}/deployments", self.list_deployments, on_leader=True),
            Route(
                "GET",
                f"{one}/deployments/{{number}}",
                self.inspect_deployment,
                on_leader=True,
                endless=True,
            ),
            Route("POST", f"{one}/deployments", self.start_deployment, on_leader=True),
            Route("POST", f"{one}/rollback", self.roll_back, on_leader=True),
            Route("POST", f"{one}/stop", self.stop, on_leader=True),
            Route("POST", f"{one}/start", self.start, on_leader=True),
        ]

    async def list_stacks(self, request: web.Request) -> web.StreamResponse:
        return json_response(leading_manager(self._daemon).api.stacks.list(params.filters(request)))

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        stacks = leading_manager(self._daemon).api.stacks
        name = request.match_info["name"]
        if path := request.query.get("files"):
            return json_response(stacks.get_with_files(name, path))
        if not params.flag(request, "inputs"):
            return json_response(stacks.get(name))
        if params.flag(request, "removed") and (removed := stacks.get_removed(name)):
            return json_response(removed)
        if "deployment" not in request.query:
            return json_response(
                stacks.get_copyable_variables(name) or stacks.get_with_variables(name)
            )
        return json_response(stacks.get_earlier_release(name, _number(request.query["deployment"])))

    async def list_decisions(self, request: web.Request) -> web.StreamResponse:
        """Return what a stack remembers, and what was guessed for it."""
        from manager.inspection.inspect_stack import inspect_stack  # only managers need it

        manager = leading_manager(self._daemon)
        stack = manager.api.stacks.get(request.match_info["name"])
        view = manager.store.view()
        with acting_as(None):
            whole = manager.store.view()
        reports = dict(manager.resource_reports)
        steps = len(stack.source) + 500 * stack.services + 100 * len(reports)
        decisions = await run_cpu_bound(
            steps, lambda: inspect_stack(view, whole, stack.name, reports)
        )
        return json_response({"Name": stack.name, "Decisions": decisions})

    async def deploy(self, request: web.Request) -> web.StreamResponse:
        """Create or update a stack, so that it matches the request's body.

        Objects of the stack that are not in the body are removed, except with `prune=0`. With
        `dryRun`, only return the changes.
        """
        spec = await params.read_body(request, StackSpec)
        await _check(self._daemon, request, spec)
        api, prune = leading_manager(self._daemon).api, params.flag(request, "prune", default=True)
        prepared = await api.stacks.in_thread_if_large(spec, api.deployments.prepare_at_once)
        await _check_versions(self._daemon, prepared)
        if not params.strict_flag(request, "dryRun"):
            before = leading_manager(self._daemon).store.view()
            done = await api.deployments.deploy_at_once(prepared, prune=prune)
            ids = [part.id for part in done if part.kind == "service" and part.action != "remove"]
            warnings: list[str] = []
            for id in ids:
                await asyncio.sleep(0)  # a stack can have thousands of services
                warnings += api.services.warnings(id)
            warnings += api.services.exposure_warnings(before, ids)
            warnings = await self._with_data_warnings(warnings, prepared, is_deployment=False)
            return json_response({"Parts": done, "Warnings": warnings or None})
        return json_response(
            await self._plan(
                lambda tx: api.stacks.write_objects(tx, prepared, prune=prune),
                prepared,
                lists_losses=False,
            )
        )

    async def _with_data_warnings(
        self, warnings: Sequence[str], spec: StackSpec, *, is_deployment: bool = True
    ) -> list[str]:
        more = await data_loss_warnings.warnings_before_start(
            self._daemon, spec, is_deployment=is_deployment
        )
        return list(dict.fromkeys([*warnings, *more]))

    async def _plan(
        self,
        change: Callable[["Tx"], Sequence[StackObjectChange]],
        spec: StackSpec | None = None,
        *,
        lists_losses: bool = True,
    ) -> dict[str, Any]:
        from manager.api import service_warnings

        parts: list[StackObjectChange] = []
        planner = leading_manager(self._daemon).api.planner
        warn = service_warnings.for_deployment(spec) if lists_losses else None
        plan = await planner.plan(lambda tx: parts.extend(change(tx)), warn)
        warnings: Sequence[str] = plan.warnings
        if spec:
            warnings = await self._with_data_warnings(warnings, spec, is_deployment=lists_losses)
        shown = to_builtins(replace(plan, warnings=()))
        return {"Parts": parts, "Plan": shown, "Warnings": warnings}

    async def _review(self, proposal: "Proposal") -> dict[str, Any]:
        """Return the plan and the losses of a deployment or a rollback.

        For a new stack, also return its decisions.
        """
        from manager.deployments import unchecked_releases, volume_renewal
        from manager.inspection.inspect_stack import inspect_stack  # only managers need it
        from manager.queries.stacks import stack_names, stack_objects

        manager = leading_manager(self._daemon)
        deployments = manager.api.deployments
        name = proposal.spec.name
        before = manager.store.view()
        is_new = name not in stack_names(before)
        more_warnings: list[str] = []
        losses: list[Loss] = []
        of_new_stack: dict[str, object] = {}

        def change(tx: "Tx") -> Sequence[StackObjectChange]:
            result = deployments.dry_run(tx, proposal)
            losses.extend(result.losses)
            services = stack_objects(tx, name, Service)
            to = proposal.target.number if proposal.target else 0
            more_warnings.extend(volume_renewal.warnings(before, proposal.request, services, to))
            if proposal.target is None:
                seen = manager.store.visible_view(tx)
                more_warnings.extend(unchecked_releases.warnings(seen, proposal.spec, is_plan=True))
            if is_new:
                visible = manager.store.visible_view(tx)
                of_new_stack["Decisions"] = inspect_stack(visible, tx, name, {})
            return result.parts

        plan = await self._plan(change, proposal.spec if proposal.target is None else None)
        plan["Warnings"] = [*plan["Warnings"], *more_warnings]
        return plan | {"Losses": _to_json(losses)} | of_new_stack

    async def _prepare(self, request: web.Request, asked: DeploymentRequest) -> "Proposal":
        await _check(self._daemon, request, asked.stack)
        api = leading_manager(self._daemon).api
        return await api.stacks.in_thread_if_large(
            asked.stack, lambda _: api.deployments.prepare(asked)
        )

    async def list_deployments(self, request: web.Request) -> web.StreamResponse:
        """List the deployments of a stack, newest first."""
        name, api = request.match_info["name"], leading_manager(self._daemon).api
        if (caller := non_admin_caller()) and not caller.can_access_stack(name):
            raise NotFound(f"stack {name[:80]} not found")
        history = await api.deployments.history(name)
        if params.strict_flag(request, "checkImages"):
            lost = await self._without_images(api.deployments.images_by_deployment(name))
            history = replace(history, without_images=lost)
        return json_response(history)

    async def _without_images(self, images: dict[int, set[str]]) -> tuple[int, ...]:
        """Return the numbers of the deployments with a built image that no node has any more."""
        wanted = set(filter(is_shared_image, set[str]().union(*images.values())))
        if not wanted or (member := self._daemon.swarm.member) is None:
            return ()
        lost = await member.images.lost_images(leading_manager(self._daemon), wanted)
        return tuple(number for number, needed in images.items() if needed & lost)

    async def inspect_deployment(self, request: web.Request) -> web.StreamResponse:
        """Return a deployment. With `follow`, send it in a line after each change, until it ends.

        The lines end earlier if this manager stops leading, or the stack is removed.
        """
        from manager.deployments.progress_stream import stream_progress  # only managers need it

        name = request.match_info["name"]
        number = _number(request.match_info["number"])
        manager = leading_manager(self._daemon)
        look = functools.partial(manager.api.deployments.get, name, number)
        if not params.strict_flag(request, "follow"):
            return json_response(await self._with_warnings(await look()))
        await manager.catch_up()  # a new leader may not have applied the deployment yet
        first = await look()

        async def reports() -> AsyncGenerator[object, None]:
            async with aclosing(stream_progress(first, look, self._daemon.clock)) as states:
                async for state in states:
                    yield await self._with_warnings(state)

        return await stream_json_objects(request, while_leading(manager, reports()), JSON_LINES)

    async def _with_warnings(self, found: "DeploymentInfo") -> object:
        # Imported on first use, because only managers need it.
        from manager.diagnosis.redis_advice import announce_warnings
        from manager.verdicts.front_proofs import gap_warnings

        deployments = leading_manager(self._daemon).api.deployments
        # Some images are only known once their tasks have containers.
        names = [one.name for one in found.services if found.state != RUNNING]
        warnings = await data_loss_warnings.warnings_after_start(self._daemon, names)
        warnings += deployments.absent_node_warnings(names) if names else ()
        if found.state != RUNNING:
            changed = [service.name for service in found.services if service.is_changed]
            warnings += deployments.ignored_check_warnings(changed)
            warnings += deployments.closed_port_warnings(changed)
            view = leading_manager(self._daemon).store.view()
            services = [one for name in names for one in view.find(Service, name=name)]
            warnings += await self._path_warnings(services, changed)
            warnings += announce_warnings(view, services, changed)
            if monitor := leading_manager(self._daemon).route_monitor:
                warnings += gap_warnings(view, changed, monitor.front_gaps)
        return to_builtins(found) | {"Warnings": warnings}

    async def _path_warnings(self, services: Sequence[Service], changed: list[str]) -> list[str]:
        """Try the tunnels first: a quick deployment may have been the first to need them."""
        from manager.diagnosis.connectivity_problems import path_warnings, tunnels_to_probe

        manager = leading_manager(self._daemon)
        new = [service for service in services if service.spec.name in changed]
        reports = {}
        if peers := tunnels_to_probe(manager.store.view(), new):
            with suppress(TimeoutError):
                async with asyncio.timeout(_PROBE_S):
                    reports = await manager.dispatcher.paths.probe_now(peers)
        return path_warnings(manager.store.view(), services, reports)

    async def start_deployment(self, request: web.Request) -> web.StreamResponse:
        """Start a deployment, which the leader takes to its end. With `dryRun`, only plan it."""
        asked = await params.read_body(request, DeploymentRequest)
        if params.strict_flag(request, "dryRun"):
            return json_response(await self._dry_run(request, asked))
        if params.strict_flag(request, "checkOnly"):
            raise Invalid("checkOnly can only be used with dryRun")
        proposal = await self._prepare(request, asked)
        await _check_versions(self._daemon, proposal.spec)
        started = await leading_manager(self._daemon).api.deployments.deploy(proposal)
        warnings = await self._with_data_warnings(started.warnings, proposal.spec)
        return json_response(replace(started, warnings=tuple(warnings)))

    async def _dry_run(self, request: web.Request, asked: DeploymentRequest) -> dict[str, Any]:
        """Return the plan and the known problems of a deployment; with `checkOnly`, no plan."""
        from manager.deployments import file_conflicts
        from node.api.cluster import stack_preflight, version_checks

        _check_name(request, asked.stack)
        manager = leading_manager(self._daemon)
        if params.strict_flag(request, "checkOnly"):
            found, losses = await stack_preflight.check_deployment(self._daemon, asked)
            return {
                "Problems": found.errors,
                "IsRefused": bool(found.refusals),
                "Risks": found.risks,
                "Losses": _to_json(losses),
            }
        try:
            proposal = await self._prepare(request, asked)
            plan = await self._review(proposal)
        except (Invalid, NotFound, NotSupported, Conflict, Forbidden) as error:
            found, _ = await stack_preflight.check_deployment(self._daemon, asked)
            if any(text.startswith(str(error)) for text in found.errors):
                error.args = ("\n".join(found.errors),)
            raise
        spec = proposal.spec
        found = await stack_preflight.check_node_requirements(self._daemon, spec)
        found.refusals += await version_checks.version_refusals(self._daemon, manager, spec)
        conflicts = file_conflicts.warnings(manager.store.view(), spec.name)
        return plan | {
            "Warnings": [*plan["Warnings"], *found.risks, *conflicts],
            "Problems": found.errors,
        }

    async def roll_back(self, request: web.Request) -> web.StreamResponse:
        """Start a deployment with the specs of an earlier one. With `dryRun`, only plan it."""
        name = request.match_info["name"]
        asked = await params.read_body(request, RollbackRequest)
        if asked.stack is not None:
            await _check(self._daemon, request, asked.stack)
        api = leading_manager(self._daemon).api
        deployments = api.deployments
        number = deployments.rollback_number(name, asked)
        images = deployments.images_by_deployment(name).get(number, set())
        if await self._without_images({number: images}):
            raise Invalid(
                f"no rollback to deployment {number} is possible, because no node has its built "
                "images any more; nothing was changed. Deploy that version's files again instead"
            )
        if not params.strict_flag(request, "dryRun"):
            return json_response(await deployments.roll_back(name, asked))
        proposal = await deployments.prepare_rollback(name, asked)
        if not params.strict_flag(request, "checkOnly"):
            return json_response(await self._review(proposal))
        losses = await api.stacks.in_thread_if_large(
            proposal.spec, lambda _: deployments.list_losses(proposal)
        )
        return json_response({"Losses": _to_json(losses)})

    async def stop(self, request: web.Request) -> web.StreamResponse:
        """Stop the `Services` of the body, or all. This does not wait for their tasks."""
        asked = await params.read_body(request, ServiceSelection)
        stops = leading_manager(self._daemon).api.stops
        return json_response(await stops.stop(request.match_info["name"], asked.services))

    async def start(self, request: web.Request) -> web.StreamResponse:
        asked = await params.read_body(request, ServiceSelection)
        stops = leading_manager(self._daemon).api.stops
        name = request.match_info["name"]
        return json_response(await stops.start(name, asked.services, no_deps=asked.no_deps))

    async def remove(self, request: web.Request) -> web.StreamResponse:
        stacks = leading_manager(self._daemon).api.stacks
        name = request.match_info["name"]
        answer: dict[str, object] = {"Parts": await stacks.remove(name)}
        if (removed := stacks.get_removed(name)) is not None and removed.leftover is not None:
            answer["KeepsVariables"] = True
        if dumps := stacks.list_outdated_dumps(name):
            answer["OutdatedDumps"] = dumps
        return json_response(answer)


def _to_json(losses: Sequence[Loss]) -> list[dict[str, str]]:
    return [loss.to_json() for loss in losses]


def _number(text: str) -> int:
    if not text.isdecimal() or len(text) > 18:
        raise Invalid(f"deployment {text[:80]!r} is not a number")
    return int(text)


def _check_name(request: web.Request, spec: StackSpec) -> None:
    name = request.match_info["name"]
    if (caller := non_admin_caller()) and not caller.can_access_stack(name):
        raise Forbidden(f"{caller.permission_summary}, not {name[:80]}")
    if spec.name != name:
        raise Invalid(
            f"Name = {spec.name!r} in the body does not match the stack {name} in the path"
        )


async def _check_versions(daemon: Backend, prepared: StackSpec) -> None:
    from node.api.cluster import version_checks  # only managers need it

    await version_checks.check_versions(daemon, leading_manager(daemon), prepared)


async def _check(daemon: Backend, request: web.Request, spec: StackSpec) -> None:
    _check_name(request, spec)
    find = leading_manager(daemon).api.services.get
    await spec_validation.check_service_specs(spec.services, daemon.config, find)
