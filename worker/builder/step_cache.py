"""Finds results of earlier builds in the build cache, and stores the results of this build.

Running a step again is slow, but reusing the wrong result silently builds a wrong image. So a
result is stored under a key made of the image before the step and the step itself. For a step that
adds a layer, only the settings that influence the layer count, so that a changed label does not run
every later step again.
"""

import datetime as dt
import hashlib
import json
from collections.abc import Callable, Sequence

from common.clock import Clock
from worker.builder import image_state
from worker.builder.image_state import ImageState
from worker.images.image_service import ImageService
from worker.images.store.build_cache import CachedStep
from worker.images.store.index import Layer

_UNSAVED_S = 30.0  # minimum time in seconds between two saves of the cache during a build


class StepCache:
    """Gives one build access to the build cache."""

    def __init__(
        self,
        images: ImageService,
        clock: Clock,
        sources: Sequence[ImageState],
        fresh: bool,
        created: dt.datetime | None = None,
        *,
        tenant: str = "",
        cutoff: str = "",
        used: set[str],
    ) -> None:
        """Prepare the build cache for one build.

        `sources`: the images of --cache-from, whose steps can also be reused. `fresh`: reuse
        nothing. `created`: the time for all steps, if the build uses a fixed time. `tenant`:
        only builds with the same value share results. `used` gets the key of each entry of the
        cache that the build uses. `cutoff`: steps from before this time run again.
        """
        self.used = used
        # With SOURCE_DATE_EPOCH, all steps have one timestamp, and the image must be reproducible.
        self.cutoff = cutoff if created is None else ""
        self._suffix = f" # {created.isoformat()}" if created is not None else ""
        self._tenant = tenant
        self._images = images
        self._clock = clock
        self._sources = sources
        self._fresh = fresh
        self._saved = clock.now().timestamp()

    async def find(
        self,
        before: ImageState,
        told: str,
        grow: Callable[[str, Sequence[Layer]], ImageState],
        depends: Sequence[object] | None = None,
    ) -> ImageState | None:
        """Return the saved result of a step, or None if the step has to be run.

        `before` is the image before the step, and `told` describes the step. `grow` creates the
        result from the step's time and layers. `depends`: the image settings that influence the
        layers; None for a step without a layer. A result that was found in `sources` is also stored
        in the build cache.
        """
        if self._fresh:
            return None
        key, now = self._key(before, told, depends), self._clock.now().timestamp()
        self.used.add(key)
        step = await self._images.build_cache.find(key, now)
        if step is not None:
            created = json.loads(step.config)["created"]
            if str(created) < self.cutoff:
                return None
            made = grow(created, step.record.layers[len(before.layers) :])
            # The image can have other settings now, such as new labels. If so, store the result
            # again.
            if made.raw.decode() != step.config:
                await self.save(before, told, made, depends)
            return made
        for source in self._sources:
            found = image_state.find_step_in_history(source, before, told)
            if found is not None:
                made = grow(*found)
                await self.save(before, told, made, depends)
                return made
        return None

    def _key(self, before: ImageState, told: str, depends: Sequence[object] | None) -> str:
        key = image_state.step_cache_key(before, told + self._suffix, depends)
        # Not in `told`, where the text of a Dockerfile could imitate it.
        return hashlib.sha256(f"{self._tenant} {key}".encode()).hexdigest() if self._tenant else key

    async def save(
        self,
        before: ImageState,
        told: str,
        made: ImageState,
        depends: Sequence[object] | None = None,
    ) -> None:
        """Store the result of a step for later builds."""
        now = self._clock.now().timestamp()
        added = made.layers[len(before.layers) :]
        step = CachedStep(
            key=self._key(before, told, depends),
            record=made.image_record,
            config=made.raw.decode(),
            told=told,
            layer=added[-1].diff_id if added else "",
            size=made.size - before.size + sum(layer.blob_size for layer in added),
            created=now,
            used=now,
        )
        self.used.add(step.key)
        await self._images.build_cache.add(step)
        if now - self._saved > _UNSAVED_S:
            self._saved = now
            await self._images.build_cache.save()
