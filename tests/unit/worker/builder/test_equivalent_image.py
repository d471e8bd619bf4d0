"""Tests when a build keeps the deployed image."""

import itertools

import pytest

from worker.builder.cache_cutoff import with_cutoff
from worker.builder.equivalent_image import find_equivalent
from worker.builder.image_owner import with_owner
from worker.builder.image_state import append_step, scratch_image, with_platform
from worker.images.store.index import Layer
from worker.images.store.manifest import parse_platform

SHARED = "shoal.invalid/shop_web@sha256:" + "a" * 64
STEPS = ("install", "compile")
numbers = itertools.count()


def build(base, steps=STEPS, settings=None, parts=1):
    """As in real builds, each step has a new time and new layers."""
    for step in steps:
        digests = [f"sha256:{next(numbers):064}" for _ in range(parts)]
        layers = [
            Layer(diff_id=digest, blob=digest, blob_size=1, media_type="") for digest in digests
        ]
        base = append_step(base, settings or {}, step, f"time {next(numbers)}", layers)
    return base


SCRATCH = scratch_image(parse_platform("linux/amd64"))
BASE = build(SCRATCH, ["base"])


@pytest.mark.parametrize("base", [SCRATCH, BASE])
@pytest.mark.parametrize("owner", ["", "ci"])
@pytest.mark.parametrize("parts", [1, 3])
def test_the_same_steps_on_the_same_base_keep_the_image(base, owner, parts):
    deployed = with_owner(build(base, parts=parts), owner)
    assert find_equivalent(build(base), base, {SHARED: deployed}) is deployed


OTHERS = {
    "base with the same steps": build(build(SCRATCH, ["base"])),
    "step": build(BASE, ["install", "test"]),
    "order": build(BASE, STEPS[::-1]),
    "fewer steps": build(BASE, STEPS[:1]),
    "more steps": build(BASE, [*STEPS, "test"]),
    "label": build(BASE, settings={"Labels": {"version": "2"}}),
    "platform": with_platform(build(BASE), parse_platform("linux/arm64")),
    "cutoff": with_cutoff(build(BASE), "2027-01-01T00:00:00.000000Z"),
}


@pytest.mark.parametrize("difference", OTHERS)
def test_an_image_that_differs_is_not_kept(difference):
    assert find_equivalent(build(BASE), BASE, {SHARED: OTHERS[difference]}) is None


def test_a_registrys_image_is_not_kept():
    """A role could share it then, without an owner."""
    assert find_equivalent(build(BASE), BASE, {"registry.example.org/web": build(BASE)}) is None
