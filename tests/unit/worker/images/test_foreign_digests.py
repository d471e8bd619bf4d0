"""A registry gets no image of the node by naming its digests."""

import hashlib
import json
from pathlib import Path

import pytest

from common.config import DaemonConfig
from common.docker.image_reference import parse
from common.errors import Invalid, NotFound
from tests.support.registry import TestImage, layer
from tests.unit.worker.images.sample_images import OWN, imported, serve
from worker.images.image_service import ImageService
from worker.images.store.manifest import OCI_INDEX, OCI_MANIFEST

pytestmark = pytest.mark.real_time


class Repository:
    """Has one document, and answers a question for a digest with `claimed`."""

    def __init__(self, document: bytes, claimed: str = "") -> None:
        self._document, self._claimed = document, claimed

    async def resolve_digest(self, target: str) -> str:
        return self._claimed

    async def manifest(self, target: str) -> tuple[str, bytes]:
        if target != "1" or not self._document:
            raise NotFound("the registry lacks it")
        return f"sha256:{hashlib.sha256(self._document).hexdigest()}", self._document

    async def read_blob(self, descriptor: object) -> bytes:
        raise NotFound("the registry lacks it")


async def test_stored_documents_stand_in_only_for_their_own_repository(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    images = ImageService(DaemonConfig(state_dir=tmp_path))
    await images.open()
    private, other = [await imported(images, f"linux/{one}") for one in ("amd64", "arm64")]
    name = await images.write_shared_manifest([private], parse("good.test/private"))
    await images.write_shared_manifest([other], parse("other.test/app"))
    manifest = images.shared.find_local_blob(name.digest).read_bytes()
    member = {"mediaType": OCI_MANIFEST, "digest": name.digest, "size": len(manifest)}
    member["platform"] = {"os": "linux", "architecture": "amd64"}
    index = json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [member]})

    async def pull(ref: str, repository: Repository) -> str:
        async def source(*_: object) -> Repository:
            return repository

        monkeypatch.setattr(images, "_source", source)
        return (await images.pull(ref, platform="linux/amd64")).id

    for lie in (Repository(b"", name.digest), Repository(index.encode()), Repository(manifest)):
        with pytest.raises(NotFound, match="the registry lacks it"):
            await pull("other.test/app:1", lie)
    assert await pull("good.test/private:1", Repository(b"", name.digest)) == private
    await images.close()


async def test_a_blob_must_contain_its_layer_even_if_the_node_has_that_layer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    images = ImageService(DaemonConfig(state_dir=tmp_path))
    await images.open()
    good, wrong = (TestImage(layer({"f": data}), architecture=OWN) for data in (b"1", b"2"))
    serve(images, monkeypatch, (good, OWN))
    await images.pull("good.test/app:1")
    wrong.manifest = wrong.manifest.replace(wrong.id.encode(), good.id.encode())
    wrong.blobs[good.id] = good.config
    serve(images, monkeypatch, (wrong, OWN))
    async with images.incoming.pause_gc():  # the second pull finds the blob in the store
        for _ in range(2):
            with pytest.raises(Invalid, match="damaged or forged"):
                await images.pull("other.test/app:1")
    assert [one.blob for one in images.get_record(good.id).layers] == good.layers
    await images.close()
