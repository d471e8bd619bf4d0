"""Pushes images to Debian's docker-registry: without TLS, and with TLS and tokens."""

import json
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from common.config import DaemonConfig
from common.docker.image_reference import parse
from common.errors import Invalid, NotFound, Unauthorized, Unavailable
from common.model.image import RegistryAuth
from tests.support import registry as registries
from tests.support.certificates import Authority
from tests.support.registry import Registry, TestImage, TokenServer, digest, index, layer
from worker.images.image_service import ImageService
from worker.images.store import manifest as manifests
from worker.images.store.history import CommitInfo

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(registries.BINARY is None, reason="docker-registry is missing"),
]
Event = tuple[str, str, str, dict[str, str]]
GOOD = RegistryAuth(username=registries.USER, password=registries.PASSWORD)


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    with registries.running(tmp_path_factory.mktemp("registry")) as running:
        yield running


@pytest.fixture
def events() -> list[Event]:
    return []


@pytest.fixture
async def images(tmp_path: Path, events: list[Event]) -> AsyncIterator[ImageService]:
    config = DaemonConfig(state_dir=tmp_path / "node", registry_certs=tmp_path / "certs")
    made = ImageService(config, lambda *event: events.append(event))
    await made.open()
    yield made
    await made.close()


async def chunks(data: bytes) -> AsyncIterator[bytes]:
    yield data


def host_image(*layers: bytes, **config: Any) -> TestImage:
    return TestImage(*layers, architecture=manifests.parse_platform().architecture, **config)


async def test_a_pulled_image_is_pushed_with_its_digest_and_without_layers(
    registry: Registry, images: ImageService
) -> None:
    base = host_image(layer({"data": os.urandom(300_000)}))
    registry.push(base, "base", "1")
    await images.pull(f"{registry.host}/base:1")
    await images.tag(f"{registry.host}/base:1", f"{registry.host}/team/web", "1")
    told: list[dict[str, Any]] = []
    await images.push(f"{registry.host}/team/web", "1", progress=told.append)
    size, found = len(base.manifest), digest(base.manifest)
    said = [item.get("status") for item in told]
    assert said[0] == f"The push refers to repository [{registry.host}/team/web]"
    assert "Mounted from base" in said
    assert "Pushing" not in said
    assert said[-2] == f"1: digest: {found} size: {size}"
    assert told[-1]["aux"] == {"Tag": "1", "Digest": found, "Size": size}
    assert f"{registry.host}/team/web@{found}" in images.get(base.id).repo_digests
    told.clear()
    await images.push(f"{registry.host}/team/web", "1", progress=told.append)
    assert "Layer already exists" in [item.get("status") for item in told]


async def test_an_image_without_files_keeps_its_digest(
    registry: Registry, images: ImageService
) -> None:
    """Programs in Go write an empty list as null."""
    image = host_image()
    image.manifest = image.manifest.replace(b'"layers": []', b'"layers": null')
    registry.push(image, "empty", "1")
    await images.pull(f"{registry.host}/empty:1")
    await images.tag(f"{registry.host}/empty:1", f"{registry.host}/copy-of-empty", "1")
    told: list[dict[str, Any]] = []
    await images.push(f"{registry.host}/copy-of-empty", "1", progress=told.append)
    assert told[-1]["aux"]["Digest"] == digest(image.manifest)


async def test_events_have_the_labels_of_the_image(
    registry: Registry, images: ImageService, events: list[Event]
) -> None:
    image = host_image(layer({"a": b"1"}), Labels={"tier": "db"})
    registry.push(image, "labelled", "1")
    name = f"{registry.host}/labelled"
    by_digest = f"{name}@{digest(image.manifest)}"
    await images.pull(f"{name}:1")
    await images.pull(by_digest)
    await images.push(name, "1")
    assert events == [
        ("image", action, actor, {"tier": "db", "name": name})
        for action, actor in (("pull", f"{name}:1"), ("pull", by_digest), ("push", f"{name}:1"))
    ]


async def test_images_of_several_platforms_are_pushed_under_one_name(
    registry: Registry, images: ImageService
) -> None:
    name, own = f"{registry.host}/several", manifests.parse_platform()
    platforms = ["linux/s390x", str(own)]
    made = [
        await images.archives.import_image(chunks(layer({"a": one.encode()})), "", platform=one)
        for one in platforms
    ]
    assert await images.tag_multi_platform(made, [parse(f"{name}:1")]) == made[1]
    told: list[dict[str, Any]] = []
    await images.push(name, "1", progress=told.append)
    answer = registry.request("GET", "/v2/several/manifests/1", accept=manifests.OCI_INDEX).read()
    assert told[-1]["aux"] == {"Tag": "1", "Digest": digest(answer), "Size": len(answer)}
    found = [entry["platform"] for entry in json.loads(answer)["manifests"]]
    assert [one["architecture"] for one in found] == ["s390x", own.architecture]
    pulled = [await images.pull(f"{name}:1", platform=one) for one in platforms]
    assert [image.id for image in pulled] == made


