"""Finds the approvals of what was stored before release 0.7.0 began to note them. Does no I/O."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from common.model.access_control import Access, AccessRole
from common.model.audit import caller_key
from common.model.deployment import Deployment
from common.model.stack_inputs import Approval, ContentOptions, StackInputs
from manager.access import approvals
from manager.deployments import contents, history
from manager.store.view import View

# Until its upgrade was finalized, 0.7.0 stored this author for values that a role had passed on.
_ANOTHER = "unknown:another holder"


def completed(view: View, stack: str, inputs: StackInputs) -> StackInputs:
    """Return the stored `inputs` with their approvals. `view` has to show the certificates."""
    marked = approvals.marked_items(inputs)
    if inputs.approvals is not None or not marked:
        return inputs
    deployments = history.list_deployments(view, stack)
    authors: dict[str, set[str]] = {}
    for file in inputs.files:
        for line in file.variables:
            authors.setdefault(line.name, set()).add(line.stored_by)
    rights = {key: _rights(view, deployments, key) for key in set().union(*authors.values())}
    found = []
    for name, keys in authors.items():
        # With lines of several holders, only rights that all of them have count.
        shared = set.intersection(*(rights[key] for key in keys))
        items = (approvals.variable_item(name),)
        found += [Approval(stacks=stacks, items=items) for stacks in sorted(shared)]
    if inputs.options is not None and inputs.options.is_untrusted:
        for stacks in _first_with_options(deployments, inputs.options):
            found.append(Approval(stacks=stacks, items=(approvals.OPTIONS,)))
    return replace(inputs, approvals=approvals.merged(found, marked))


def _rights(view: View, deployments: Sequence[Deployment], author: str) -> set[tuple[str, ...]]:
    """Return the stacks of the role that `author` had."""
    by_roles = [(one, one.limited_to) for one in deployments if one.limited_to is not None]
    if own := [stacks for one, stacks in by_roles if caller_key(one.via, one.by) == author]:
        return {own[0]}
    via, _, name = author.partition(":")
    # A service may have had any role, and need not leave a deployment behind.
    if author == _ANOTHER or via == "service":
        return set()
    for access in view.find(Access, name=name.lower()) if via == "access" else ():
        if access.role is AccessRole.DEPLOY:
            return {access.stacks}
    # An admin, or a certificate that was replaced so long ago that all these have used the value
    return {stacks for _, stacks in by_roles}


def _first_with_options(
    deployments: Sequence[Deployment], options: ContentOptions
) -> Iterator[tuple[str, ...]]:
    """Yield the stacks of the role that has brought in `options`, if the history has it."""
    first = None
    for deployment in deployments:
        inputs = contents.unpack(deployment).stack.inputs
        if inputs is not None and inputs.options == options:
            first = deployment
        elif first is not None:
            break
    if first is not None and first.limited_to is not None:
        yield first.limited_to
