"""Stands between the store and the sender of a request."""

from common.model.access import Caller
from manager.store.view import Tx, View


class AccessGuard:
    def view(self, view: View, caller: Caller) -> View:
        """Return what `caller` may see of `view`."""
        return view

    def review(self, tx: Tx, caller: Caller) -> None:
        """Raise Forbidden or NotFound unless `caller` may make the changes of `tx`."""
