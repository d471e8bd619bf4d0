"""Carries the time of a service's last `--no-cache` from each image to the next. Does no I/O.

Each manager has a build cache for each tenant, and `--no-cache` renews only one. Without this
cutoff, a release through another would bring the old downloads back. Times are those of
`format_timestamp`, which sort as text; "" means no cutoff.
"""

import datetime as dt
from collections.abc import Sequence

import msgspec

from worker.builder.build_request import BuildRequest
from worker.builder.image_state import ImageState, encode_config, format_timestamp

_FIELD = "shoal.cache-cutoff"  # in an image's configuration


def choose_cutoff(request: BuildRequest, sources: Sequence[ImageState], now: dt.datetime) -> str:
    """Return the time before which cached steps are outdated. `sources` has the deployed image."""
    if not request.service:
        return ""
    if request.fresh:
        return format_timestamp(now)
    cutoffs = (source.config.get(_FIELD) for source in sources)
    return max((cutoff for cutoff in cutoffs if isinstance(cutoff, str)), default="")


def with_cutoff(state: ImageState, cutoff: str) -> ImageState:
    """Return `state` with this cutoff instead of one that its base image may have."""
    if state.config.get(_FIELD, "") == cutoff:
        return state
    return msgspec.structs.replace(state, raw=encode_config({**state.config, _FIELD: cutoff}))
