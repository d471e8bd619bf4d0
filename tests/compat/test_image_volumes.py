"""Takes real programs through releases of an image with a VOLUME, as `make compare` does."""

import pytest

from tests.support.finders.compare.image_volumes import batches
from tests.support.finders.compare.image_volumes.differences import compare
from tests.support.finders.compare.image_volumes.shop.layers import HEADERS

pytestmark = pytest.mark.root


@pytest.mark.timeout(900)  # a step that never ends is reported after some minutes
@pytest.mark.usefixtures("lab_allowed")
@pytest.mark.release_check
@pytest.mark.skipif(
    not all(header.exists() for header in HEADERS),
    reason="libsqlite3-dev or libleveldb-dev is not installed",
)
def test_the_program_reads_its_orders_and_follows_its_image() -> None:
    kept = batches.kept_cases()
    results = batches.play("", dict(enumerate(one.case for one in kept)))
    faults = [
        f"{one.name}: {fault}"
        for one, seen in zip(kept, results.values(), strict=True)
        for fault in compare(one.case, one.answers, seen)
    ]
    assert not faults, "\n".join(faults)
