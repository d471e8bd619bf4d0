"""Finds images by name or id, and changes their names. Does no I/O."""

from collections.abc import Sequence

import msgspec

from common.docker.image_reference import Reference, from_repo_and_tag, parse
from common.errors import Conflict, Invalid, NotFound
from common.reason_codes import Reason
from worker.images.store.index import ImageRecord, StoreIndex

_SHORTEST_PREFIX = 2
_SHORT_ID = 12
_HEX = frozenset("0123456789abcdef")


class ImageMatch(msgspec.Struct, frozen=True):
    """An image, and the key of the name by which it was found; "" if it was found by its id."""

    record: ImageRecord
    key: str = ""


class UntagResult(msgspec.Struct, frozen=True):
    """The result of removing an image's name.

    It has the new index, the removed names, and whether the image itself is removed.
    """

    index: StoreIndex
    untagged: list[str]
    deleted: bool


def find_image(index: StoreIndex, text: str) -> ImageMatch:
    """Return an image by its name, digest, id or a unique beginning of its id.

    The digest of a manifest or index counts as an id, too: it is the id in a Docker with the
    containerd image store. Raises NotFound, Invalid.
    """
    if text in index.images:
        return ImageMatch(index.images[text])
    reference = _reference(text)
    if reference is not None:
        table = index.digests if reference.digest else index.tags
        image = table.get(reference.full_name)
        if image is not None:
            return ImageMatch(index.images[image], reference.full_name)
    prefix = text.removeprefix("sha256:")
    if len(prefix) >= _SHORTEST_PREFIX and _HEX.issuperset(prefix):
        fits = [key for key in index.images if key.startswith(f"sha256:{prefix}")]
        if not fits and len(prefix) >= _SHORT_ID:
            fits = [
                key
                for key, record in index.images.items()
                if any(one.startswith(f"sha256:{prefix}") for one in record.manifests)
            ]
        if len(fits) > 1:
            raise Invalid(f"image id {text} is ambiguous: {len(fits)} images begin so; give more")
        if fits:
            return ImageMatch(index.images[fits[0]])
    raise NotFound(
        f"No such image: {reference.familiar_name if reference else text}",
        reason=Reason.IMAGE_MISSING,
    )


def images_to_save(index: StoreIndex, text: str) -> list[ImageMatch]:
    """Return the images that `docker save` writes for a name.

    A repository without a tag stands for all its tags. Raises NotFound, Invalid.
    """
    reference = _reference(text)
    if reference is not None and ":" not in text.rpartition("/")[2]:
        keys = sorted(key for key in index.tags if parse(key).repository == reference.repository)
        if keys:
            return [ImageMatch(index.images[index.tags[key]], key) for key in keys]
    return [find_image(index, text)]


def image_names(table: dict[str, str], image: str) -> list[str]:
    """Return an image's names in `table`, in their short form.

    `table`: `index.tags` or `index.digests`.
    """
    return [parse(key).familiar_name for key, value in table.items() if value == image]


def repo_digests(index: StoreIndex, image: str, name: Reference) -> list[Reference]:
    """Return an image's names of the form NAME@DIGEST in the repository of `name`."""
    found = [parse(key) for key, value in index.digests.items() if value == image]
    return [one for one in found if one.repository == name.repository]


def tags_to_push(index: StoreIndex, repository: str, tag: str) -> list[Reference]:
    """Return the tags to push: only the given one or, without one, all tags of the repository.

    `repository` can also contain the tag. Raises NotFound, Invalid.
    """
    given = bool(tag) or ":" in repository.rpartition("/")[2]
    reference = from_repo_and_tag(repository, tag)
    every = [parse(key) for key in sorted(index.tags)]
    found = [one for one in every if one.repository == reference.repository]
    if given:
        found = [one for one in found if one.tag == reference.tag]
    if not found:
        name = reference.familiar_name if given else reference.familiar_repository
        raise NotFound(f"An image does not exist locally with the tag: {name}")
    return found


def adds_new_tag(index: StoreIndex, record: ImageRecord, names: Sequence[Reference]) -> bool:
    """Whether one of `names` is a tag that the image of `record` does not have yet."""
    return any(not name.digest and index.tags.get(name.full_name) != record.id for name in names)


