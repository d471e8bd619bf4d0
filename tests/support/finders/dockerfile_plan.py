"""Evaluates a Dockerfile without running its commands."""

from worker.dockerfile import image_config
from worker.dockerfile.build_args import ArgScope
from worker.dockerfile.stages import parse_dockerfile, plan_build


def carry_out(text: str) -> None:
    """Plan a build, and apply the instructions that change only the image's settings."""
    file = parse_dockerfile(text)
    todo, config = plan_build(file, "", {}, ArgScope()), {}
    for step in todo.stages[-1].stage.steps:
        if step.line.name not in ("ARG", "RUN", "COPY", "ADD"):
            variables = todo.scope.variables(config.get("Env") or ())
            config, _ = image_config.apply_instruction(config, step, variables, file.escape)
