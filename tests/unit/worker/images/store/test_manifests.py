"""Tests manifests, indexes and configurations from registries, which may be invalid."""

import json
from types import SimpleNamespace
from typing import Any, cast

import pytest

from common.errors import Forbidden, Invalid, NotFound
from common.model.image import RegistryAuth
from worker.images import commit_change_flag
from worker.images.registry import auth
from worker.images.registry.registry_hosts import is_loopback
from worker.images.store import manifest as manifests
from worker.images.store.archive_formats import build_manifest
from worker.images.store.image import parse_image_config
from worker.images.store.index import ImageRecord, Layer
from worker.images.store.manifest import Descriptor, Manifest, ManifestIndex, Platform

D = "sha256:" + "d" * 64


def descriptor(size: int = 10, digest: str = D) -> dict[str, Any]:
    return {"mediaType": "x", "digest": digest, "size": size}


def manifest(**changed: Any) -> bytes:
    whole = {"schemaVersion": 2, "config": descriptor(), "layers": [descriptor()]}
    return json.dumps(whole | changed).encode()


def test_manifests_and_indexes_are_distinguished_by_their_content() -> None:
    assert isinstance(manifests.parse(manifest(), "web"), Manifest)
    whole = {"schemaVersion": 2, "mediaType": manifests.OCI_MANIFEST, "manifests": [descriptor()]}
    assert isinstance(manifests.parse(json.dumps(whole).encode(), "web"), ManifestIndex)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[]",
        b"{",
        b'{"a":' * 5000,
        manifest(schemaVersion=1),
        manifest(config=descriptor(size=-1)),
        manifest(layers=[descriptor(digest="sha256:../../etc/passwd")]),
        manifest(layers=[descriptor(digest="md5:" + "d" * 32)]),
        manifest(layers="x"),
        manifest(layers=[descriptor()] * 501),
        b" " * (manifests.MAX_MANIFEST + 1),
    ],
)
def test_the_error_about_a_damaged_manifest_names_the_image(data: bytes) -> None:
    with pytest.raises(Invalid, match="web"):
        manifests.parse(data, "web")


def test_an_image_config_must_name_each_layer() -> None:
    raw = json.dumps({"rootfs": {"type": "layers", "diff_ids": [D]}}).encode()
    assert manifests.parse_config(raw, 1, "web").rootfs.diff_ids == [D]
    with pytest.raises(Invalid, match="web has 2 layers, but its configuration names 1"):
        manifests.parse_config(raw, 2, "web")
    for bad in (b"{}", raw.replace(b"sha256:", b"sha256/"), b"null"):
        with pytest.raises(Invalid, match="web"):
            manifests.parse_config(bad, 1, "web")


def make_index(*platforms: Platform | None) -> ManifestIndex:
    found = [
        Descriptor(digest=f"sha256:{number:064x}", size=1, platform=platform)
        for number, platform in enumerate(platforms)
    ]
    return ManifestIndex(schema_version=2, manifests=found)


@pytest.mark.parametrize(
    "odd", [{"history": "x"}, {"history": [None]}, {"history": [{"comment": 5}]}, {"author": 5}]
)
def test_an_image_config_with_wrong_field_types_is_refused(odd: dict[str, object]) -> None:
    """Otherwise, such an image would make each list of images fail."""
    config = {"rootfs": {"diff_ids": []}} | odd
    with pytest.raises(Invalid, match=f"damaged.*{next(iter(odd))}"):
        manifests.parse_config(json.dumps(config).encode(), 0, "web")


def test_the_manifest_for_the_requested_platform_is_chosen() -> None:
    index = make_index(
        Platform(os="windows", architecture="amd64"),
        Platform(os="linux", architecture="arm", variant="v6"),
        Platform(os="linux", architecture="arm", variant="v7"),
        Platform(os="linux", architecture="amd64"),
        Platform(os="unknown", architecture="unknown"),
    )

    def chosen(text: str) -> int:
        return int(
            manifests.select_manifest(index, manifests.parse_platform(text), "web").digest[7:], 16
        )

    assert [chosen(text) for text in ("amd64", "linux/x86_64", "linux/arm/v7", "linux/arm")] == [
        3, 3, 2, 2,
    ]  # fmt: skip
    with pytest.raises(NotFound, match=r"no matching manifest for linux/s390x.*linux/arm/v6"):
        chosen("s390x")


@pytest.mark.parametrize(
    ("wanted", "there", "best"),
    [
        ("amd64", ["amd64/v3", "amd64", "386"], "amd64"),
        ("amd64", ["386"], "386"),
        ("amd64", ["amd64/v3"], "amd64/v3"),
        ("amd64/v3", ["amd64", "amd64/v2", "amd64/v4"], "amd64/v2"),
        ("arm64", ["arm/v5", "arm/v7", "arm/v6"], "arm/v7"),
        ("arm64", ["arm/v7", "arm64/v8"], "arm64/v8"),
        ("arm/v6", ["arm/v7", "arm/v5", "arm/v6"], "arm/v6"),
        ("armv6l", ["arm/v5"], "arm/v5"),
        ("armhf", ["arm/v6", "arm"], "arm"),
        ("loongarch64", ["loong64"], "loong64"),
        ("arm/v6", ["arm/v7"], ""),
        ("386", ["amd64"], ""),
    ],
)
def test_the_manifest_that_fits_the_processor_best_is_chosen(
    wanted: str, there: list[str], best: str
) -> None:
    """As in containerd, the order in the index does not matter."""
    found = []
    for name in there:
        architecture, _, variant = name.partition("/")
        found.append(Platform(os="linux", architecture=architecture, variant=variant))
    if not best:
        with pytest.raises(NotFound):
            manifests.select_manifest(
                make_index(*found), manifests.parse_platform(f"linux/{wanted}"), "web"
            )
        return
    chosen = manifests.select_manifest(
        make_index(*found), manifests.parse_platform(f"linux/{wanted}"), "web"
    )
    assert there[int(chosen.digest[7:], 16)] == best