def add_image(
    index: StoreIndex, record: ImageRecord, names: Sequence[Reference], built: str | None = None
) -> StoreIndex:
    """Return `index` with an image and `names` for it added.

    If another image has one of these tags, the tag moves to the added image. `built` is what
    `StoreIndex.built` gets for these tags.
    """
    old = index.images.get(record.id)
    if old is not None:
        # A repeated digest moves to the end, because a tag of no build pushes the last index.
        together = tuple(dict.fromkeys(reversed((*old.manifests, *record.manifests))))[::-1]
        tagged = max(old.tagged, record.tagged)
        pulled = old.pulled and record.pulled
        record = msgspec.structs.replace(
            record,
            manifests=together,
            tagged=tagged,
            pulled=pulled,
            loaded=old.loaded and record.loaded,
            parent=record.parent or old.parent,
            users=_together(old.users, record.users),
        )
    tags = {name.full_name: record.id for name in names if not name.digest}
    digests = {name.full_name: record.id for name in names if name.digest}
    others = {key: value for key, value in index.built.items() if key not in tags}
    return StoreIndex(
        images={**index.images, record.id: record},
        tags={**index.tags, **tags},
        digests={**index.digests, **digests},
        built=others if built is None else others | dict.fromkeys(tags, built),
    )


def _together(old: tuple[str, ...] | None, new: tuple[str, ...] | None) -> tuple[str, ...] | None:
    return None if old is None or new is None else tuple(dict.fromkeys((*old, *new)))


def untag_image(
    index: StoreIndex, found: ImageMatch, users: Sequence[str], force: bool, running: bool = True
) -> UntagResult:
    """Return the result of removing the name by which an image was found.

    If the image was found by its id, all its names are removed. The image itself is removed with
    its last tag, or its last name. But unlike in Docker, it stays as long as containers use it.

    `users`: ids of the containers that use the image. `running`: whether one of them runs. Raises
    Conflict if these containers or the image's other names prevent the removal.
    """
    image = found.record.id
    short = image.removeprefix("sha256:")[:12]
    names = [key for table in (index.tags, index.digests) for key in table if table[key] == image]
    tags = [key for key in names if "@" not in key]
    if found.key:
        others = [key for key in (tags if found.key in tags else names) if key != found.key]
        if others:
            digests = _left_over(names, others, found.key) if found.key in tags else []
            return _without(index, image, [found.key, *digests], delete=False)
        if users and not force:
            raise Conflict(
                "conflict: unable to remove repository reference "
                f'"{parse(found.key).familiar_name}" '
                f"(must force) - container {users[0][:12]} is using its referenced image {short}"
            )
        return _without(index, image, names, delete=not users)
    if users and (running or not names or not force):
        way = "cannot" if running or not names else "must"
        user = f"{'running' if running else 'stopped'} container {users[0][:12]}"
        raise Conflict(
            f"conflict: unable to delete {short} ({way} be forced) - image is being used by {user}"
            "; remove the container first"
        )
    if len(tags) > 1 and not force:  # Docker has this text for tags of one repository, too
        raise Conflict(
            f"conflict: unable to delete {short} (must be forced) - image is referenced in "
            "multiple repositories"
        )
    return _without(index, image, names, delete=not users)


def _left_over(names: Sequence[str], tags: Sequence[str], gone: str) -> list[str]:
    """Return the digests that are removed together with the tag `gone`.

    These are the image's digests in the repository of `gone`. If the image has other `tags` in this
    repository, the digests stay, and the result is empty.
    """
    repository = parse(gone).repository
    if repository in {parse(key).repository for key in tags}:
        return []
    return [key for key in names if "@" in key and parse(key).repository == repository]


def _without(index: StoreIndex, image: str, keys: Sequence[str], *, delete: bool) -> UntagResult:
    gone = frozenset(keys)
    after = StoreIndex(
        images={key: value for key, value in index.images.items() if key != image or not delete},
        tags={key: value for key, value in index.tags.items() if key not in gone},
        digests={key: value for key, value in index.digests.items() if key not in gone},
        built={key: value for key, value in index.built.items() if key not in gone},
    )
    return UntagResult(after, [parse(key).familiar_name for key in keys], delete)


def _reference(text: str) -> Reference | None:
    try:
        return parse(text)
    except Invalid:
        return None
