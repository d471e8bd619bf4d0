"""Stands between the store and the sender of a request."""

import re

from common.errors import ShoalError
from common.model.access import Caller
from manager.access import shares
from manager.access.judge import judge
from manager.access.ownership import stack_of
from manager.access.scope import ScopedView
from manager.audit.changes import record_changes
from manager.specs.stacks import KINDS
from manager.store.view import Tx, View

_NAMED = re.compile(r"(?:\b(service|stack|network|secret|config)s?:? )?(\w(?:[\w.-]*\w)?)")


class AccessGuard:
    def view(self, view: View, caller: Caller) -> View:
        """Return what `caller` may see of `view`."""
        return view if caller.is_admin else ScopedView(view, caller)

    def review(self, before: View, tx: Tx, caller: Caller) -> None:
        """Raise Forbidden or NotFound unless `caller` may make the changes of `tx`."""
        if not caller.is_admin:
            shares.check(before, tx, tx.events, caller)
            judge(before, tx, tx.events, caller)
        record_changes(tx, caller)

    def censor(self, before: View, error: ShoalError, caller: Caller) -> None:
        """Remove the names of other stacks and their objects from the error of a transaction."""
        if caller.is_admin or not error.args:
            return
        scoped, hidden = ScopedView(before, caller), set()
        for kind in KINDS:
            for part in before.all(kind):
                if scoped.shown(part) is None:
                    hidden |= {part.spec.name, stack_of(before, part)}

        def shown(found: re.Match[str]) -> str:
            kind, name = found.groups()
            # A name without an underscore or its kind may be an ordinary word.
            if name not in hidden or not (kind or "_" in name):
                return found[0]
            return f"another {kind}" if kind else "(hidden)"

        text = re.sub(r"; did you mean \S+\?", "", str(error.args[0]))
        error.args = (_NAMED.sub(shown, text), *error.args[1:])
