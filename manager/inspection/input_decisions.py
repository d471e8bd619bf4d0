"""Describes the remembered options and variables of a stack. No variable's value is in them."""

import shlex
from collections import defaultdict
from collections.abc import Collection, Iterator

from common.model.stack_inputs import ContentOptions, EnvVariable, StackInputs, variables_by_place
from manager.inspection.decision import Decision

_BY_ROLE = "stored by the role deploy"


def input_decisions(stack: str, inputs: StackInputs) -> Iterator[Decision]:
    options = inputs.options or ContentOptions()
    yield from _options(options)
    yield from _variables(stack, inputs)
    yield from _fixed_variables(inputs)
    yield from _held_variables(stack, inputs)
    if inputs.build_variables:
        yield Decision("build variables", _listed(inputs.build_variables), "the last build")
    unapproved = [*inputs.untrusted, *inputs.untrusted_paths]
    if options.is_untrusted:
        unapproved.append("the options")
    if unapproved:
        yield Decision("not approved", ", ".join(unapproved), _BY_ROLE, "--trust-env")
    if inputs.limited_to is not None:
        value = f"those of the role deploy for {_listed(inputs.limited_to)}"
        yield Decision("rights of the file", value, f"{_BY_ROLE}, until an admin deploys it")


def _options(options: ContentOptions) -> Iterator[Decision]:
    def option(flag: str, value: str, override: str) -> Decision:
        return Decision("option", value, "the last deployment", override, subject=flag)

    if options.files:
        yield option("--file", shlex.join(options.files), "--file FILE")
    if options.env_files:
        yield option("--env-file", shlex.join(options.env_files), "--env-file FILE")
    if options.profiles:
        yield option("--profile", shlex.join(options.profiles), "--profile ''")
    if options.build_all:
        yield option("--build", "on", "--no-build")
    if options.keeps_other_services:
        yield option("--no-prune", "on", "--prune")
    if (earlier := options.earlier) is not None:
        files = shlex.join((*earlier.files, *earlier.env_files)) or "the usual ones"
        value = f"{files}, for {_listed(earlier.services)}"
        override = "--file FILE, --env-file FILE"
        yield Decision("option", value, "an earlier deployment", override, subject="earlier files")


def _variables(stack: str, inputs: StackInputs) -> Iterator[Decision]:
    """Yield one decision for all variables that have the same origin."""
    groups: dict[str, set[str]] = defaultdict(set)
    for (path, name), variable in variables_by_place(inputs).items():
        if variable.is_pinned or variable.text is not None:
            groups[_origin(variable, path or ", ".join(inputs.project_files))].add(name)
    if inputs.shell:
        groups["the shell of the last deployment"].update(inputs.shell)
    # Not --reset-env, which is refused unless the checkout has a value for the variable.
    can_set = inputs.template is not None
    for origin, names in sorted(groups.items()):
        name = shlex.quote(min(names)) if len(names) == 1 else "NAME"
        override = f"shoal stack env set {stack} {name}=VALUE" if can_set else ""
        yield Decision("variables", _listed(names), origin, override)


def _fixed_variables(inputs: StackInputs) -> Iterator[Decision]:
    """`fixed` also names Compose's own settings, which few stacks have."""
    stored = {name for _, name in variables_by_place(inputs)} | inputs.shell.keys()
    for name, key in sorted(inputs.fixed.items()):
        if name in stored:
            source = "stack env set cannot change that"
            yield Decision("fixed variable", f"{name} is part of {key}", source)


def _held_variables(stack: str, inputs: StackInputs) -> Iterator[Decision]:
    for service in sorted({held.service for held in inputs.held}):
        names = _listed({held.name for held in inputs.held if held.service == service})
        yield Decision(
            "held variables",
            f"{service} keeps its earlier {names}",
            "a deployment of other services",
            f"shoal stack deploy {stack} {shlex.quote(service)}",
        )


def _origin(variable: EnvVariable, file_name: str) -> str:
    place = variable.source or file_name or "an env file"
    if variable.is_pinned:
        place = "stack env unset" if variable.text is None else "stack env set"
    author = variable.stored_by.partition(":")[2]
    return f"{place}, by {author}" if author else place


def _listed(names: Collection[str]) -> str:
    return ", ".join(sorted(names))
