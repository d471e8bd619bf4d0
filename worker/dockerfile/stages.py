"""Divides a Dockerfile into stages, and finds those that a build needs. Does no I/O."""

from collections.abc import Callable, Iterator, Mapping

import msgspec

from common.errors import Invalid
from worker.dockerfile import shell_lexer
from worker.dockerfile.build_args import ArgScope
from worker.dockerfile.instructions import (
    Arg,
    Copy,
    From,
    Instruction,
    Label,
    Run,
    parse_instruction,
)
from worker.dockerfile.parser import InstructionLine, split_instructions, syntax_error

SCRATCH = "scratch"  # the image name in `FROM scratch`, which means an empty image


class BuildStep(msgspec.Struct, frozen=True):
    line: InstructionLine
    do: Instruction


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """A stage: the instructions from one FROM to the next. `number` counts from 0."""

    number: int
    line: InstructionLine
    start: From
    steps: tuple[BuildStep, ...] = ()


class Dockerfile(msgspec.Struct, frozen=True, kw_only=True):
    """A Dockerfile. `arguments`: the ARGs before the first stage."""

    arguments: tuple[BuildStep, ...]
    stages: tuple[Stage, ...]
    escape: str


class PlannedStage(msgspec.Struct, frozen=True, kw_only=True):
    """A stage to build.

    The stage starts from the stage with the number `parent`, or, if this is None, from the image
    `base`. `needs`: the numbers of the stages that its instructions name, including `parent`.
    """

    stage: Stage
    base: str = ""
    parent: int | None = None
    platform: str = ""
    needs: frozenset[int] = frozenset()


class BuildPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The stages to build, in the order of the Dockerfile. The last stage gives the image."""

    stages: tuple[PlannedStage, ...]
    scope: ArgScope  # the build arguments at the start of a stage that starts from an image


def parse_dockerfile(text: str) -> Dockerfile:
    """Read a Dockerfile, and check its instructions. Raises Invalid, NotSupported."""
    found = split_instructions(text)
    arguments: list[BuildStep] = []
    stages: list[Stage] = []
    steps: list[list[BuildStep]] = []  # the steps of each stage
    for line in found.lines:
        step = BuildStep(line, parse_instruction(line, found.escape))
        if isinstance(step.do, From):
            stages.append(Stage(number=len(stages), line=line, start=step.do))
            steps.append([])
        elif stages:
            steps[-1].append(step)
        elif isinstance(step.do, Arg):
            arguments.append(step)
        else:
            raise syntax_error(line.number, "no build stage in current context")
    if not stages:
        raise Invalid("the Dockerfile has no FROM: begin with the image to build on")
    whole = (
        msgspec.structs.replace(stage, steps=tuple(own))
        for stage, own in zip(stages, steps, strict=True)
    )
    return Dockerfile(arguments=tuple(arguments), stages=tuple(whole), escape=found.escape)


def duplicate_stage_warnings(dockerfile: Dockerfile) -> Iterator[str]:
    """Yield a warning for each stage that has the same name as an earlier stage."""
    seen = dict[str, int]()
    for stage in dockerfile.stages:
        name, line = stage.start.name, stage.line.number
        if name and name in seen:
            yield (
                f"line {line}: stage name {name!r} is also used in line {seen[name]}. Later lines "
                "refer to this stage: give it another name"
            )
        seen[name] = line


def find_stage(dockerfile: Dockerfile, name: str, before: int) -> Stage | None:
    """Return the last of the first `before` stages that has the name or number `name`, or None."""
    for stage in reversed(dockerfile.stages[:before]):
        if name.lower() == stage.start.name or name == str(stage.number):
            return stage
    return None


def plan_build(
    dockerfile: Dockerfile, target: str, labels: Mapping[str, str], scope: ArgScope
) -> BuildPlan:
    """Return the plan for the stage `target`; "" means the last stage. Raises Invalid."""
    every = len(dockerfile.stages)
    last = find_stage(dockerfile, target, every) if target else dockerfile.stages[-1]
    if last is None:
        raise Invalid(f'target stage "{target}" could not be found')
    scope = _with_arguments(dockerfile, scope).for_new_stage()
    found: dict[int, PlannedStage] = {}
    waiting = [last.number]
    while waiting:
        number = waiting.pop()
        if number not in found:
            found[number] = plan_stage(dockerfile, dockerfile.stages[number], scope)
            waiting += found[number].needs
    if labels:
        labelled = _labelled(found[last.number].stage, labels)
        found[last.number] = msgspec.structs.replace(found[last.number], stage=labelled)
    return BuildPlan(stages=tuple(found[number] for number in sorted(found)), scope=scope)


def _with_arguments(dockerfile: Dockerfile, scope: ArgScope) -> ArgScope:
    """Return the scope after the ARGs before the first FROM. Each can use the earlier ones."""
    variables = shell_lexer.Variables({**scope.shared, **scope.effective_args}, scope.budget)
    pairs: list[tuple[str, str | None]] = []
    for step in dockerfile.arguments:
        pairs += arg_defaults(step, scope, variables, dockerfile.escape)
    return scope.with_args(pairs)


def arg_defaults(
    step: BuildStep,
    scope: ArgScope,
    variables: shell_lexer.Variables,
    escape: str,
) -> list[tuple[str, str | None]]:
    """Return the names and expanded defaults of an ARG. Each can use those before it.

    The new values are put into `variables`. Raises Invalid.
    """
    assert isinstance(step.do, Arg)
    pairs = []
    for name, default in step.do.pairs:
        if default and scope.given.get(name) is None:
            default = expand_variables(step.line, default, variables, escape)
        pairs.append((name, default))
        if (value := scope.resolve_value(name, default)) is not None:
            variables[name] = value
    return pairs


def expand_variables(
    line: InstructionLine,
    text: str,
    variables: Mapping[str, str],
    escape: str,
    expand: Callable[[str, Mapping[str, str], str], str] = shell_lexer.expand,
) -> str:
    """Return `text` with its variables replaced by their values.

    Raises Invalid with the line's number.
    """
    try:
        return expand(text, variables, escape)
    except ValueError as error:
        raise syntax_error(line.number, f'failed to process "{text[:500]}": {error}') from error


def plan_stage(dockerfile: Dockerfile, stage: Stage, scope: ArgScope) -> PlannedStage:
    """Return `stage` with its base, and with the numbers of the stages that it needs.

    Raises Invalid with the line's number.
    """

    def filled(text: str) -> str:
        variables = shell_lexer.Variables(scope.shared if "$" in text else {}, scope.budget)
        return expand_variables(stage.line, text, variables, dockerfile.escape)

    base = filled(stage.start.base)
    if not base:
        raise syntax_error(stage.line.number, f"base name ({stage.start.base}) should not be blank")
    before = reversed(dockerfile.stages[: stage.number])
    parent = next((other for other in before if other.start.name == base.lower()), None)
    needs = {parent.number} if parent is not None else set()
    for step in stage.steps:
        for name in _sources(step.do):
            if name in (stage.start.name, str(stage.number)):
                raise syntax_error(
                    step.line.number,
                    f"invalid from flag value {name}: refers to current build stage",
                )
            other = find_stage(dockerfile, name, stage.number)
            if other is None and find_stage(dockerfile, name, len(dockerfile.stages)) is not None:
                raise syntax_error(
                    step.line.number,
                    f'stage "{name}" needs to be defined before the current stage: move it up, or '
                    f"write {name}:latest for the image",
                )
            needs |= {other.number} if other is not None else set()
    return PlannedStage(
        stage=stage,
        base="" if parent is not None else base,
        parent=parent.number if parent is not None else None,
        platform=filled(stage.start.platform),
        needs=frozenset(needs),
    )


def _sources(do: Instruction) -> list[str]:
    """Return the names of the stages or images from which an instruction takes files."""
    if isinstance(do, Copy):
        return [do.stage] if do.stage else []
    if isinstance(do, Run):
        return [mount.options["from"] for mount in do.mounts if mount.options.get("from")]
    return []


def _labelled(stage: Stage, labels: Mapping[str, str]) -> Stage:
    """Return `stage` with the labels of the build request as its last steps."""
    more = [
        BuildStep(
            InstructionLine(number=stage.line.number, name="LABEL", text=f"LABEL {name}={value}"),
            Label(((name, value),), plain=True),
        )
        for name, value in sorted(labels.items())
    ]
    return msgspec.structs.replace(stage, steps=(*stage.steps, *more))
