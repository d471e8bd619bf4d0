"""Records a service's last `--no-cache` build time in its image config. Does no I/O.

Each manager has a build cache for each tenant, and `--no-cache` renews only one. Without this
cutoff, a release through another would bring the old downloads back. Times are those of
`format_timestamp`, which sort as text; "" means no cutoff.
"""

import datetime as dt
from collections.abc import Sequence

import msgspec

from worker.builder.build_request import BuildRequest
from worker.builder.image_state import ImageState, encode_config, format_timestamp

_FIELD = "shoal.cache-cutoff"  # top-level key in the image config JSON


def choose_cutoff(request: BuildRequest, sources: Sequence[ImageState], now: dt.datetime) -> str:
    """Return the time before which cache entries are stale.

    `sources` are the `--cache-from` images; `stack deploy` passes the deployed one.
    """
    if not request.service:
        return ""
    if request.fresh:
        return format_timestamp(now)
    cutoffs = (source.config.get(_FIELD) for source in sources)
    latest = max((cutoff for cutoff in cutoffs if isinstance(cutoff, str)), default="")
    return min(latest, format_timestamp(now))  # or a wrong clock would turn the cache off for good


def with_cutoff(state: ImageState, cutoff: str) -> ImageState:
    """Set the cutoff in the image config, overriding any inherited from the base image."""
    if state.config.get(_FIELD, "") == cutoff:
        return state
    return msgspec.structs.replace(state, raw=encode_config({**state.config, _FIELD: cutoff}))
