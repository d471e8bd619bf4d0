"""Records in an image's config which tenant has built it. Does no I/O.

`stack deploy` uses the deployed image as `--cache-from`. An image's history can claim any step for
any layer, so a tenant could put files into another's build, and from there into its cache and its
other stacks. Tenants can share only what they have built, so they cannot avoid this record.
"""

from collections.abc import Iterable, Mapping

import msgspec

from common.docker.image_reference import is_shared_image
from worker.builder.image_state import ImageState, encode_config

_FIELD = "shoal.tenant"  # top-level key in the image config JSON; missing in an admin's build


def trusted_sources(sources: Iterable[ImageState], tenant: str) -> list[ImageState]:
    """Return the `--cache-from` images whose steps `tenant` may reuse. An admin is ""."""
    return [source for source in sources if source.config.get(_FIELD, tenant) == tenant]


def with_owner(state: ImageState, tenant: str, sources: Mapping[str, ImageState]) -> ImageState:
    """Record `tenant` in the result of a build. `sources`: the `--cache-from` images, by name.

    A result that equals a shared image keeps its id, so that no task is replaced.
    """
    shared_ids = {source.id for name, source in sources.items() if is_shared_image(name)}
    if not tenant or state.id in shared_ids:
        return state
    return msgspec.structs.replace(state, raw=encode_config({**state.config, _FIELD: tenant}))
