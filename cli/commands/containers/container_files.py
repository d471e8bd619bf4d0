"""Implements `shoal container cp`, `diff`, `export` and `commit`, which use containers' files."""

import base64
import json
import os
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple

import click

from cli.client.client import Client
from cli.client.connection import Response
from cli.client.errors import ApiError, CliError
from cli.output.command_helpers import CONTAINER, pass_client
from cli.output.extract_tar import unpack_archive
from cli.output.output_file import CHUNK, write_archive
from cli.waiting.download import check_destination, local_destination

_STAT_HEADER = "X-Docker-Container-Path-Stat"
# Bits of `mode` in the API's answer, as in Go's os.FileMode.
_GO_DIRECTORY, _GO_LINK = 1 << 31, 1 << 27
_KINDS = ("C", "A", "D")


class CopyOptions(NamedTuple):
    """How to copy files.

    `owners`: files that root copies out of a container keep their owners, and files that are copied
    into it belong to the container's user. `follow`: if the path is a symbolic link, copy the file
    that it points to.
    """

    owners: bool = False
    follow: bool = False


@click.command()
@click.option(
    "-a",
    "--archive",
    "owners",
    is_flag=True,
    help="As root, keep the owners of files that you copy out of a container.",
)
@click.option(
    "-L",
    "--follow-link",
    "follow",
    is_flag=True,
    help="If the path is a symbolic link, copy the file that it points to.",
)
# This command prints nothing anyway.
@click.option("-q", "--quiet", is_flag=True, expose_value=False, hidden=True)
@click.argument("source", metavar="CONTAINER:PATH|PATH|-")
@click.argument("target", metavar="PATH|-|CONTAINER:PATH")
@pass_client
def cp(client: Client, owners: bool, follow: bool, source: str, target: str) -> None:
    """Copy files into or out of a container.

    With PATH/., copy only the contents of the directory PATH. With -, read or write a tar archive.
    With -a, files that you copy into a container belong to the container's user.
    """
    if not source or not target:
        raise click.UsageError("a path is empty; for the current directory, write .")
    from_container, to_container = parse_container_path(source), parse_container_path(target)
    if bool(from_container) == bool(to_container):
        raise click.UsageError(
            "give CONTAINER:PATH for one side, and a local path or - for the other"
        )
    if from_container:
        _copy_out(client, *from_container, target, CopyOptions(owners, follow))
    elif to_container:
        _copy_in(client, source, *to_container, CopyOptions(owners, follow))


def parse_container_path(text: str) -> tuple[str, str] | None:
    """Return the container and the path in CONTAINER:PATH.

    Returns None for a path on this machine, such as ./a:b or /a, and for -.
    """
    ref, colon, path = text.partition(":")
    if not colon or not ref or ref.startswith(".") or "/" in ref:
        return None
    return ref, path or "/"


def _copy_out(client: Client, ref: str, path: str, target: str, how: CopyOptions) -> None:
    check_destination(target)
    source = _followed(client, ref, path)[0] if how.follow else path
    response = client.open("GET", f"/containers/{ref}/archive", query={"path": source})
    if target == "-":
        shutil.copyfileobj(response, sys.stdout.buffer, CHUNK)
        return
    is_directory = bool(_path_stat(response)["mode"] & _GO_DIRECTORY)
    parent, name = local_destination(path, target, is_directory=is_directory)
    with tarfile.open(fileobj=response, mode="r|") as archive:
        unpack_archive(archive, parent, name, owners=how.owners)


def _copy_in(client: Client, source: str, ref: str, path: str, how: CopyOptions) -> None:
    if source == "-":
        if sys.stdin.isatty():
            raise click.UsageError("send a tar archive to standard input")
        _send(client, ref, path, sys.stdin.buffer, how)
        return
    here = Path(source)
    if not here.exists() and not (here.is_symlink() and not how.follow):
        raise CliError(f"{source}: there is no such file or directory")
    directory, name = _destination(client, here, source, ref, path)
    if how.follow or source.endswith(("/", "/.")):
        here = here.resolve()
    with tempfile.TemporaryFile() as packed:
        try:
            with tarfile.open(fileobj=packed, mode="w") as archive:
                archive.add(here, arcname=name)
        except OSError as error:
            raise CliError(f"cannot read {error.filename}: {error.strerror}") from error
        packed.seek(0)
        _send(client, ref, directory, packed, how)


