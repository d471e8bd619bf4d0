"""Adds, lists and removes alerts. `manager/alerts` sends them."""

import itertools
import re
from urllib.parse import urlsplit

from common.errors import Conflict, Invalid
from common.ids import IdGenerator
from common.model.alert import Alert, AlertCreate
from common.model.base import Model
from manager.api import validate
from manager.queries.lookup import not_found
from manager.store.store import Store, Tx, View

ALERTS_MAX = 10
URL_MAX = 2000


class RedactedAlert(Model, frozen=True, kw_only=True):
    """An alert without the secret part of its URL."""

    # These fields have no defaults, because the API leaves out fields that equal their default.
    name: str
    host: str
    is_heartbeat: bool
    error: str


class Alerts:
    def __init__(self, store: Store, ids: IdGenerator) -> None:
        self._store = store
        self._ids = ids

    def list(self) -> list[RedactedAlert]:
        return sorted(map(_redact, self._store.view().all(Alert)), key=lambda one: one.name)

    async def add(self, asked: AlertCreate) -> RedactedAlert:
        """Raises Invalid and Conflict."""
        _check_url(asked.url)
        if asked.name:
            if "/" in asked.name:  # the error of `validate` would repeat it
                raise Invalid("the alert's name looks like a URL; use letters, digits, - and _")
            validate.name("alert", asked.name)
        id, stem = self._ids.new(), "heartbeat" if asked.is_heartbeat else "alert"

        def write(tx: Tx) -> Alert:
            for other in tx.find(Alert):
                if other.name.lower() == asked.name.lower() or other.url == asked.url:
                    raise Conflict(
                        f"alert {other.name} already has this "
                        f"{'URL' if other.url == asked.url else 'name'}; to replace it, first run: "
                        f"shoal alert rm {other.name}"
                    )
            if tx.count(Alert) >= ALERTS_MAX:
                raise Conflict(f"a cluster has at most {ALERTS_MAX} alerts; remove one")
            names = (f"{stem}-{number}" for number in itertools.count(1))
            name = asked.name or next(one for one in names if not tx.has(Alert, name=one))
            return tx.put(Alert(id=id, name=name, url=asked.url, is_heartbeat=asked.is_heartbeat))

        return _redact(await self._store.update(write))

    async def remove(self, name: str) -> None:
        """Raises NotFound."""
        await self._store.update(lambda tx: tx.delete(Alert, find_alert(tx, name).id))


def find_alert(view: View, name: str) -> Alert:
    """Raises NotFound."""
    for found in view.find(Alert, name=name.lower()):
        return found
    raise not_found("alert", name, (one.name for one in view.all(Alert)))


def _redact(alert: Alert) -> RedactedAlert:
    host = urlsplit(alert.url).netloc.rpartition("@")[2]
    return RedactedAlert(
        name=alert.name, host=host, is_heartbeat=alert.is_heartbeat, error=alert.error
    )


def _check_url(url: str) -> None:
    """Raise Invalid, without the URL in the message."""
    if len(url) > URL_MAX:
        raise Invalid(f"the URL has {len(url)} characters; at most {URL_MAX} are allowed")
    if found := re.search(r"[^!-~]|[#\\]", url):
        raise Invalid(
            f"the URL has {found[0]!a} as its character {found.start() + 1}; remove it, or encode "
            "it with %"
        )
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise Invalid("the URL is not valid; write it as https://HOST[:PORT]/PATH")
