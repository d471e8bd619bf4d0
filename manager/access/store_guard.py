"""Stands between the store and the sender of a request."""

from common.model.access_control import Caller
from manager.access import quotas
from manager.access.authorization import authorize_changes
from manager.access.scoped_view import ScopedView
from manager.audit.change_recorder import record_changes
from manager.store.view import Tx, View


class AccessGuard:
    def view(self, view: View, caller: Caller) -> View:
        """Return what `caller` may see of `view`."""
        return view if caller.is_admin else ScopedView(view, caller)

    def review(self, before: View, tx: Tx, caller: Caller) -> None:
        """Raise Forbidden or NotFound unless `caller` may make the changes of `tx`."""
        if not caller.is_admin:
            quotas.enforce(before, tx, tx.events, caller)
            authorize_changes(before, tx, tx.events, caller)
        record_changes(tx, caller)
