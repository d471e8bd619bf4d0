"""Tests whose images a build may take steps from."""

import json

import pytest

from worker.builder.image_owner import is_trusted, with_owner
from worker.builder.image_state import ImageState

ADMIN = ""
PLAIN = ImageState(raw=b'{"os":"linux"}')


@pytest.mark.parametrize(
    ("owner", "user", "expected"),
    [
        (ADMIN, ADMIN, True),
        (ADMIN, "ci", True),
        ("ci", "ci", True),
        ("ci", ADMIN, False),
        ("ci", "previews", False),
    ],
)
def test_a_build_trusts_its_own_tenant_and_admins(owner, user, expected):
    image = with_owner(PLAIN, owner)
    assert is_trusted(image, user) is expected


@pytest.mark.parametrize("claim", [ADMIN, "previews", None, 7])
def test_a_base_image_cannot_choose_the_owner(claim):
    image = with_owner(ImageState(raw=json.dumps({"shoal.tenant": claim}).encode()), "ci")
    assert [user for user in (ADMIN, "ci", "previews") if is_trusted(image, user)] == ["ci"]


def test_an_admins_image_keeps_its_id():
    assert with_owner(PLAIN, ADMIN).id == PLAIN.id
