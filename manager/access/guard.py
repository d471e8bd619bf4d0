"""Stands between the store and the sender of a request."""

import re

from common.errors import ShoalError
from common.model.access import Caller
from common.model.service import Service
from manager.access.judge import judge
from manager.access.ownership import stack_of
from manager.access.scope import ScopedView
from manager.audit.changes import record_changes
from manager.store.view import Tx, View

_NAMED = re.compile(r"\b(service|stack) ('?)([A-Za-z0-9][\w.-]*\w|\w)\2")


class AccessGuard:
    def view(self, view: View, caller: Caller) -> View:
        """Return what `caller` may see of `view`."""
        return view if caller.is_admin else ScopedView(view, caller)

    def review(self, before: View, tx: Tx, caller: Caller) -> None:
        """Raise Forbidden or NotFound unless `caller` may make the changes of `tx`."""
        if not caller.is_admin:
            judge(before, tx, tx.events, caller)
        record_changes(tx, caller)

    def censor(self, before: View, error: ShoalError, caller: Caller) -> None:
        """Remove the names of other stacks and their services from the error of a transaction."""
        if caller.is_admin or not error.args:
            return
        hidden = set()
        for service in before.all(Service):
            if not caller.has_stack(stack := stack_of(before, service)):
                hidden |= {("service", service.spec.name), ("stack", stack)}

        def shown(found: re.Match[str]) -> str:
            return f"another {found[1]}" if (found[1], found[3]) in hidden else found[0]

        text = re.sub(r"; did you mean \S+\?", "", str(error.args[0]))
        error.args = (_NAMED.sub(shown, text), *error.args[1:])
