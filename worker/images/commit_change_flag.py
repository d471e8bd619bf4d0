"""Applies the Dockerfile instructions of `--change`, for import and commit."""

from collections.abc import Sequence
from typing import Any

from common.errors import Invalid

Config = dict[str, Any]
_KNOWN = (
    "CMD", "ENTRYPOINT", "ENV", "EXPOSE", "HEALTHCHECK", "LABEL", "ONBUILD", "STOPSIGNAL", "USER",
    "VOLUME", "WORKDIR",
)  # fmt: skip


def apply(changes: Sequence[str], before: Config | None = None) -> Config:
    """Return the image configuration `before`, changed by the instructions in `changes`.

    Raises Invalid with the text of the wrong instruction.
    """
    config: Config = before or {}
    if not changes:
        return config
    # Imported on first use, because these modules take memory that most nodes do not need.
    from worker.dockerfile.build_args import parse_env_lines
    from worker.dockerfile.image_config import apply_instruction
    from worker.dockerfile.instructions import parse_instruction
    from worker.dockerfile.parser import split_instructions
    from worker.dockerfile.stages import BuildStep

    own_command = False
    for change in changes:
        try:
            for line in split_instructions(change).lines:
                if line.name not in _KNOWN:
                    raise Invalid(f"{line.name} cannot be used here; use {', '.join(_KNOWN)}")
                step, variables = (
                    BuildStep(line, parse_instruction(line, "\\")),
                    parse_env_lines(config.get("Env") or ()),
                )
                config, _ = apply_instruction(config, step, variables, "\\", own_command)
                own_command = own_command or line.name == "CMD"
        except (ValueError, Invalid) as error:
            # matches text: only to shorten it
            why = str(error).removeprefix("dockerfile parse error on line 1: ")
            raise Invalid(f"change {change[:200]!r}: {why}") from error
    return config
