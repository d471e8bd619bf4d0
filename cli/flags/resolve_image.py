"""Looks up the digests of images, and writes them into specs, so that all nodes run the same image.

If no digest is known, the spec keeps the tag, and the user gets a warning. A command that nobody
watches can require the digest instead.
"""

from collections.abc import Mapping
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, LeaderTimeout, NoResponse
from common.errors import Invalid
from common.model import extension_labels

Spec = dict[str, Any]
Pinned = tuple[str, list[Spec] | None]

RESOLVE = ("auto", "always", "changed", "never", "require")


no_resolve_option = click.option(
    "--no-resolve-image",
    is_flag=True,
    help="Let each node look up the image's tag itself (default: the tag is looked up once, so "
    "that all nodes run the same image).",
)


resolve_option = click.option(
    "--resolve-image",
    type=click.Choice(RESOLVE),
    default="auto",
    show_default=True,
    help="When to take the image that a tag means now: always, only for changed names, or never. "
    "auto is like always, but follows pull_policy, and stateful services keep their image. "
    "require is like auto, but stops with an error if a lookup fails.",
)


def pin_image_digest(client: Client, template: Spec, *, required: bool = False) -> None:
    """Look up the image of a task template, and store its digest and platforms in the template.

    If that fails, warn; with `required`, raise CliError.
    """
    image = template["ContainerSpec"]["Image"]
    told = resolve_digest(client, image)
    if isinstance(told, CliError) and required:
        raise lookup_refusal(image, told)
    if isinstance(told, CliError):
        _warn(lookup_warning(image, told))
    else:
        set_image(template, *told)


def resolve_digest(client: Client, image: str) -> Pinned | CliError:
    """Return the image with its digest and platforms, or the error if they are not available."""
    # Imported here and below, because lists of services and tasks would start 20 ms later.
    from cli.client.registry_auth import registry_auth_header
    from common.docker.image_reference import parse

    try:
        name = parse(image)
    except Invalid:
        return image, None  # the daemon reports the invalid name
    try:
        found = client.call(
            "GET", f"/distribution/{image}/json", headers=registry_auth_header(image)
        )
    except CliError as error:
        if _is_cluster_error(error):
            raise
        return error
    digest = found["Descriptor"]["digest"]
    platforms = [_platform(each) for each in found.get("Platforms") or ()]
    return image if name.digest else f"{name.familiar_name}@{digest}", platforms


def _is_cluster_error(error: CliError) -> bool:
    """Whether the lookup failed because the manager is unreachable or has no leader."""
    if isinstance(error, NoResponse):
        return not isinstance(error.__cause__, TimeoutError)  # the registry may be slow
    if isinstance(error, ApiError):
        return error.is_leaderless
    return isinstance(error, LeaderTimeout)


def push_to_managers(client: Client, images: list[str], name: str | None) -> Spec:
    """Bring images of the daemon's node to the managers, and return the daemon's answer."""
    query: dict[str, object] = {"image": images, "name": name}
    return dict(client.call("POST", "/shoal/images/share", query=query, patient=True))


def set_shared_image(template: Spec, shared: Spec) -> None:
    """Store the image and the platforms of an answer of /shoal/images/share in a task template."""
    set_image(template, shared["Image"], [_platform(each) for each in shared["Platforms"]])


def reuse_deployed_image(spec: Spec, before: Spec) -> None:
    """Give the service `spec` the image that was built for its deployed spec `before`."""
    template = before["TaskTemplate"]
    platforms = (template.get("Placement") or {}).get("Platforms")
    set_image(spec["TaskTemplate"], template["ContainerSpec"]["Image"], platforms)
    if label := before["Labels"].get(extension_labels.SOURCES):
        spec["Labels"] = spec.get("Labels", {}) | {extension_labels.SOURCES: label}


def set_image(template: Spec, image: str, platforms: list[Spec] | None) -> None:
    template["ContainerSpec"]["Image"] = image
    if platforms:
        template["Placement"] = (template.get("Placement") or {}) | {"Platforms": platforms}


def _warn(text: str) -> None:
    click.echo(f"Warning: {text}", err=True)


def lookup_refusal(image: str, error: CliError) -> CliError:
    return CliError(f"cannot look up {image}, so nothing was changed: {error}")


def lookup_warning(image: str, error: CliError) -> str:
    from common.docker.image_reference import DEFAULT_HOST, parse

    asked = parse(image)
    host = "Docker Hub" if asked.host == DEFAULT_HOST else asked.host
    name = asked.familiar_name.removeprefix(f"{asked.host}/")
    missing = isinstance(error, ApiError) and error.status == 404
    if missing:
        return f"{host} shows no {name}: {error}. Unless the nodes have it, correct the name"
    effect = "Each node runs what it finds under that name; they may differ"
    return f"{image} was not looked up: {error}. {effect}"


def short_image_name(image: str) -> str:
    """Return an image's name for tables. If it has a tag, the digest is left out."""
    name, at, digest = image.partition("@")
    if not at or ":" in name.rpartition("/")[2]:
        return name
    # Imported here, because few lists need it.
    from common.docker.image_reference import is_shared_image

    return f"{name}{at}{digest[:19]}" if is_shared_image(image) else image


def familiar_name(image: str) -> str:
    from common.docker.image_reference import parse

    try:
        return parse(image).familiar_name
    except Invalid:
        return image


def _platform(found: Mapping[str, Any]) -> Spec:
    """Return a platform in the form of specs.

    The architecture is left out for 32-bit ARM, because images and nodes give it different names.
    """
    arch = str(found.get("architecture", ""))
    return {"Architecture": "" if arch.lower() == "arm" else arch, "OS": found.get("os", "")}
