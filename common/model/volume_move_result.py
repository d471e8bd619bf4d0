"""The stored result of a move or restore of local volumes."""

from common.model.base import Object


class VolumeOutcome(Object, frozen=True, kw_only=True):
    """How the last move or restore of some volumes has ended. It has the id of that change.

    It is stored because the client may have gone by then.
    """

    title: str  # such as "move of volume data to m3"
    volumes: tuple[str, ...]
    services: tuple[str, ...] = ()  # names of the services that were stopped for it
    command: str = ""  # repeats it; "": another leader had begun it
    lines: tuple[str, ...] = ()  # what its clients were told before the end
    error: str = ""  # "": it has succeeded
    is_acknowledged: bool = False  # True: a user knows of the error, so `why` does not report it
