"""Tests unfinished images, and how their steps are found in the build cache."""

import json

import pytest

from worker.builder import image_state as states
from worker.builder.image_state import ImageState
from worker.engine.config.container_settings import DEFAULT_PATH
from worker.images.store.index import Layer

EMPTY = ImageState(raw=b'{"architecture": "amd64", "os": "linux", "rootfs": {"diff_ids": []}}')


def layer(digit: str) -> Layer:
    return Layer(blob=f"sha256:{digit * 64}", diff_id=f"sha256:{digit * 64}", blob_size=1)


def step(before: ImageState, told: str, with_layer: str = "", created: str = "now") -> ImageState:
    added = [layer(digit) for digit in with_layer]
    return states.append_step(before, {"Cmd": [told]}, told, created, added, 5 if added else 0)


def test_each_build_step_adds_a_history_entry() -> None:
    found = step(step(EMPTY, "ENV a"), "RUN b", "1")
    config = json.loads(found.raw)
    lines = [{k: v for k, v in line.items() if k != "shoal.step"} for line in config["history"]]
    comment = "buildkit.dockerfile.v0"
    assert lines == [
        {"created": "now", "created_by": "ENV a", "comment": comment, "empty_layer": True},
        {"created": "now", "created_by": "RUN b", "comment": comment},
    ]
    assert config["rootfs"]["diff_ids"] == [layer("1").diff_id]
    assert (found.settings, found.size, found.layers) == ({"Cmd": ["RUN b"]}, 5, (layer("1"),))


def test_the_cache_key_of_a_step_depends_on_its_parent_and_its_text() -> None:
    one = step(EMPTY, "a")
    assert states.step_cache_key(one, "b") == states.step_cache_key(step(EMPTY, "a"), "b")
    assert states.step_cache_key(one, "b") != states.step_cache_key(one, "c")
    # A step that runs again may have another result, so all later steps run again, too.
    assert states.step_cache_key(one, "b") != states.step_cache_key(
        step(EMPTY, "a", created="later"), "b"
    )


def test_the_cache_key_of_a_step_with_a_layer_ignores_labels() -> None:
    """A changed label, such as the build date, does not make a build run later steps again."""
    one, other = step(step(EMPTY, "a", "1"), "LABEL 1"), step(step(EMPTY, "b", "1"), "LABEL 2")
    assert states.step_cache_key(one, "c", ["env"]) == states.step_cache_key(other, "c", ["env"])
    assert states.step_cache_key(one, "c", ["env"]) != states.step_cache_key(other, "c", ["other"])
    assert states.step_cache_key(one, "c", []) != states.step_cache_key(
        step(EMPTY, "a", "2"), "c", []
    )


def test_cache_from_reuses_layers_while_the_history_is_the_same() -> None:
    other = step(step(step(EMPTY, "a", "1"), "b"), "c", "2")
    mine = step(EMPTY, "a", "1", created="elsewhere")
    assert states.find_step_in_history(other, EMPTY, "a") == ("now", (layer("1"),))
    assert states.find_step_in_history(other, mine, "b") == ("now", ())
    assert states.find_step_in_history(other, step(mine, "b"), "c") == ("now", (layer("2"),))
    assert states.find_step_in_history(other, mine, "c") is None
    assert states.find_step_in_history(other, step(EMPTY, "a", "3"), "b") is None
    assert states.find_step_in_history(other, other, "d") is None


def test_cache_from_accepts_images_of_earlier_releases() -> None:
    config = json.loads(step(EMPTY, "a", "1").raw)
    config["history"] = [{"created": "then", "created_by": "a"}]
    old = ImageState(raw=json.dumps(config).encode(), layers=(layer("1"),))
    assert states.find_step_in_history(old, EMPTY, "a") == ("then", (layer("1"),))


def test_an_image_that_has_only_labels_is_not_empty() -> None:
    assert EMPTY.is_empty
    assert not ImageState(raw=b'{"config": {"Labels": {"a": "1"}}}').is_empty


def test_a_base_image_without_path_gets_the_default_path() -> None:
    """This way, `ENV PATH=/opt/bin:$PATH` extends the default."""
    given = states.with_default_path_env(EMPTY)
    assert given.settings["Env"] == [DEFAULT_PATH]
    assert states.with_default_path_env(given) is given


def test_cache_from_works_with_a_base_image_without_history() -> None:
    config = json.loads(step(step(EMPTY, "a", "1"), "b", "2").raw) | {"history": None}
    base = ImageState(raw=json.dumps(config).encode(), layers=(layer("1"), layer("2")))
    assert states.find_step_in_history(step(base, "c", "3"), base, "c") == ("now", (layer("3"),))


@pytest.mark.parametrize("text", ["COPY file:1 in /a ", "ADD file:1 in /a ", "WORKDIR /a"])
def test_layers_that_were_written_by_other_rules_are_not_reused(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    told = f"/bin/sh -c #(nop) {text}"
    image, key = step(EMPTY, told, "1"), states.step_cache_key(EMPTY, told, [])
    assert states.find_step_in_history(image, EMPTY, told) == ("now", (layer("1"),))
    config = json.loads(image.raw)
    config["history"][0]["shoal.step"] = states.hash_strings(told)  # as release 0.2.0 wrote it
    old = ImageState(raw=json.dumps(config).encode(), layers=image.layers)
    assert states.find_step_in_history(old, EMPTY, told) is None
    monkeypatch.setattr(states, "_FILE_RULES", "next")
    assert states.find_step_in_history(image, EMPTY, told) is None
    assert states.step_cache_key(EMPTY, told, []) != key
