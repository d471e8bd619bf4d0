"""Tests the disk space that is shown for image layers."""

from pathlib import Path

from common.config import DaemonConfig
from worker.images.image_service import ImageService
from worker.images.store.index import ImageRecord, Layer, StoreIndex


def test_a_layer_with_different_media_types_in_two_images_counts_once(tmp_path: Path) -> None:
    """Docker and OCI have their own media types for the same file."""
    digests = [f"sha256:{letter * 64}" for letter in "abcd"]
    blob, diff_id, *ids = digests
    records = {}
    for id, kind in zip(ids, ("docker", "oci"), strict=True):
        layer = Layer(blob=blob, diff_id=diff_id, blob_size=100, media_type=kind)
        records[id] = ImageRecord(id=id, layers=(layer,))
    images = ImageService(DaemonConfig(state_dir=tmp_path))
    images._store.index = StoreIndex(images=records)
    assert images.layer_sizes() == {diff_id: 100}
