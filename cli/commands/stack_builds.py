"""Builds the images of a stack's services, shares them, and writes their names into the specs.

A service's label `shoal.sources` is a digest of its image's name and of what that was built from.
So unchanged sources are recognised on any manager, also one without the cache of the last build.
"""

import contextlib
import hashlib
import io
import json
import re
import sys
import time
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import click

from cli.commands import build_context
from cli.commands.build import show
from cli.daemon.client import Client
from cli.daemon.credentials import every_login
from cli.daemon.errors import ApiError, CliError
from cli.flags.resolve_image import Spec, keep_image, put_shared
from common.compose.builds import Build, repository
from common.docker.image_reference import is_shared
from common.model.extension_labels import SOURCES, STACK

_BUILT = re.compile(r"Successfully built ([0-9a-f]{12})\n")
_LAST_LINES = 20  # how many pieces of the output of a failed build --quiet shows


def build_all(
    client: Client, stack: Spec, builds: Mapping[str, Build], *, again: bool, quiet: bool
) -> None:
    """Give each service in `builds` a shared image. With `again`, build unchanged sources, too.

    Raises CliError. The cluster's objects are not changed.
    """
    compared = _compared(client, stack, builds)
    for spec, before, sources in compared:
        name = spec["Name"]
        try:
            shared = _still_shared(client, _image(before)) if sources and not again else None
            text = "its sources are unchanged"
            if shared is None:
                began = time.monotonic()
                if not quiet:
                    click.echo(f"{name}: building {builds[name].context}")
                ids, sources = _build(client, builds[name], _image(before), quiet=quiet)
                shared = share(client, ids, repository(name))
                text = f"built in {time.monotonic() - began:.0f} s"
        except CliError as error:
            raise CliError(f"{name}: {error}; the stack was not changed") from error
        put_shared(spec["TaskTemplate"], shared)
        spec["Labels"] = spec.get("Labels", {}) | {SOURCES: _label(sources, shared["Image"])}
        if not quiet:
            click.echo(f"{name}: {text}")
    # No service names the earlier images yet, so they may have expired during the later builds.
    for spec, _, _ in compared[:-1]:
        try:
            share(client, [_image(spec)], None)
        except CliError as error:
            raise CliError(f"{spec['Name']}: {error}; the stack was not changed") from error


def plan_all(client: Client, stack: Spec, builds: Mapping[str, Build]) -> None:
    """Give the services whose sources are unchanged their deployed image. Raises CliError."""
    for spec, before, sources in _compared(client, stack, builds):
        if sources:
            keep_image(spec, before)


def share(client: Client, images: list[str], name: str | None) -> Spec:
    """Bring images of the daemon's node to the managers, and return the daemon's answer."""
    query: dict[str, object] = {"image": images, "name": name}
    return dict(client.call("POST", "/shoal/images/share", query=query, patient=True))


def _compared(
    client: Client, stack: Spec, builds: Mapping[str, Build]
) -> list[tuple[Spec, Spec, str]]:
    """Return each service to build, its deployed spec, and its sources' digest if it is unchanged.

    A missing directory or Dockerfile of any service is found here, before the first build.
    """
    there = client.get("/services", filters={"label": [f"{STACK}={stack['Name']}"]})
    deployed = {each["Spec"]["Name"]: each["Spec"] for each in there}
    found = []
    for spec in (each for each in stack["Services"] if each["Name"] in builds):
        build, before, sources = builds[spec["Name"]], deployed.get(spec["Name"], {}), ""
        try:
            context = _context(build)
            if label := (before.get("Labels") or {}).get(SOURCES):
                for _ in context.chunks:
                    pass
                if label == _label(now := _sources(build, context), _image(before)):
                    sources = now
        except CliError as error:
            raise CliError(f"{spec['Name']}: {error}") from error
        found.append((spec, before, sources))
    return found


def _context(build: Build) -> build_context.Context:
    names = [build.dockerfile] if build.dockerfile else ["Dockerfile", "dockerfile"]
    if not any((build.context / name).is_file() for name in names):
        raise CliError(
            f"there is no {build.context / names[0]}; correct context: or dockerfile: under build:"
        )
    return build_context.from_directory(build.context, build.dockerfile, io.BytesIO())


def _sources(build: Build, context: build_context.Context) -> str:
    """Return the digest of a build's inputs. All chunks of `context` must have been read."""
    settings = context.dockerfile, build.arguments, build.target, build.platforms
    return _digest(context.digest(), settings, sorted(build.secrets))


def _label(sources: str, image: str) -> str:
    return _digest(sources, image)  # with the image, which `service update --image` may change


def _digest(*values: object) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:32]


def _image(spec: Spec) -> str:
    return str(spec.get("TaskTemplate", {}).get("ContainerSpec", {}).get("Image", ""))


def _still_shared(client: Client, image: str) -> Spec | None:
    """Make sure that a majority of managers has `image`. Return None if it is lost."""
    try:
        return share(client, [image], None)
    except ApiError as error:
        if error.status != 404:
            raise
        return None


def _build(client: Client, build: Build, deployed: str, *, quiet: bool) -> tuple[list[str], str]:
    """Return the id of the image for each platform, and the digest of the sources as sent."""
    ids = []
    for platform in build.platforms or (None,):
        context = _context(build)
        with _session(client, build) as session:
            query: dict[str, object] = {
                "dockerfile": context.dockerfile,
                "buildargs": build.arguments or None,
                "target": build.target or None,
                "platform": platform,
                "cachefrom": json.dumps([deployed]) if is_shared(deployed) else None,
                "background": True,
                "session": session,
            }
            objects = client.objects(
                "POST",
                "/build",
                query=query,
                body=context.chunks,
                content_type="application/x-tar",
                headers=every_login(),
            )
            ids.append(_follow(objects, quiet=quiet))
    return ids, _sources(build, context)


def _session(client: Client, build: Build) -> contextlib.AbstractContextManager[str | None]:
    if not build.secrets and not build.ssh:
        return contextlib.nullcontext()
    # Imported only when needed, because the import takes long.
    from cli.commands import build_session

    return build_session.opened(client, build.secrets, build_session.agents(build.ssh))


def _follow(objects: Iterator[dict[str, Any]], *, quiet: bool) -> str:
    """Show a build's output, and return the id of its image. Raises CliError."""
    built: list[str] = []
    hidden: deque[dict[str, Any]] = deque(maxlen=_LAST_LINES)
    result = ""  # the beginning of the id

    def shown() -> Iterator[dict[str, Any]]:
        nonlocal result
        for item in objects:
            if "error" in item:
                with contextlib.redirect_stdout(sys.stderr):
                    show(iter(hidden), quiet=False, built=[])
                raise CliError(str(item["error"]))
            if found := _BUILT.fullmatch(str(item.get("stream"))):
                result = f"sha256:{found[1]}"
            if quiet and "aux" not in item:
                hidden.append(item)
            else:
                yield item

    show(shown(), quiet=False, built=built)
    for id in built:
        if result and id.startswith(result):
            return id
    raise CliError("the connection to the daemon ended before the build")
