"""Decides whether a build keeps the deployed image instead of its own result. Does no I/O.

Each manager and tenant has its own build cache, so the same steps give other layers on each. If the
result always counted, each change of the deployer would replace the tasks, even those of a database
whose context only has a new README.
"""

from collections.abc import Mapping

from common.docker.image_reference import is_shared_image
from worker.builder.image_owner import OWNER_FIELD
from worker.builder.image_state import Config, ImageState, step_ids

_DIFFER_BY_BUILD = ("created", "history", "rootfs", OWNER_FIELD)


def find_equivalent(
    result: ImageState, base: ImageState, sources: Mapping[str, ImageState]
) -> ImageState | None:
    """Return a shared image that has the base image, the steps and the settings of `result`.

    `sources` are the `--cache-from` images, by name.
    """
    for name, source in sources.items():
        if (
            is_shared_image(name)
            and _begins_with(source, base)
            and step_ids(source) == step_ids(result)
            and _settings(source) == _settings(result)
        ):
            return source
    return None


def _begins_with(image: ImageState, base: ImageState) -> bool:
    layers = [layer.diff_id for layer in image.layers[: len(base.layers)]]
    history = base.config.get("history") or []
    has_history = (image.config.get("history") or [])[: len(history)] == history
    return has_history and layers == [layer.diff_id for layer in base.layers]


def _settings(image: ImageState) -> Config:
    return {name: value for name, value in image.config.items() if name not in _DIFFER_BY_BUILD}
