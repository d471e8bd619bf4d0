"""Describes an image during a build: its configuration and its layers. Does no I/O."""

import datetime as dt
import functools
import hashlib
import itertools
import json
import re
from collections.abc import Sequence
from typing import Any

import msgspec

from common.errors import Invalid
from worker.engine.config.container_settings import DEFAULT_PATH
from worker.images.image_service import ImageService
from worker.images.store.build_cache import CachedStep
from worker.images.store.index import ImageRecord, Layer
from worker.images.store.manifest import MAX_LAYERS, Platform, parse_platform

Config = dict[str, Any]
_WRITES_FILES = re.compile(r"#\(nop\) (?:COPY|ADD|WORKDIR) ")
_FILE_RULES = "7"  # Increase this number if these steps create other layers from the same files.
_COMMENT = "buildkit.dockerfile.v0"  # tells other programs the format of `created_by`
_STEP = "shoal.step"  # field in an image's history that identifies the build step, for --cache-from
_CONTINUED = "shoal.continued"  # marks a history entry whose build step has more layers
_OF_OTHERS = ("container", "container_config", "id", "parent", "docker_version")


def encode_config(config: Config) -> bytes:
    return json.dumps(config).encode()


class ImageState(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """An unfinished image during a build. `raw`: its configuration as JSON."""

    raw: bytes
    layers: tuple[Layer, ...] = ()
    size: int = 0  # total size of the files in the layers, in bytes

    @functools.cached_property
    def config(self) -> Config:
        found: Config = json.loads(self.raw)
        return found

    @functools.cached_property
    def id(self) -> str:
        return f"sha256:{hashlib.sha256(self.raw).hexdigest()}"

    @property
    def image_record(self) -> ImageRecord:
        return ImageRecord(id=self.id, layers=self.layers, size=self.size)

    @property
    def settings(self) -> Config:
        return self.config.get("config") or {}

    @property
    def is_empty(self) -> bool:
        """Whether nothing was added to the image yet, as after `FROM scratch`.

        Labels from `--label` leave no line in the history, so they are checked, too.
        """
        return not (self.layers or self.config.get("history") or self.settings.get("Labels"))

    @property
    def as_cached_step(self) -> CachedStep:
        """Return the image as a build cache entry, for `BuildCache.pin_layers`.

        While the entry is pinned, the image store does not delete the image's layers.
        """
        text = self.raw.decode()
        return CachedStep(
            key="", record=self.image_record, config=text, told="", created=0.0, used=0.0
        )


def load_from_store(images: ImageService, ref: str) -> ImageState:
    """Return the image `ref` from this node's image store. Raises NotFound, Invalid."""
    image = images.get(ref)
    record = images.get_record(image.id)
    return ImageState(raw=image.raw, layers=record.layers, size=record.size)


def scratch_image(platform: Platform) -> ImageState:
    """Return an empty image."""
    named = {name: value for name, value in msgspec.to_builtins(platform).items() if value}
    settings = {"Env": [DEFAULT_PATH], "WorkingDir": "/"}
    config = {**named, "config": settings, "rootfs": {"type": "layers", "diff_ids": []}}
    return ImageState(raw=encode_config(config))


def with_platform(state: ImageState, platform: Platform) -> ImageState:
    """Return `state` as an image for `platform`, whatever the platform of its base image."""
    named = {name: value for name, value in msgspec.to_builtins(platform).items() if value}
    if all(state.config.get(name) == value for name, value in named.items()):
        return state
    kept = {name: value for name, value in state.config.items() if name != "variant"}
    return msgspec.structs.replace(state, raw=encode_config({**kept, **named}))


def non_native_platform(state: ImageState) -> str:
    """Return the platform of `state` if this machine cannot run it, or else ""."""
    config = state.config
    names = {name: config.get(name) or "" for name in ("os", "architecture", "variant")}
    own = Platform(**names)
    return "" if own.match_rank(parse_platform()) is not None else str(own)


def with_default_path_env(base: ImageState) -> ImageState:
    """Return `base` with a default PATH if it has none, except for Windows.

    Without this, `ENV PATH=/opt/bin:$PATH` would remove the usual directories from the PATH.
    """
    found = base.settings.get("Env") or []
    if base.config.get("os") == "windows" or any(line.startswith("PATH=") for line in found):
        return base
    settings = {**base.settings, "Env": [*found, DEFAULT_PATH]}
    return msgspec.structs.replace(base, raw=encode_config({**base.config, "config": settings}))


def append_step(
    before: ImageState,
    settings: Config,
    told: str,
    created: str,
    added: Sequence[Layer] = (),
    size: int = 0,
    author: str = "",
    shown: str | None = None,
) -> ImageState:
    """Return the image after one more step, with new settings, layers and lines of history.

    `before` is the image before the step. `told` describes the step to the build cache. `shown` is
    the text for users in the history: None means `told`, and "" means that the step gets no line
    there. `created` is a time in the format of RFC 3339. Raises Invalid if the image has too many
    layers.
    """
    ids = _layers(before)
    if added and len(ids) + len(added) > MAX_LAYERS:
        raise Invalid(f"max depth exceeded: an image can have at most {MAX_LAYERS} layers")
    history = _history(before, created)
    shown = told if shown is None else shown
    line = {"created": created, "created_by": shown, "comment": _COMMENT, _STEP: _step_id(told)}
    lines = _lines_of_step(line, len(added)) if shown else []
    config = {name: value for name, value in before.config.items() if name not in _OF_OTHERS}
    config |= {
        "created": created,
        "config": settings,
        "history": [*history, *lines],
        "rootfs": {"type": "layers", "diff_ids": [*ids, *(layer.diff_id for layer in added)]},
    }
    if author:
        config["author"] = author
    layers = (*before.layers, *added)
    return ImageState(raw=encode_config(config), layers=layers, size=before.size + size)


def _lines_of_step(line: Config, layers: int) -> list[Config]:
    """Return the history of a step with this number of layers. Each layer needs its own line."""
    if not layers:
        return [{**line, "empty_layer": True}]
    parts = [
        {**line, "created_by": f"{line['created_by']} (part {number})", _CONTINUED: True}
        for number in range(1, layers)
    ]
    return [*parts, line]


def step_cache_key(before: ImageState, told: str, depends: Sequence[object] | None = None) -> str:
    """Return the key in the build cache for the result of a step.

    `before` is the image before the step, and `told` describes the step.

    `depends`: the image settings that influence the layer of the step; None for a step without a
    layer. With `depends`, the key is independent of all other settings of the image. So if a label
    changes, such as the build date, the layers of later steps can still be used.
    """
    rules = _rules(told)
    if depends is None:
        return hash_strings(before.id, told, *rules)
    earlier = [] if rules else _commands_without_layer(before)  # they cannot affect a COPY
    return hash_strings(*_layers(before), json.dumps(depends), told, *rules, *earlier)


def _commands_without_layer(state: ImageState) -> list[str]:
    """Return the id and time of each RUN in the history that changed no file of the image.

    Later commands still depend on such a RUN: it may have compiled into a cache mount, or the user
    changes it to make them run again.
    """
    return [
        f"{line[_STEP]} {line.get('created')}"
        for line in _history(state)
        if _STEP in line and line.get("empty_layer")
        if (line.get("created_by") or "").startswith("RUN ")
    ]


def _rules(told: str) -> list[str]:
    return [_FILE_RULES] if _WRITES_FILES.search(told) else []


def _step_id(told: str) -> str:
    """Return the id of a step in an image's history. Like a key, it changes with the rules."""
    return hash_strings(told, *_rules(told))


def _history(state: ImageState, created: str = "") -> list[dict[str, Any]]:
    """Return the history of an image. If it has none, create one with a line for each layer."""
    return state.config.get("history") or [{"created": created} for _ in _layers(state)]


def hash_strings(*parts: str) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


def format_timestamp(now: dt.datetime) -> str:
    return now.astimezone(dt.UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


def _layers(state: ImageState) -> list[str]:
    """Return the diff ids of the layers. Empty images may have no such list."""
    return state.config["rootfs"].get("diff_ids") or []


def find_step_in_history(
    source: ImageState, before: ImageState, told: str
) -> tuple[str, Sequence[Layer]] | None:
    """Look for the next build step in the history of `source`, an image of `--cache-from`.

    `before` is the image before the step, and `told` describes the step. Return the step's creation
    time and its layers. Return None if `source` was built with other steps.
    """
    lines, known = _history(source), _history(before)
    ids = _layers(before)
    if len(lines) <= len(known) or _layers(source)[: len(ids)] != ids:
        return None
    same = all(_step_of(a) == _step_of(b) for a, b in zip(known, lines, strict=False))
    line = lines[len(known)]
    if not same or _step_of(line) != _step_id(told):
        return None
    if line.get("empty_layer"):
        return line["created"], ()
    continued = itertools.takewhile(lambda part: part.get(_CONTINUED), lines[len(known) :])
    end = len(ids) + len(list(continued)) + 1
    if len(source.layers) < end:
        return None
    return line["created"], source.layers[len(ids) : end]


def step_ids(state: ImageState) -> list[str]:
    """Return the id of each step in an image's history."""
    return [_step_of(line) for line in _history(state) if not line.get(_CONTINUED)]


def _step_of(line: dict[str, Any]) -> str:
    """Return the id of the step that created this line of an image's history.

    If the line has no such id, because another builder or Shoal 0.1 wrote it, use a digest of its
    text.
    """
    return line.get(_STEP) or hash_strings(line.get("created_by") or "")
