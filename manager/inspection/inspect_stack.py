"""Collects the decisions of a stack, for `stack inspect`, `stack plan` and the console. No I/O.

A test in tests/unit/manager/inspection/ fails if a stack stores something that is neither listed
here nor named there with a reason.
"""

from collections.abc import Iterator, Mapping

from common.compose import yaml_document
from common.compose.error_collector import ComposeProblems
from common.compose.paths import normalize_relative_path
from common.compose.section_reader import Section
from common.errors import Invalid
from common.model.access_control import AccessRole
from common.model.base import Annotations
from common.model.caller_context import non_admin_caller
from common.model.service import Service
from common.model.stack import Stack
from common.protocol.node_resources import ResourceReport
from manager.api import stack_variables
from manager.api.volume_homes import describe_homes
from manager.deployments import contents, history, version_changes
from manager.inspection import input_decisions, learned_values, stack_decisions
from manager.inspection.decision import Decision
from manager.inspection.spec_decisions import ServiceOrigin, spec_decisions
from manager.queries.stacks import stack_objects
from manager.scheduler.task_sizes import TaskSizes
from manager.specs.local_volumes import volume_record_names
from manager.store.view import View
from manager.volume_rules import records


def inspect_stack(
    view: View, whole: View, name: str, reports: Mapping[str, ResourceReport]
) -> list[dict[str, str]]:
    """Return the decisions about the stack, and then those about each service.

    `view` is the part of `whole` that the caller may see. `reports` are by the nodes' ids.
    """
    # Docker's client stores no such object.
    stack = next(iter(view.find(Stack, name=name)), Stack(id="", spec=Annotations(name=name)))
    services = sorted(stack_objects(view, name, Service), key=lambda service: service.spec.name)
    last = next(iter(history.list_deployments(view, name)), None)
    sections = _service_sections(stack.source)
    paths = {path for section in sections.values() for path in _mounted_paths(section)}
    of_stack = [
        *_input_decisions(whole, stack),
        *stack_decisions.stack_decisions(view, stack, services, last, paths),
    ]
    rows = [decision.to_json("") for decision in of_stack]

    deployed = {spec.name: spec for spec in contents.unpack(last).stack.services} if last else {}
    databases = version_changes.known_databases(view, name)
    volumes = {volume for service in services for volume in volume_record_names(service)}
    homes = {volume: list(describe_homes(view, records.get(view, volume))) for volume in volumes}
    sizes = TaskSizes()
    for node_id, report in reports.items():
        sizes.put(node_id, report.tasks, is_current=True)
    for service in services:
        spec = service.spec
        origin = ServiceOrigin(
            section=sections.get(spec.name.removeprefix(f"{name}_")),
            deployed=deployed.get(spec.name, spec),
        )
        of_service = [
            *spec_decisions(service, origin),
            *learned_values.learned_values(view, service, homes, databases, sizes.of(service.id)),
        ]
        rows += [decision.to_json(spec.name) for decision in of_service]
    return rows


def _input_decisions(whole: View, stack: Stack) -> Iterator[Decision]:
    """Only those who may use `stack env ls` learn the names of variables, and where they lay."""
    caller = non_admin_caller()
    if caller is not None and caller.role is not AccessRole.DEPLOY:
        yield Decision("variables", "not shown, nor are options", "they need the role deploy")
        return
    inputs = stack_variables.inputs_for_caller(whole, stack.spec.name, stack.inputs)
    if inputs is not None:
        yield from input_decisions.input_decisions(stack.spec.name, inputs)


def _service_sections(source: str) -> dict[str, Section]:
    try:
        tree = next(iter(yaml_document.load_yaml(source, "", ComposeProblems())), {})
    except Invalid:  # any client can store any text
        return {}
    return Section(tree, (), ComposeProblems()).sections("services")


def _mounted_paths(service: Section) -> Iterator[str]:
    for item, _ in service.list_items("volumes"):
        source = item.get("source") if isinstance(item, dict) else str(item).partition(":")[0]
        if isinstance(source, str) and source.startswith((".", "~")):
            yield normalize_relative_path(source)
