"""A webhook that receives the errors of `shoal why`."""

from common.model.base import Model, Object


class Told(Model, frozen=True, kw_only=True):
    """An error that a receiver has heard of, and not yet of its end."""

    kind: str
    name: str
    pattern: str  # tells the errors of one service or node apart


class Alert(Object, frozen=True, kw_only=True):
    """`url` is a secret: no answer, log or error has it."""

    name: str
    url: str
    is_heartbeat: bool = False  # True: it gets no messages, but a call each minute without errors
    told: tuple[Told, ...] = ()  # stored, so that a new leader repeats and forgets nothing
    error: str = ""  # why the last call has failed


class NewAlert(Model, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The body of `POST /shoal/alerts`."""

    url: str
    name: str = ""
    is_heartbeat: bool = False