def test_null_fields_in_a_manifest_are_treated_as_missing() -> None:
    """Programs in Go write null for empty lists."""
    config = {"mediaType": None, "digest": f"sha256:{'1' * 64}", "size": 1, "platform": None}
    head = {"schemaVersion": 2, "mediaType": None, "config": config, "layers": None}
    found = manifests.parse(json.dumps(head).encode(), "web")
    assert isinstance(found, Manifest)
    assert (found.layers, found.media_type) == ([], "")


def test_a_platform_without_architecture_means_that_of_this_machine() -> None:
    assert str(manifests.parse_platform("linux")) == str(manifests.parse_platform())
    assert manifests.parse_platform("windows").os == "windows"


@pytest.mark.parametrize("text", ["linux/", "a/b/c/d", "/", "foo"])
def test_invalid_platforms_are_refused(text: str) -> None:
    with pytest.raises(Invalid, match="os/architecture"):
        manifests.parse_platform(text)


def test_an_image_config_with_nulls_and_an_invalid_date_can_be_read() -> None:
    raw = {
        "rootfs": {"diff_ids": None},
        "created": "yesterday",
        "config": {"User": None, "Cmd": ["a"], "Healthcheck": {"Test": ["NONE"]}, "Odd": 1},
    }
    found = parse_image_config(json.dumps(raw).encode(), "web")
    assert found.config.cmd == ("a",)
    assert found.config.user == ""
    assert found.created.year == 1
    raw["config"] = {"Cmd": 5}
    with pytest.raises(Invalid, match="web"):
        parse_image_config(json.dumps(raw).encode(), "web")


def test_credentials_are_refused_to_login_servers_without_https() -> None:
    auth.check_realm("https://t.test/token", "r.test", insecure=False)
    auth.check_realm("http://127.0.0.1:1/token", "127.0.0.1:5000", insecure=True)
    for realm in ("http://t.test/token", "", "file:///etc/passwd", "https://"):
        with pytest.raises(Forbidden, match=r"r\.test"):
            auth.check_realm(realm, "r.test", insecure=False)
    assert auth.basic_auth_header(RegistryAuth(username="u", password="p")) == "Basic dTpw"
    assert auth.basic_auth_header(RegistryAuth()) == ""


def test_a_new_manifest_has_no_media_types_of_docker() -> None:
    """An image can have layers of a base image that was pulled with a manifest of Docker."""
    kinds = [
        "application/vnd.docker.image.rootfs.diff.tar.gzip",
        "application/vnd.oci.image.layer.v1.tar+zstd",
    ]
    layers = tuple(Layer(blob=D, diff_id=D, blob_size=1, media_type=kind) for kind in kinds)
    store = cast(Any, SimpleNamespace(read_blob=lambda _: b"{}"))
    made = json.loads(build_manifest(store, ImageRecord(id=D, layers=layers)))
    assert [layer["mediaType"] for layer in made["layers"]] == [
        "application/vnd.oci.image.layer.v1.tar+gzip",
        "application/vnd.oci.image.layer.v1.tar+zstd",
    ]


def test_registries_on_loopback_addresses_are_recognized() -> None:
    assert [
        is_loopback(host)
        for host in ("localhost:5000", "127.9.9.9", "[::1]:5000", "r.test", "127.0.0.1.r.test")
    ] == [True, True, True, False, False]


def test_commit_changes_set_fields_of_the_image_config() -> None:
    config = commit_change_flag.apply(
        ['CMD ["a", "b"]', "ENTRYPOINT run me", "ENV A=1 B='x y'", "ENV C d e", "EXPOSE 80 53/udp",
         "USER nobody", "VOLUME /data", "WORKDIR /w", "LABEL k=v", "stopsignal SIGINT"]
    )  # fmt: skip
    assert config == {
        "Cmd": ["a", "b"],
        "Entrypoint": ["/bin/sh", "-c", "run me"],
        "Env": ["A=1", "B=x y", "C=d e"],
        "ExposedPorts": {"80/tcp": {}, "53/udp": {}},
        "User": "nobody",
        "Volumes": {"/data": {}},
        "WorkingDir": "/w",
        "Labels": {"k": "v"},
        "StopSignal": "SIGINT",
    }


@pytest.mark.parametrize("change", ["RUN ls", "", "CMD [1]", "EXPOSE x", "ENV A=1 B", "ENV 'a"])
def test_invalid_commit_changes_are_refused(change: str) -> None:
    with pytest.raises(Invalid, match="change"):
        commit_change_flag.apply([change])


def test_one_commit_change_may_have_several_lines() -> None:
    assert commit_change_flag.apply(["ENV A=me\nUSER $A"]) == {"Env": ["A=me"], "User": "me"}
