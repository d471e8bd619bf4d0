"""Tests names of images, and how the image index changes when they are tagged and removed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from common.docker.image_reference import (
    Reference,
    from_repo_and_tag,
    has_tag_or_digest,
    matching_auth_keys,
    parse,
    replace_tag,
)
from common.errors import Conflict, Invalid, NotFound
from worker.images.store import tags as names
from worker.images.store.index import ImageRecord, Layer, StoreIndex

A, B = "sha256:" + "a" * 64, "sha256:" + "ab" * 32
D = "sha256:" + "d" * 64


@pytest.mark.parametrize(
    ("text", "key", "familiar"),
    [
        ("web", "docker.io/library/web:latest", "web:latest"),
        ("web:2", "docker.io/library/web:2", "web:2"),
        ("docker.io/web", "docker.io/library/web:latest", "web:latest"),
        ("index.docker.io/web", "docker.io/library/web:latest", "web:latest"),
        ("team/web", "docker.io/team/web:latest", "team/web:latest"),
        ("library/a/b", "docker.io/library/a/b:latest", "library/a/b:latest"),
        ("localhost/web", "localhost/web:latest", "localhost/web:latest"),
        ("127.0.0.1:5000/a/b:x", "127.0.0.1:5000/a/b:x", "127.0.0.1:5000/a/b:x"),
        ("[::1]:5000/a", "[::1]:5000/a:latest", "[::1]:5000/a:latest"),
        (f"web@{D}", f"docker.io/library/web@{D}", f"web@{D}"),
        (f"web:2@{D}", f"docker.io/library/web@{D}", f"web@{D}"),
    ],
)
def test_image_names_are_completed_with_registry_and_tag(
    text: str, key: str, familiar: str
) -> None:
    reference = parse(text)
    assert (reference.full_name, reference.familiar_name) == (key, familiar)
    assert parse(reference.familiar_name).full_name == reference.full_name


@pytest.mark.parametrize(
    ("text", "one"),
    [("web:2", True), (f"[::1]:5000/a@{D}", True), ("web", False), ("127.0.0.1:5000/a", False)],
)
def test_a_tag_or_digest_in_an_image_name_is_detected(text: str, one: bool) -> None:
    assert has_tag_or_digest(text) is one


@pytest.mark.parametrize(
    "text",
    ["", "Web", "web:", "web:-x", "web@sha256:12", "web@", "a//b", "/web", "web:a b", "-web",
     "../etc", "a/../b", "web\n", "x" * 300, "ho st/web", "host:port/web"],
)  # fmt: skip
def test_invalid_image_names_are_refused(text: str) -> None:
    with pytest.raises(Invalid, match="image"):
        parse(text)


@given(st.text(max_size=60))
def test_any_text_is_a_valid_image_name_or_refused(text: str) -> None:
    try:
        reference = parse(text)
    except Invalid:
        return
    assert parse(reference.full_name).full_name == reference.full_name
    assert ".." not in reference.path.split("/")


def test_an_image_cannot_be_tagged_with_a_digest_or_an_id() -> None:
    with pytest.raises(Invalid):
        from_repo_and_tag(f"web@{D}")
    with pytest.raises(Invalid):
        from_repo_and_tag("a" * 64)
    with pytest.raises(Invalid, match="image sha256:abc: that may be an id, too"):
        from_repo_and_tag("sha256", "abc")


def record(image: str) -> ImageRecord:
    return ImageRecord(id=image, layers=(Layer(blob=D, diff_id=D, blob_size=1),))


def index(**tags: str) -> StoreIndex:
    made = StoreIndex()
    for name, image in tags.items():
        made = names.add_image(made, record(image), [parse(name.replace("_", "/"))])
    return made


def test_an_image_is_found_by_name_id_and_unique_prefix() -> None:
    made = index(web=A, other=B)
    made = names.add_image(made, record(A), [parse("web").with_digest(D)])
    for text in ("web", "web:latest", "docker.io/library/web", f"web@{D}", A, "aaa", "sha256:aaa"):
        assert names.find_image(made, text).record.id == A
    with pytest.raises(Invalid, match="ambiguous: 2 images"):
        names.find_image(index(web=A, other="sha256:" + "a" * 63 + "b"), "aa")
    for text in ("nothing", "web:2", "ff", ""):
        with pytest.raises(NotFound, match="No such image"):
            names.find_image(made, text)


def test_a_repository_is_saved_with_all_its_tags() -> None:
    made = names.add_image(index(web=A, other=A), record(B), [parse("web:2")])
    assert [found.record.id for found in names.images_to_save(made, "web")] == [B, A]
    for text in ("web:latest", "aaa", A, "other"):
        assert [found.record.id for found in names.images_to_save(made, text)] == [A]


def test_a_tag_moves_to_the_new_image_and_the_old_image_stays_untagged() -> None:
    made = names.add_image(index(web=A), record(B), [parse("web")])
    assert names.find_image(made, "web").record.id == B
    assert names.image_names(made.tags, A) == []
    assert A in made.images


def test_removing_the_last_tag_deletes_the_image() -> None:
    made = index(web=A, web2=A)
    first = names.untag_image(made, names.find_image(made, "web"), [], force=False)
    assert (first.untagged, first.deleted) == (["web:latest"], False)
    last = names.untag_image(first.index, names.find_image(first.index, "web2"), [], force=False)
    assert last.deleted
    assert last.index == StoreIndex()


def test_removing_the_last_tag_of_a_pulled_image_removes_its_digest() -> None:
    made = names.add_image(index(web=A), record(A), [parse("web").with_digest(D)])
    removal = names.untag_image(made, names.find_image(made, "web"), [], force=False)
    assert removal.untagged == ["web:latest", f"web@{D}"]
    assert removal.index == StoreIndex()


def test_the_last_tag_in_a_repository_removes_only_its_digest_there() -> None:
    made = names.add_image(index(web=A, other=A), record(A), [parse("web").with_digest(D)])
    removal = names.untag_image(made, names.find_image(made, "web"), [], force=False)
    assert (removal.untagged, removal.deleted) == (["web:latest", f"web@{D}"], False)
    removal = names.untag_image(made, names.find_image(made, f"web@{D}"), [], force=False)
    assert removal.untagged == [f"web@{D}"]


def test_removing_an_image_in_use_fails_and_names_the_container() -> None:
    made = index(web=A)
    by_name = names.find_image(made, "web")
    with pytest.raises(Conflict, match=r"web:latest.*must force.*container c0ffee"):
        names.untag_image(made, by_name, ["c0ffee"], force=False)
    forced = names.untag_image(made, by_name, ["c0ffee"], force=True)
    assert not forced.deleted
    assert A in forced.index.images, "its layers are under a container"
    for force in (False, True):
        with pytest.raises(Conflict, match="cannot be forced"):
            names.untag_image(made, names.find_image(made, A), ["c0ffee"], force=force)


def test_force_removes_the_tags_of_an_image_with_stopped_containers() -> None:
    made = index(web=A)
    with pytest.raises(Conflict, match=r"must be forced.*stopped container c0ffee"):
        names.untag_image(made, names.find_image(made, A), ["c0ffee"], force=False, running=False)
    forced = names.untag_image(
        made, names.find_image(made, A), ["c0ffee"], force=True, running=False
    )
    assert (forced.untagged, forced.deleted) == (["web:latest"], False)
    with pytest.raises(Conflict, match=r"cannot be forced.*remove the container first"):
        names.untag_image(
            forced.index, names.find_image(forced.index, A), ["c0ffee"], True, running=False
        )


def test_removing_an_image_id_with_two_repositories_needs_force() -> None:
    made = index(web=A, team_web=A)
    with pytest.raises(Conflict, match="multiple repositories"):
        names.untag_image(made, names.find_image(made, A), [], force=False)
    assert names.untag_image(made, names.find_image(made, A), [], force=True).index == StoreIndex()


def test_the_blobs_of_an_image_are_its_config_layers_and_manifests() -> None:
    manifest = "sha256:" + "e" * 64
    made = StoreIndex(images={A: ImageRecord(id=A, layers=record(A).layers, manifests=(manifest,))})
    assert made.referenced_blobs == {A, D, manifest}
    assert made.referenced_layers == {D}


def test_an_image_name_with_a_digest_gets_no_default_tag() -> None:
    assert parse(f"web@{D}") == Reference(host="docker.io", path="library/web", digest=D)


@pytest.mark.parametrize(
    ("name", "tag", "found"),
    [
        ("web", "", "web"),
        ("web:1", "", "web:1"),
        ("web:1", "2", "web:2"),
        ("localhost:5000/web", "2", "localhost:5000/web:2"),
        ("localhost:5000/web:1", "2", "localhost:5000/web:2"),
        ("web:1", D, f"web@{D}"),
        (f"web@{A}", D, f"web@{D}"),
        (f"web:1@{D}", "2", f"web:2@{D}"),
    ],
)
def test_a_separate_tag_parameter_replaces_the_tag_in_the_name(
    name: str, tag: str, found: str
) -> None:
    assert replace_tag(name, tag) == found


def test_tag_and_push_accept_a_separate_tag_parameter() -> None:
    assert from_repo_and_tag("localhost:5000/web:1", "2").familiar_name == "localhost:5000/web:2"
    one = ImageRecord(id=A, layers=())
    index = names.add_image(StoreIndex(), one, [parse("web:1"), parse("web:2")])
    assert [found.familiar_name for found in names.tags_to_push(index, "web:1", "2")] == ["web:2"]


def test_pulling_an_unchanged_image_keeps_the_time_of_its_tag() -> None:
    tagged, again = ImageRecord(id=A, layers=(), tagged=5.0), ImageRecord(id=A, layers=())
    assert names.adds_new_tag(StoreIndex(), tagged, [parse("web")])
    index = names.add_image(StoreIndex(), tagged, [parse("web")])
    assert not names.adds_new_tag(index, again, [parse("web"), parse(f"web@{D}")])
    assert names.add_image(index, again, [parse("web")]).images[A].tagged == 5.0


def test_removing_an_image_id_with_two_tags_of_one_repository_needs_force() -> None:
    one = names.add_image(index(web=A), record(A), [parse("web").with_digest(D)])
    assert names.untag_image(one, names.find_image(one, A), [], force=False).deleted
    two = names.add_image(one, record(A), [parse("web:2")])
    with pytest.raises(Conflict, match="must be forced"):
        names.untag_image(two, names.find_image(two, A), [], force=False)
    assert names.untag_image(two, names.find_image(two, A), [], force=True).index == StoreIndex()


def test_the_login_to_docker_hub_holds_for_its_registry_host() -> None:
    hub = "https://index.docker.io/v1/"
    host = parse("registry-1.docker.io/team/web").host
    assert matching_auth_keys([f"{hub}access-token", "ghcr.io", hub], host) == [
        hub,
        f"{hub}access-token",
    ]
