"""Records in an image's config which tenant has built it. Does no I/O.

`stack deploy` uses the deployed image as `--cache-from`. An image's history can claim any step for
any layer, so a tenant could put files into another's build, and from there into its cache and its
other stacks. A tenant can share only what it has built, so its layers come with this record.
The exception is a role for all stacks, which can run any image.
"""

import msgspec

from worker.builder.image_state import ImageState, encode_config

OWNER_FIELD = "shoal.tenant"  # top-level key in the image config JSON; missing in an admin's build


def is_trusted(image: ImageState, tenant: str) -> bool:
    """Whether `tenant` may reuse the layers of a `--cache-from` image. An admin is ""."""
    return bool(image.config.get(OWNER_FIELD, tenant) == tenant)


def with_owner(state: ImageState, tenant: str) -> ImageState:
    """Record `tenant` in the result of a build. An admin's keeps the owner of its base image."""
    if not tenant:
        return state
    return msgspec.structs.replace(state, raw=encode_config({**state.config, OWNER_FIELD: tenant}))
