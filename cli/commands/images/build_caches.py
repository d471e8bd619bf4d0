"""Implements `--cache-from` and `--cache-to` of `shoal build`, which share results of build steps.

The history of an image lists the steps that created its layers, so an image can serve as a cache.
It can be saved in a registry, or as an archive in a directory.
"""

import contextlib
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.client.registry_auth import registry_auth_header
from common.docker.image_reference import parse
from common.errors import Invalid

_ARCHIVE = "shoal-build-cache.tar"
_NAME = "shoal-build-cache"  # name of images that exist only while a cache is saved or used
_CHUNK = 1024 * 1024


class CacheLocation(NamedTuple):
    """A place for a build cache: the image named `image`, or an archive in `directory`.

    If both are empty, the built image itself is the cache.
    """

    image: str = ""
    directory: Path | None = None
    every_stage: bool = False  # whether to save the images of all build stages (mode=max)


def parse_cache_locations(given: Sequence[str], option: str) -> list[CacheLocation]:
    """Return the caches in the values of `option`, such as --cache-from. Raises CliError."""
    return [_one(text, option) for text in given]


def _one(text: str, option: str) -> CacheLocation:
    if "=" not in text:
        return CacheLocation(image=text)
    options = dict(part.partition("=")[::2] for part in text.split(","))
    kind, mode = options.pop("type", ""), options.pop("mode", "min")
    place = {"registry": "ref", "local": "src" if option == "--cache-from" else "dest"}.get(kind)
    value = options.pop(place, "") if place else ""
    known = (kind == "inline" and option == "--cache-to") or value
    if not known or options or mode not in ("min", "max"):
        place = "src" if option == "--cache-from" else "dest"
        raise CliError(
            f"{option} {text}: write type=registry,ref=IMAGE or type=local,{place}=DIRECTORY"
        )
    if mode == "max" and kind != "local":
        raise CliError(f"{option} {text}: mode=max is for type=local only; leave it out")
    if kind == "local":
        return CacheLocation(directory=Path(value), every_stage=mode == "max")
    return CacheLocation(image=value)


@contextlib.contextmanager
def import_caches(
    client: Client, caches: Sequence[CacheLocation], stages: Sequence[str] = ()
) -> Iterator[list[str]]:
    """Yield the names of the images that serve as caches.

    Caches in directories are loaded into the daemon, and removed from it when this context ends. A
    directory without a cache is left out. By then, `stages` is as for `export_caches`. Raises
    CliError.
    """
    names, found = [cache.image for cache in caches if cache.image], list[str]()
    try:
        for cache in caches:
            if cache.directory is not None:
                found += _load(client, cache.directory / _ARCHIVE)
        yield names + found
    finally:
        _remove(client, found, stages)


def _load(client: Client, archive: Path) -> list[str]:
    """Load the images in `archive`, if it exists, into the daemon. Return their names.

    If the archive is corrupt, print a warning. Raises CliError if the file cannot be read.
    """
    try:
        file = archive.open("rb")
    except FileNotFoundError:
        return []
    except OSError as error:
        raise CliError(f"--cache-from {archive.parent}: {error.strerror}") from error
    with file:
        chunks = iter(lambda: file.read(_CHUNK), b"")
        answer = client.stream_json(
            "POST", "/images/load", body=chunks, content_type="application/x-tar"
        )
        items = list(answer)
    if why := next((item["error"] for item in items if "error" in item), None):
        warning = f"--cache-from {archive.parent} is not used: {why}"
        click.echo(f"Warning: {warning}. Delete {archive}", err=True)
        return []
    lines = [str(item.get("stream", "")) for item in items]
    marks = (line.partition("Loaded image: ")[2].strip() for line in lines)
    return [name for name in marks if name]


def export_caches(client: Client, caches: Sequence[CacheLocation], stages: Sequence[str]) -> None:
    """Save the results of a build in `caches`.

    `stages` are the ids of the images of the built stages. The last one is the built image. Raises
    CliError.
    """
    for cache in caches:
        if cache.image:
            _push(client, cache.image, stages[-1])
        elif cache.directory is not None:
            _write(client, cache.directory, stages if cache.every_stage else stages[-1:])


def _push(client: Client, name: str, image: str) -> None:
    try:
        reference = parse(name)
    except Invalid as error:
        raise CliError(f"--cache-to {name}: {error}") from error
    tag = {"repo": reference.repository, "tag": reference.tag}
    client.post(f"/images/{image}/tag", **tag)
    for item in client.stream_json(
        "POST",
        f"/images/{reference.repository}/push",
        query={"tag": reference.tag},
        body=b"",
        headers=registry_auth_header(name),
    ):
        if "error" in item:
            raise CliError(f"--cache-to {name}: {item['error']}")


def _write(client: Client, directory: Path, images: Sequence[str]) -> None:
    """Write an archive with `images` to `directory`. Once complete, it replaces an older one."""
    mark, names = uuid.uuid4().hex[:12], list[str]()
    new = directory / f"{_ARCHIVE}.{mark}"
    try:
        for number, image in enumerate(dict.fromkeys(images)):
            client.post(f"/images/{image}/tag", repo=_NAME, tag=f"{mark}-{number}")
            names.append(f"{_NAME}:{mark}-{number}")
        answer = client.open("GET", "/images/get", query={"names": names})
        directory.mkdir(parents=True, exist_ok=True)
        with new.open("wb") as out:
            while data := answer.read(_CHUNK):
                out.write(data)
        new.replace(directory / _ARCHIVE)
    except OSError as error:
        raise CliError(f"--cache-to {directory}: {error.strerror}") from error
    finally:
        new.unlink(missing_ok=True)
        _remove(client, names, images)


def _remove(client: Client, names: Sequence[str], stages: Sequence[str]) -> None:
    """Remove `names`, except the last name of the built image, which would be deleted with it."""
    for name in names:
        with contextlib.suppress(ApiError):  # another build may have removed the image
            if not stages or client.get(f"/images/{stages[-1]}/json")["RepoTags"] != [name]:
                client.delete(f"/images/{name}")
