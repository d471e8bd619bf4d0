"""Lists all reasons for which a stack is refused, where a transaction stops at the first.

It has no rules of its own: it rehearses each part of the stack alone, on a copy of the store.
"""

import contextlib
import datetime as dt
import random
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.compose.stack_labels import PULL_POLICY, PULLED_AT
from common.errors import Forbidden, NotFound, ShoalError, suppressing_contextmanager
from common.ids import IdGenerator
from common.model.access_control import ImageAccessUnverified
from common.model.caller_context import acting_as, non_admin_caller
from common.model.deployment import DeploymentRequest, Loss
from common.model.extension_labels import SOURCES
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from common.model.task import Placement
from manager.access import quotas, spec_allow_list
from manager.access.authorization import authorize_new_names
from manager.access.stack_ownership import admin_only_error
from manager.api.api import Api
from manager.api.stacks import Stacks, put_service, remove_stack_object
from manager.deployments.contents import spec_image
from manager.deployments.losses import Proposal
from manager.orchestrator import service_conflicts
from manager.queries.stacks import stack_objects
from manager.store.change import PROVISIONAL
from manager.store.store import Store
from manager.store.view import Tx, View

_TRIALS_MAX = 20  # for the ports, networks, secrets or configs of one service
_ERRORS_MAX = 50


class Accepted(NamedTuple):
    """A deployment that would start once its `losses` are confirmed."""

    proposal: Proposal
    losses: Sequence[Loss]


class Refused(NamedTuple):
    """The first error of a deployment, and the texts of all."""

    error: ShoalError
    texts: Sequence[str]


def validate_deployment(
    store: Store, api: Api, asked: DeploymentRequest, now: dt.datetime
) -> Accepted | Refused:
    """Rehearse a deployment with the rights of its sender. Its images need not exist."""
    with acting_as(None):
        view = store.view()
    deployments = api.deployments
    spec = asked.stack
    try:
        quotas.check_service_count(view, spec)
    except Forbidden as error:  # a search for further errors would take as long as the rehearsal
        return Refused(error, [str(error)])
    if non_admin_caller() is not None:
        spec = _with_deployed_images(view, spec)
    try:
        judged = deployments.prepare(replace(asked, stack=spec))
        # The deployment itself has the real images, and their credentials.
        with contextlib.suppress(ImageAccessUnverified):
            run = store.run_authorized(lambda tx: deployments.dry_run(tx, judged), _copy(view, now))
            if spec == asked.stack:
                return Accepted(judged, run.losses)
        # The losses depend on the real images.
        proposal = judged if spec == asked.stack else deployments.prepare(asked)
        return Accepted(proposal, deployments.list_losses(proposal))
    except ShoalError as error:
        others = _of_parts(_copy(view, now), api.stacks, spec, prune=asked.prune)
        # A part's error may be the same one with a remedy.
        is_listed = any(text.startswith(str(error)) for text in others)
        return Refused(error, others if is_listed else [str(error), *others])


def _with_deployed_images(view: View, stack: StackSpec) -> StackSpec:
    """Assume that no image changes: a role may keep a service that only an admin may change."""
    deployed = {one.spec.name: one.spec for one in stack_objects(view, stack.name, Service)}

    def keep_image(spec: ServiceSpec) -> ServiceSpec:
        template, old = spec.task_template, deployed.get(spec.name)
        if old is None or template.container_spec is None:
            return spec
        container = replace(template.container_spec, image=spec_image(old))
        placement, before = template.placement, old.task_template.placement
        if before is not None and before.platforms:
            placement = replace(placement or Placement(), platforms=before.platforms)
        of_image = old.labels.keys() & {SOURCES, PULL_POLICY, PULLED_AT}
        kept = {name: old.labels[name] for name in of_image}
        template = replace(template, container_spec=container, placement=placement)
        return replace(spec, labels=spec.labels | kept, task_template=template)

    return replace(stack, services=tuple(map(keep_image, stack.services)))


