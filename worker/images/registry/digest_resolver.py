"""Asks registries to which image a name refers, without pulling the image.

So all tasks of a service use the same image, even if the name refers to another image later.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import msgspec

from common.docker.image_reference import Reference
from common.errors import Invalid, Unavailable
from common.reason_codes import Reason
from common.volumes.image_settings import ImageSettings, telling_variables
from worker.images.registry.repository import ImageSource
from worker.images.store import manifest as manifests
from worker.images.store.manifest import ManifestIndex

# Maximum number of answers that are kept. They stay correct, because a digest always refers to the
# same image.
_KNOWN_MAX = 1000


class ResolvedImage(msgspec.Struct, frozen=True, kw_only=True):
    """The image to which a name refers in its registry.

    `platforms` have the form that Docker's API returns.
    """

    digest: str
    media_type: str
    size: int  # size of the manifest or index, in bytes
    platforms: list[dict[str, str]]


class ImageResolver:
    """Resolves image names. Keeps the answers, because registries limit requests for manifests."""

    def __init__(self) -> None:
        self._known: dict[str, ResolvedImage] = {}

    async def resolve(self, repository: ImageSource, reference: Reference) -> ResolvedImage:
        """Return the image to which a name refers.

        Raises NotFound, Forbidden, Unavailable, Invalid.
        """
        if (
            self._known
            and (digest := await repository.resolve_digest(reference.digest_or_tag)) in self._known
        ):
            return self._known[digest]
        found = await _resolve(repository, reference)
        if len(self._known) >= _KNOWN_MAX:
            del self._known[next(iter(self._known))]
        self._known[found.digest] = found
        return found


@contextlib.asynccontextmanager
async def lookup_deadline(reference: Reference, seconds: float) -> AsyncIterator[None]:
    """Raise Unavailable if the block takes longer than `seconds`."""
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError as error:
        raise Unavailable(
            f"cannot reach registry {reference.host}: it does not answer in time",
            reason=Reason.REGISTRY_UNREACHABLE,
        ) from error


async def current_digest(repository: ImageSource, reference: Reference) -> str:
    """Return the digest of a name. Only if HEAD gives none, read the manifest or its error."""
    target = reference.digest_or_tag
    return await repository.resolve_digest(target) or (await repository.manifest(target))[0]


async def declared_settings(repository: ImageSource, reference: Reference) -> ImageSettings:
    """Return what an image declares about its data, for this machine's platform."""
    name = reference.familiar_name
    found = manifests.parse((await repository.manifest(reference.digest_or_tag))[1], name)
    if isinstance(found, ManifestIndex):
        chosen = manifests.select_manifest(found, manifests.parse_platform(), name)
        found = manifests.parse((await repository.manifest(chosen.digest))[1], name)
    if isinstance(found, ManifestIndex):
        raise Invalid(f"the index of {name} leads to another index")
    config = manifests.parse_config(await repository.read_blob(found.config), None, name).config
    paths = (config or {}).get("Volumes")
    env, entrypoint, cmd = (_texts((config or {}).get(k)) for k in ("Env", "Entrypoint", "Cmd"))
    return ImageSettings(
        volumes=tuple(paths) if isinstance(paths, dict) else (),
        env=telling_variables(env, entrypoint, cmd),
    )


def _texts(value: object) -> list[str]:
    return [entry for entry in value if isinstance(entry, str)] if isinstance(value, list) else []


async def _resolve(repository: ImageSource, reference: Reference) -> ResolvedImage:
    digest, data = await repository.manifest(reference.digest_or_tag)
    found = manifests.parse(data, reference.familiar_name)
    if isinstance(found, ManifestIndex):
        there = [one.platform for one in found.manifests if one.platform]
    else:
        raw = await repository.read_blob(found.config)
        there = [manifests.parse_config(raw, len(found.layers), reference.familiar_name).platform]
    rows = [msgspec.to_builtins(platform) for platform in there]
    default = manifests.OCI_INDEX if isinstance(found, ManifestIndex) else manifests.OCI_MANIFEST
    return ResolvedImage(
        digest=digest,
        media_type=found.media_type or default,
        size=len(data),
        platforms=[{key: value for key, value in row.items() if value} for row in rows],
    )