def _destination(client: Client, here: Path, source: str, ref: str, path: str) -> tuple[str, str]:
    """Return the container's directory for the copy, and the name that the copy gets there.

    The name "." means that only the contents of a directory are copied. Raises CliError.
    """
    try:
        there, found = _followed(client, ref, path)
    except ApiError as error:
        if error.status == 404:
            raise
        directory = path if path.endswith(("/", "/.")) else PurePosixPath(path).parent
        raise CliError(
            f"container {ref}: there is no directory {directory}; create it first"
        ) from error
    if found is None and path.endswith(("/", "/.")) and not here.is_dir():
        raise CliError(f"container {ref}: there is no directory {path}; create it first")
    if found is not None and found["mode"] & _GO_DIRECTORY:
        only_contents = os.path.basename(source.rstrip("/")) == "."
        return there, "." if only_contents else os.path.basename(os.path.abspath(source))
    if found is not None and here.is_dir():
        raise CliError(f"cannot copy the directory {source} over the file {path}; name a directory")
    whole = PurePosixPath("/", there)
    return str(whole.parent), whole.name


def _followed(client: Client, ref: str, path: str) -> tuple[str, dict[str, Any] | None]:
    """Return `path`, or its target if `path` is a symbolic link.

    Also return the properties of this file, or None if it does not exist. Raises ApiError.
    """
    found = _stat(client, ref, path)
    if found is None or not found["mode"] & _GO_LINK:
        return path, found
    return found["linkTarget"], _stat(client, ref, found["linkTarget"])


def _stat(client: Client, ref: str, path: str) -> dict[str, Any] | None:
    """Return the properties of the container's file `path`, or None if it is missing.

    Raises ApiError.
    """
    try:
        return _path_stat(client.open("HEAD", f"/containers/{ref}/archive", query={"path": path}))
    except ApiError as error:
        # If there is no such container, this request raises an error that says so.
        client.get(f"/containers/{ref}/json")
        if error.status != 404:
            raise
        return None


def _send(client: Client, ref: str, directory: str, packed: IO[bytes], how: CopyOptions) -> None:
    client.open(
        "PUT",
        f"/containers/{ref}/archive",
        query={"path": directory, "noOverwriteDirNonDir": True, "copyUIDGID": how.owners},
        body=_chunks(packed),
        content_type="application/x-tar",
        patient=True,
    ).read()


def _chunks(stream: IO[bytes]) -> Iterator[bytes]:
    while piece := stream.read(CHUNK):
        yield piece


def _path_stat(response: Response) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(base64.b64decode(response.headers[_STAT_HEADER.lower()]))
    return found


@click.command()
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@pass_client
def diff(client: Client, ref: str) -> None:
    """Show which files a container has changed.

    Marks files as added (A), changed (C) or deleted (D), compared with the container's image.
    """
    for change in client.get(f"/containers/{ref}/changes") or ():
        click.echo(f"{_KINDS[change['Kind']]} {change['Path']}")


@click.command()
@click.option(
    "-o", "--output", metavar="FILE", help="Write the archive to FILE (default: standard output)."
)
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@pass_client
def export(client: Client, output: str | None, ref: str) -> None:
    """Export the file system of a container as a tar archive."""
    write_archive(client.open("GET", f"/containers/{ref}/export"), output)


@click.command()
@click.option("-m", "--message", default="", help="Comment in the history of the image.")
@click.option(
    "-a", "--author", default="", help="Author of the image, such as 'Ann <ann@example.com>'."
)
@click.option(
    "-c",
    "--change",
    multiple=True,
    metavar="INSTRUCTION",
    help="Apply a Dockerfile instruction to the image, such as 'CMD [\"sh\"]'.",
)
@click.option(
    "-p",
    "--pause/--no-pause",
    default=True,
    help="Whether to pause the container while its files are copied (default: yes).",
)
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@click.argument("name", metavar="[NAME[:TAG]]", required=False, default="")
@pass_client
def commit(
    client: Client,
    message: str,
    author: str,
    change: tuple[str, ...],
    pause: bool,
    ref: str,
    name: str,
) -> None:
    """Create an image from the current files of a container."""
    repository, colon, tag = name.rpartition(":")
    if not colon or "/" in tag:
        repository, tag = name, ""
    query: dict[str, object] = {
        "container": ref,
        "repo": repository or None,
        "tag": tag or None,
        "comment": message or None,
        "author": author or None,
        "changes": list(change) or None,
        "pause": pause,
    }
    click.echo(client.call("POST", "/commit", query=query, patient=True)["Id"])