async def test_an_image_that_was_pulled_for_all_platforms_keeps_its_digest(
    registry: Registry, images: ImageService
) -> None:
    """Its index can have Docker's media type, and its images can also have other manifests."""
    own = manifests.parse_platform().architecture
    both = [
        (TestImage(layer({"a": one.encode()}), architecture=one), one) for one in ("s390x", own)
    ]
    for image, _ in both:
        registry.push(image, "both", digest(image.manifest))
    whole = index(*both).replace(manifests.OCI_INDEX.encode(), manifests.DOCKER_INDEX.encode())
    registry.put_manifest("both", "1", whole, manifests.DOCKER_INDEX)
    image, _ = both[1]
    image.manifest += b" "
    registry.push(image, "both", "alone")
    await images.pull(f"{registry.host}/both:alone")
    for _, architecture in both:
        await images.pull(f"{registry.host}/both:1", platform=f"linux/{architecture}")
    await images.tag(f"{registry.host}/both:1", f"{registry.host}/copy", "1")
    told: list[dict[str, Any]] = []
    await images.push(f"{registry.host}/copy", "1", progress=told.append)
    assert told[-1]["aux"]["Digest"] == digest(whole)


async def test_a_committed_image_can_be_pushed_with_all_tags_and_pulled(
    registry: Registry, images: ImageService, tmp_path: Path
) -> None:
    name = f"{registry.host}/made"
    top = layer({"new": b"0" * 2_000_000})
    first = await images.archives.import_image(chunks(layer({"etc/motd": b"hello"})), name, "1")
    note = CommitInfo(created="2024-01-01T00:00:00Z", created_by="sh", comment="", author="")
    second = await images.archives.commit(first, chunks(top), {"Cmd": ["sh"]}, note, ())
    await images.tag(second, name, "2")
    told: list[dict[str, Any]] = []
    await images.push(name, progress=told.append)
    assert [item["aux"]["Tag"] for item in told if "aux" in item] == ["1", "2"]
    assert [item.get("status") for item in told].count("Layer already exists") == 1
    there = registry.manifest("made", "2")
    assert all(one["mediaType"].endswith("+gzip") for one in there["layers"])
    assert there["layers"][-1]["size"] < 100_000
    other = ImageService(DaemonConfig(state_dir=tmp_path / "other"))
    await other.open()
    try:
        assert (await other.pull(f"{name}:2")).id == second
        assert (other.lower_dirs(second)[0] / "new").stat().st_size == 2_000_000
    finally:
        await other.close()


async def test_a_failed_push_reports_the_reason(registry: Registry, images: ImageService) -> None:
    with pytest.raises(NotFound, match="does not exist locally with the tag: web:1"):
        await images.push("web", "1")
    with pytest.raises(Invalid, match="digest"):
        await images.push(f"web@{digest(b'')}")
    await images.archives.import_image(chunks(layer({"a": b""})), "127.0.0.1:1/web", "1")
    with pytest.raises(Unavailable, match=r"^cannot reach registry 127\.0\.0\.1:1: "):
        await images.push("127.0.0.1:1/web", "1")


async def test_login_push_and_pull_work_with_a_private_ca_and_tokens(
    images: ImageService, tmp_path: Path
) -> None:
    """All of them fail with a wrong password, or an unknown certificate."""
    tokens = TokenServer(tmp_path)
    stranger = Authority().issue(tmp_path / "other", "x") / "ca.pem"
    try:
        with registries.running(tmp_path, tokens=tokens) as registry:
            name = f"{registry.host}/private"
            await images.archives.import_image(chunks(layer({"a": b"1"})), name, "1")
            trusted = tmp_path / "certs" / registry.host
            trusted.mkdir(parents=True)
            (trusted / "ca.crt").write_bytes(stranger.read_bytes())
            with pytest.raises(Unavailable, match="certificate is not trusted"):
                await images.push(name, "1", GOOD)
            (trusted / "ca.crt").write_bytes(tokens.ca.read_bytes())

            address = f"https://{registry.host}/v1/"
            bad = RegistryAuth(username=registries.USER, password="bad", serveraddress=address)
            with pytest.raises(Unauthorized, match="incorrect username or password"):
                await images.login(bad)
            login = RegistryAuth(
                username=registries.USER, password=registries.PASSWORD, serveraddress=address
            )
            assert await images.login(login) == "kept"
            for auth in (None, bad):
                with pytest.raises(Unauthorized, match="unauthorized"):
                    await images.push(name, "1", auth)
            await images.push(name, "1", GOOD)
            assert "repository:private:pull,push" in tokens.scopes
            with pytest.raises(NotFound, match="pull access denied"):
                await images.pull(f"{name}:1")
            await images.pull(f"{name}:1", GOOD)
            await images.tag(f"{name}:1", f"{registry.host}/other", "1")
            told: list[dict[str, Any]] = []
            await images.push(f"{registry.host}/other", "1", GOOD, told.append)
            assert "Mounted from private" in json.dumps(told)
    finally:
        tokens.close()
