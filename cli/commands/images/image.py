"""Implements `shoal image`, which manages the images of this node."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.lazy_loading import LazyCommands
from cli.flags import flag_types, resolve_image
from cli.output import format as fmt
from cli.output.command_helpers import (
    for_each_ref,
    inspect_each,
    list_options,
    output_option,
    pass_client,
    quiet_option,
    template_option,
)
from cli.output.output_file import write_archive
from cli.output.sanitize_terminal import print_unfiltered, replace_control_chars
from cli.output.timestamps import format_timestamp

CHUNK = 1024 * 1024  # maximum number of bytes to send at once


@click.group(
    commands=LazyCommands("image", {"build": "images.build", "prune": "host.prune:images"})
)
def image() -> None:
    """Build, pull, show and remove images."""


@image.command()
@click.option("-a", "--all-tags", is_flag=True, help="Pull all tags of the repository.")
@click.option(
    "--platform",
    default=None,
    metavar="OS/ARCH",
    help="Pull the image for this platform, such as linux/arm64 (default: this machine's).",
)
@click.option("-q", "--quiet", is_flag=True, help="Show no progress.")
@click.argument("reference", metavar="NAME[:TAG|@DIGEST]")
@pass_client
def pull(client: Client, all_tags: bool, platform: str | None, quiet: bool, reference: str) -> None:
    """Pull an image from its registry."""
    if all_tags and _split(reference, default="")[1]:
        raise click.UsageError("--all-tags takes a name without a tag")
    pull_with_progress(client, reference, platform, quiet=quiet, all_tags=all_tags)


def pull_with_progress(
    client: Client,
    reference: str,
    platform: str | None = None,
    *,
    quiet: bool = False,
    err: bool = False,
    all_tags: bool = False,
) -> None:
    """Let the daemon pull an image, and show the progress. Raises CliError.

    With `err`, the progress is printed to standard error. With `all_tags`, all tags are pulled.
    """
    name, tag = _split(reference)
    tag = "" if all_tags else tag
    query: dict[str, object] = {"fromImage": name, "tag": tag, "platform": platform}
    headers = _credentials(reference)
    _follow(
        client.stream_json("POST", "/images/create", query=query, body=b"", headers=headers),
        quiet=quiet,
        err=err,
    )


_platform = click.option(
    "--platform",
    metavar="OS/ARCH",
    callback=lambda _, __, text: flag_types.parse_platform(text),
    help="Fail if the image is for a different platform, such as linux/arm64.",
)


@image.command()
@click.option("-a", "--all-tags", is_flag=True, help="Push all tags of the repository.")
@click.option("-q", "--quiet", is_flag=True, help="Show no progress.")
@_platform
@click.argument("reference", metavar="NAME[:TAG]")
@pass_client
def push(client: Client, all_tags: bool, quiet: bool, platform: str | None, reference: str) -> None:
    """Push an image to the registry in its name."""
    name, tag = _split(reference, default="")
    if all_tags and tag:
        raise click.UsageError("--all-tags takes a name without a tag")
    query: dict[str, object] = {"tag": None if all_tags else tag or "latest"}
    query["platform"] = platform
    objects = client.stream_json(
        "POST", f"/images/{name}/push", query=query, body=b"", headers=_credentials(reference)
    )
    _follow(objects, quiet=quiet)


@image.command()
@click.option(
    "-i",
    "--input",
    "source",
    metavar="FILE",
    help="Read the archive from FILE (default: standard input).",
)
@click.option("-q", "--quiet", is_flag=True, help="Print only the names of the loaded images.")
@_platform
@click.argument("file", required=False, metavar="[FILE]")
@pass_client
def load(
    client: Client, source: str | None, quiet: bool, platform: str | None, file: str | None
) -> None:
    """Load images from an archive of `shoal save`."""
    if source and file:
        raise click.UsageError(
            f"both {file} and --input {source} name an archive; give only one of them"
        )
    with _source(source or file) as stream:
        objects = client.stream_json(
            "POST",
            "/images/load",
            query={"platform": platform, "quiet": quiet},
            body=_chunks(stream),
            content_type="application/x-tar",
        )
        _follow(objects)


@image.command("import")
@click.option("-m", "--message", default="", help="Comment in the history of the image.")
@click.option(
    "-c",
    "--change",
    multiple=True,
    metavar="INSTRUCTION",
    help="Apply a Dockerfile instruction to the image, such as 'CMD [\"sh\"]'.",
)
@click.argument("file", metavar="FILE|URL|-")
@click.argument("reference", required=False, default="", metavar="[NAME[:TAG]]")
@pass_client
def import_archive(
    client: Client, message: str, change: tuple[str, ...], file: str, reference: str
) -> None:
    """Create an image from a tar archive of a file system."""
    name, tag = _split(reference, default="") if reference else ("", "")
    query: dict[str, object] = {
        "fromSrc": file if (is_url := file.startswith(("http://", "https://"))) else "-",
        "repo": name or None,
        "tag": tag or None,
        "message": message or None,
        "changes": list(change) or None,
    }
    if is_url:  # the daemon downloads the archive
        _follow(client.stream_json("POST", "/images/create", query=query))
        return
    with _source(None if file == "-" else file) as stream:
        _follow(
            client.stream_json(
                "POST",
                "/images/create",
                query=query,
                body=_chunks(stream),
                content_type="application/x-tar",
            )
        )


@image.command("ls")
# No image is hidden, so this changes nothing.
@click.option("-a", "--all", "everything", is_flag=True, hidden=True)
@click.option(
    "--digests",
    is_flag=True,
    help="Show the digests of the images, too.",
)
@click.option("--no-trunc", is_flag=True, help="Show ids in full.")
@list_options
@click.argument("reference", metavar="[NAME[:TAG]]", required=False)
@pass_client
def list_images(
    client: Client,
    everything: bool,
    digests: bool,
    no_trunc: bool,
    wanted: tuple[str, ...],
    quiet: bool,
    output: str,
    reference: str | None,
) -> None:
    """List the images of this node.

    With NAME, list only images of that name, which may contain * as a wildcard.
    """
    chosen = flag_types.parse_filters((*wanted, *([f"reference={reference}"] if reference else [])))
    images: list[dict[str, Any]] = client.get("/images/json", all=everything, filters=chosen)
    headings = ["REPOSITORY", "TAG", "DIGEST", "IMAGE ID", "CREATED", "SIZE"]
    found = [(row, item) for item in images for row in _rows(item, whole=no_trunc)]
    rows, items = [list(row) for row, _ in found], [item for _, item in found]
    if not digests and ".Digest" not in output:
        headings.pop(2)
        rows = [[*row[:2], *row[3:]] for row in rows]
    if quiet:
        identifiers = dict.fromkeys(row[headings.index("IMAGE ID")] for row in rows)
        headings, rows = ["IMAGE ID"], [[each] for each in identifiers]
    fmt.show_list(headings, rows, images if output == "json" else items, quiet=quiet, output=output)


def _rows(item: dict[str, Any], *, whole: bool) -> Iterator[tuple[str, ...]]:
    """Yield a row for each name of an image, or one row if it has no name."""
    digests = dict(text.split("@") for text in item["RepoDigests"] or ())
    names = item["RepoTags"] or [f"{name}:<none>" for name in digests] or ["<none>:<none>"]
    for name in names:
        repository, _, tag = name.rpartition(":")
        yield (
            repository,
            tag,
            digests.get(repository, "<none>"),
            item["Id"] if whole else fmt.short_id(item["Id"]),
            f"{fmt.time_since(item['Created'])} ago",
            fmt.human_size(item["Size"]),
        )


@image.command()
@click.option(
    "-o", "--output", metavar="FILE", help="Write the archive to FILE (default: standard output)."
)
@_platform
@click.argument("images", nargs=-1, required=True)
@pass_client
def save(client: Client, output: str | None, platform: str | None, images: tuple[str, ...]) -> None:
    """Save images in one archive, for `shoal load`."""
    query: dict[str, object] = {"names": list(images), "platform": platform}
    write_archive(client.open("GET", "/images/get", query=query), output)


@image.command()
@click.argument("source", metavar="IMAGE")
@click.argument("reference", metavar="NAME[:TAG]")
@pass_client
def tag(client: Client, source: str, reference: str) -> None:
    """Give an image an additional name."""
    name, own = _split(reference)
    client.post(f"/images/{source}/tag", repo=name, tag=own)


@image.command()
@output_option
@quiet_option
@click.option("--no-trunc", is_flag=True, help="Show ids and commands in full.")
@click.option(
    "-H",
    "--human/--no-human",
    default=True,
    help="Print times and sizes in readable form (default: yes).",
)
@_platform
@click.argument("ref", metavar="IMAGE")
@pass_client
def history(
    client: Client,
    output: str,
    quiet: bool,
    no_trunc: bool,
    human: bool,
    platform: str | None,
    ref: str,
) -> None:
    """Show how the layers of an image were made, newest first."""
    found: list[dict[str, Any]] = client.get(f"/images/{ref}/history", platform=platform)
    rows = [
        (
            item["Id"] if no_trunc else fmt.short_id(item.get("Id") or "<missing>"),
            f"{fmt.time_since(item['Created'])} ago"
            if human
            else format_timestamp(item["Created"]),
            item["CreatedBy"] if no_trunc else _cut(item["CreatedBy"]),
            fmt.human_size(item["Size"]) if human else str(item["Size"]),
            item["Comment"],
        )
        for item in found
    ]
    headings = ("IMAGE", "CREATED", "CREATED BY", "SIZE", "COMMENT")
    fmt.show_list(headings, rows, found, quiet=quiet, output=output, whole=no_trunc)


def _cut(text: str, width: int = 45) -> str:
    return text if len(text) <= width else f"{text[: width - 1]}…"


@image.command()
@template_option
@_platform
@click.argument("images", nargs=-1, required=True)
@pass_client
def inspect(client: Client, output: str, platform: str | None, images: tuple[str, ...]) -> None:
    """Show all details of images."""
    inspect_each(images, lambda ref: client.get(f"/images/{ref}/json", platform=platform), output)


@image.command("rm")
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Remove an image with several names, and names of an image that containers still use.",
)
@click.argument("images", nargs=-1, required=True)
@pass_client
def remove(client: Client, force: bool, images: tuple[str, ...]) -> None:
    """Remove images from this node."""

    def delete(ref: str) -> None:
        for gone in client.delete(f"/images/{ref}", force=force):
            for what, name in gone.items():
                click.echo(f"{what}: {name}")

    for_each_ref(images, delete, say=None, may_lack=force)


def _split(reference: str, default: str = "latest") -> tuple[str, str]:
    if reference.endswith((":", "@")):  # probably an unset variable
        raise CliError(f"invalid reference format: {reference!r} lacks its tag or digest; add it")
    if "@" in reference:
        name, _, digest = reference.partition("@")
        return name, digest
    name, colon, tag = reference.rpartition(":")
    if not colon or "/" in tag:
        return reference, default
    return name, tag


def _source(file: str | None) -> IO[bytes]:
    if file is None:
        if sys.stdin.isatty():
            raise CliError("no archive: name a FILE, or send one to standard input")
        return sys.stdin.buffer
    try:
        return Path(file).open("rb")
    except OSError as error:
        raise CliError(f"cannot read {file}: {error.strerror}") from error


def _chunks(stream: IO[bytes]) -> Iterator[bytes]:
    while piece := stream.read(CHUNK):
        yield piece


def _follow(objects: Iterator[dict[str, Any]], *, quiet: bool = False, err: bool = False) -> None:
    """Show the progress messages in `objects`. Raises CliError if one of them is an error."""
    live = (sys.stderr if err else sys.stdout).isatty()
    for item in objects:
        if "error" in item:
            raise CliError(str(item["error"]))
        text = item.get("stream") or item.get("status") or ""
        moving = "progressDetail" in item and item["progressDetail"]
        if quiet or not text or (moving and not live):
            continue
        prefix = f"{item['id']}: " if "id" in item else ""
        line = f"{prefix}{text.rstrip()} {item.get('progress', '')}".rstrip()
        if moving:
            print_unfiltered(f"\r\033[K{replace_control_chars(line)}", nl=False, err=err)
        else:
            if live:
                # The line may still have a progress bar.
                print_unfiltered("\r\033[K", nl=False, err=err)
            click.echo(line, err=err)


@image.command()
@click.argument("reference", metavar="NAME[:TAG]")
@pass_client
def share(client: Client, reference: str) -> None:
    """Share an image of this manager with the cluster.

    Prints the name under which services can use the image on every node.
    """
    from common.docker.image_reference import parse

    tags = client.get(f"/images/{reference}/json")["RepoTags"] or ()
    if not tags:
        raise CliError(f"{reference} has no tag; give it one: shoal tag {reference} NAME:TAG")
    named = [tag for tag in tags if tag == parse(reference).familiar_name] or tags
    name = parse(named[0])
    path = f"{name.path.removeprefix('library/')}:{name.tag}"
    with client.waiting_for_leader(same_manager=True):
        click.echo(resolve_image.push_to_managers(client, [named[0]], path)["Image"])


def _credentials(reference: str) -> dict[str, str]:
    # Imported here, because the import is slow.
    from cli.client.registry_auth import registry_auth_header

    return registry_auth_header(reference)