def _copy(view: View, now: dt.datetime) -> Tx:
    return Tx(view.fork(), view.version, now, PROVISIONAL)


def _of_parts(tx: Tx, stacks: Stacks, spec: StackSpec, *, prune: bool) -> list[str]:
    """Return the errors of the parts of `spec`. `tx` is a copy, which this changes."""
    errors: list[str] = []
    empty = StackSpec(name=spec.name)
    files = replace(spec, services=(), networks=(), credentials={})
    for part in (*(replace(empty, networks=(one,)) for one in spec.networks), files):
        with _collect(errors):
            stacks.write_objects(tx, stacks.prepare_spec(part), prune=False)
    has_shared_parts = not errors  # otherwise, each service would miss them
    services: list[ServiceSpec] = []
    for one in spec.services:
        with _collect(errors):
            services += stacks.prepare_spec(replace(empty, services=(one,))).services
    if has_shared_parts:
        names = {one.name for one in spec.services}
        for old in stack_objects(tx, spec.name, Service):
            if prune and old.spec.name not in names:
                remove_stack_object(tx, old)
        errors += _of_services(tx, spec.name, services)
    return list(dict.fromkeys(errors))[:_ERRORS_MAX]


def _of_services(tx: Tx, stack: str, specs: list[ServiceSpec]) -> list[str]:
    errors: list[str] = []
    ids, caller = IdGenerator(random.Random(tx.version)), non_admin_caller()
    before = {old.spec.name: old for old in stack_objects(tx, stack, Service)}

    def put(tx: Tx, spec: ServiceSpec) -> Service:
        authorize_new_names(tx, [(Service, spec)])
        return put_service(tx, ids, spec, before.get(spec.name), tx.now, None)

    written = []
    for spec in specs:
        bare, *others = _with_one_reference(spec)
        for other in others:
            networks = other.task_template.networks
            how = f"shoal network create --driver overlay {networks[0].target}" if networks else ""
            with _collect(errors, how):
                put(_copy(tx, tx.now), other)
        with _collect(errors):
            written.append(put(tx, bare))
        if caller is not None:
            old = before.get(spec.name)
            granted = (
                set(spec_allow_list.service_violations(old.spec)) if old is not None else set()
            )
            errors += [
                str(admin_only_error(caller, f"use {what} in service {spec.name}"))
                for what in spec_allow_list.service_violations(spec)
                if what not in granted
            ]
    for service in written:
        for spec in _with_one_port(service.spec):
            with _collect(errors):
                service_conflicts.check_no_conflicts(tx, replace(service, spec=spec))
    return errors


def _with_one_reference(spec: ServiceSpec) -> Iterator[ServiceSpec]:
    """Yield `spec` without networks, secrets and configs, and then with each of them alone."""
    template, container = spec.task_template, spec.task_template.container_spec
    assert container is not None  # the spec is valid
    bare = replace(container, secrets=(), configs=())
    for one in (
        bare,
        *(replace(bare, secrets=(secret,)) for secret in container.secrets[:_TRIALS_MAX]),
        *(replace(bare, configs=(config,)) for config in container.configs[:_TRIALS_MAX]),
    ):
        yield replace(spec, task_template=replace(template, container_spec=one, networks=()))
    for attachment in template.networks[:_TRIALS_MAX]:
        yield replace(
            spec, task_template=replace(template, container_spec=bare, networks=(attachment,))
        )


def _with_one_port(spec: ServiceSpec) -> Iterator[ServiceSpec]:
    yield spec
    if (endpoint := spec.endpoint_spec) is not None:
        for port in endpoint.ports[1:_TRIALS_MAX]:
            yield replace(spec, endpoint_spec=replace(endpoint, ports=(port,)))


@suppressing_contextmanager
def _collect(errors: list[str], create: str = "") -> Iterator[None]:
    try:
        yield
    except ShoalError as error:
        is_missing = create and isinstance(error, NotFound)
        errors.append(f"{error}; to create it, run: {create}" if is_missing else str(error))
