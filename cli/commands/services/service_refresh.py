"""Implements `shoal service refresh`, with which a scheduled job follows the tags of images."""

import copy
import itertools

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.service_specs import read_for_update
from cli.flags.resolve_image import pin_image_digest, short_image_name
from cli.output import format as fmt
from cli.output.command_helpers import pass_client, quiet_wait_option
from cli.waiting.service_progress import wait_converged


@click.command("refresh")
@click.option(
    "--with-registry-auth",
    is_flag=True,
    help="Let the nodes use your registry credentials to pull the images.",
)
@quiet_wait_option
@click.argument("refs", metavar="SERVICE...", nargs=-1, required=True)
@pass_client
def refresh_services(
    client: Client, with_registry_auth: bool, quiet: bool, refs: tuple[str, ...]
) -> None:
    """Update services whose tag now points to another image.

    A service stays as it is, and the exit code is 1, if its registry names no image, if that image
    was rolled back before, or if its last update is paused.
    """
    failed, codes = [], []
    for ref in dict.fromkeys(refs):
        try:
            _refresh(client, ref, with_login=with_registry_auth, quiet=quiet)
        except CliError as error:
            failed.append(f"{ref}: {error}")
            codes.append(error.exit_code)
    if failed:
        summary = CliError("\nError: ".join(failed))
        summary.exit_code = min(codes)  # unverified only if none has failed
        raise summary


def _refresh(client: Client, ref: str, *, with_login: bool, quiet: bool) -> None:
    # Imported here, because the import is slow.
    from cli.client.registry_auth import registry_auth_header

    found = read_for_update(client, ref)
    if "paused" in (found.get("UpdateStatus") or {}).get("State", ""):
        raise CliError(f"its last update is paused; for what to do, run: shoal why {ref}")
    spec = copy.deepcopy(found["Spec"])
    container = spec["TaskTemplate"]["ContainerSpec"]
    before = container["Image"]
    tag = container["Image"] = short_image_name(before)
    if "@" in tag:
        raise CliError(f"its image {tag} has no tag to follow; set one with `service update`")
    pin_image_digest(client, spec["TaskTemplate"], required=True)
    image = container["Image"]
    if _digest(image) == _digest(before):
        click.echo(f"{ref}: {tag} is up to date")
        return
    if _was_rolled_back(client, found["ID"], image):
        raise CliError(
            f"{image} was rolled back. Push another image, or try this one again with: "
            f"shoal service update --image {tag} {ref}"
        )
    click.echo(f"{ref}: updating to {image}")
    login = registry_auth_header(image) if with_login else None
    version = found["Version"]["Index"]
    answer = client.post(f"/services/{found['ID']}/update", spec, version=version, headers=login)
    fmt.show_warnings(answer)
    wait_converged(client, found["ID"], quiet=quiet, revision=answer.get("Revision"))


def _was_rolled_back(client: Client, service_id: str, image: str) -> bool:
    """Whether a rollback has ended the last revision of the service that had `image`."""
    for newer, older in itertools.pairwise(client.get(f"/services/{service_id}/history")):
        if _digest(older["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]) == _digest(image):
            return bool(newer["Cause"].startswith("rollback"))
    return False


def _digest(image: str) -> str:
    return image.partition("@")[2]
