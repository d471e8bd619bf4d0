"""Evaluates a Dockerfile without running its commands."""

from worker.dockerfile import image_config
from worker.dockerfile.build_args import Scope
from worker.dockerfile.stages import load, plan


def carry_out(text: str) -> None:
    """Plan a build, and apply the instructions that change only the image's settings."""
    file = load(text)
    todo, config = plan(file, "", {}, Scope()), {}
    for step in todo.stages[-1].stage.steps:
        if step.line.name not in ("ARG", "RUN", "COPY", "ADD"):
            variables = todo.scope.variables(config.get("Env") or ())
            config, _ = image_config.applied(config, step, variables, file.escape)
