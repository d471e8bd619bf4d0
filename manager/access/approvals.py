"""Decides which holders may take on trust what a role has stored in a stack. Does no I/O.

Variables, remembered options and the choices of --path are evaluated on the computer that
deploys next. Each such item is an admin's, which everybody trusts, or is marked as untrusted. A
marked item has the approvals of the roles that have chosen its present value. A holder trusts it if
one of them has all the holder's rights, and so could gain nothing. Rights are compared instead of
names, so a renewed certificate keeps its values.

A command sends the marks back for what it has only passed on. So using a value does not approve it.
"""

import contextlib
from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from common.compose.stack_labels import decode_mount_decisions
from common.errors import Invalid
from common.model.access_control import Caller, covers_stacks
from common.model.stack_inputs import Approval, ContentOptions, StackInputs

OPTIONS = "options"
APPROVALS_MAX = 16  # a role can make any number of narrower ones with the label shoal.api
_VARIABLE, _PATH = "variable ", "path "


def variable_item(name: str) -> str:
    return _VARIABLE + name


def item_values(inputs: StackInputs, labels: Mapping[str, str]) -> dict[str, object]:
    """Return what a stack with these `inputs` and `labels` has for each item."""
    lines: dict[str, set[object]] = {}
    for file in inputs.files:
        for line in file.variables:
            found = lines.setdefault(variable_item(line.name), set())
            found.add((file.path, line.text, line.is_pinned))
    options = replace(inputs.options or ContentOptions(), is_untrusted=False)
    paths = {_PATH + path: choice for path, choice in chosen_paths(labels).items()}
    return {**lines, **paths, OPTIONS: options}


def chosen_paths(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the choices of --path, with which a checkout may send files that git ignores."""
    with contextlib.suppress(Invalid):  # no command deploys with such a label
        return {
            path: one.choice for path, one in decode_mount_decisions(labels).items() if one.choice
        }
    return {}


def marked_items(inputs: StackInputs) -> set[str]:
    items = {*map(variable_item, inputs.untrusted), *(_PATH + p for p in inputs.untrusted_paths)}
    return items | {OPTIONS} if inputs.options and inputs.options.is_untrusted else items


def with_marks(inputs: StackInputs, items: Collection[str]) -> StackInputs:
    """Return `inputs` in which exactly these `items` are untrusted."""

    def names(kind: str) -> tuple[str, ...]:
        return tuple(sorted(item.removeprefix(kind) for item in items if item.startswith(kind)))

    return replace(
        inputs,
        untrusted=names(_VARIABLE),
        untrusted_paths=names(_PATH),
        options=inputs.options and replace(inputs.options, is_untrusted=OPTIONS in items),
    )


def has_rights_of(approval: Approval, caller: Caller) -> bool:
    """Whether the role that has given `approval` may do all that `caller` may."""
    if caller.is_admin or not covers_stacks(approval.stacks, caller.stacks):
        return False
    return covers_stacks((*approval.stacks, *approval.env_from), caller.env_from)


def untrusted_items(inputs: StackInputs, caller: Caller) -> set[str]:
    """Return the items of the stored `inputs` that `caller` must not take on trust."""
    trusted = (one.items for one in inputs.approvals or () if has_rights_of(one, caller))
    return marked_items(inputs).difference(*trusted)


def after_change(
    before: StackInputs, sent: StackInputs, changed: Collection[str], role: Caller | None
) -> list[Approval]:
    """Return the approvals after a `role`, or else an admin, has replaced `before` with `sent`.

    Only a rollback brings approvals along in `sent`.
    """
    kept = [
        replace(one, items=tuple(item for item in one.items if item not in changed))
        for one in before.approvals or ()
    ]
    found = [*kept, *(sent.approvals or ())]
    if role is None:
        return found
    chosen = {*marked_items(before), *changed} - marked_items(sent)
    return [*found, Approval(stacks=role.stacks, env_from=role.env_from, items=tuple(chosen))]


def merged(approvals: Iterable[Approval], items: Collection[str]) -> tuple[Approval, ...]:
    """Return one approval for equal rights, with only these `items`. The oldest and newest stay."""
    by_rights: dict[tuple[tuple[str, ...], tuple[str, ...]], set[str]] = {}
    for one in approvals:
        rights = tuple(sorted(one.stacks)), tuple(sorted(one.env_from))
        by_rights.setdefault(rights, set()).update(item for item in one.items if item in items)
    found = [
        Approval(stacks=stacks, env_from=env_from, items=tuple(sorted(own)))
        for (stacks, env_from), own in by_rights.items()
        if own
    ]
    del found[APPROVALS_MAX - 1 : -1]
    return tuple(found)
