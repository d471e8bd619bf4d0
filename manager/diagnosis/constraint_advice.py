"""Explains constraints that nodes do not meet, and finds the labels that would meet them."""

import re
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from common.errors import Invalid
from common.model.node import Node
from common.model.remedy import Words, command
from common.model.service import Service
from common.model.task import Task
from common.node_label_typos import LabelTypo, find_label_typos
from manager.diagnosis.advice import NAMES_MAX, Advice, format_names, service_update_command
from manager.queries.nodes import hostname_or_id, unique_name_or_id
from manager.specs import constraint
from manager.specs.constraint import NODE_LABEL
from manager.specs.outdated_tasks import constraints
from manager.store.view import View

_WORDS = re.compile(r"[^\s<>=~!(),]+")
_TRIED_MAX = 20  # maximum number of nodes for which labels are tried


def mistyped_labels(view: View, node: Node) -> list[LabelTypo]:
    """Return the mistyped labels of `node`. Those on which a task relies are not mistyped."""
    return [
        slip
        for slip in find_label_typos(node.spec.labels)
        if slip.meant_name == slip.name or slip.meant_name not in node.spec.labels
        if _keeps_tasks(view, _corrected(node, [slip]))
    ]


def fix_labels_command(view: View, node: Node, found: Iterable[LabelTypo]) -> Words:
    """Return the command that corrects the labels `found` of `node`."""
    flags = (flag for slip in found for flag in slip.fix_flags)
    return command("node", "update", *flags, unique_name_or_id(view, node.id))


def explain_unmet_constraints(
    view: View, service: Service, task: Task, nodes: Sequence[Node], *, may_move: bool
) -> Advice:
    """Return the advice for `nodes`, none of which meets all constraints of `task`.

    Without `may_move`, the constraints stay, because they keep the task where its files are.
    """
    texts = constraints(task.spec)

    def missed(node: Node) -> list[str]:
        return [text for text in texts if not constraint.are_satisfied((text,), node)]

    closest = sorted(nodes, key=lambda node: len(missed(node)))
    wrong = missed(closest[0])
    reasons = [_values(view, text) for text in wrong[:NAMES_MAX]]
    for node in (node for node in nodes if any(find_label_typos(node.spec.labels))):
        if (found := mistyped_labels(view, node)) and constraint.are_satisfied(
            texts, _corrected(node, found)
        ):
            reasons += [f"on {hostname_or_id(node)}, {slip.text}" for slip in found]
            return Advice(
                tuple(reasons), ("correct the label: " + fix_labels_command(view, node, found),)
            )
    ways = (way for node in closest[:_TRIED_MAX] for way in _labelling(view, node, texts))
    first = next(ways, "")
    removal = service_update_command(
        service, *(word for text in wrong for word in ("--constraint-rm", text))
    )
    rest = "drop the constraint: " + removal if may_move else ""
    if not first:
        first, rest = rest, "add a node that meets it"
    return Advice(tuple(reasons), tuple(filter(None, (first, rest))))


def _values(view: View, text: str) -> str:
    """Return which values the nodes have for the key of the constraint `text`."""
    try:
        key = constraint.parse(text).key
    except Invalid as error:
        return str(error)
    having: dict[str, list[str]] = {}
    nodes = view.find(Node)
    for node in nodes:
        if (value := constraint.node_attribute(key, node)) is not None:
            having.setdefault(value, []).append(hostname_or_id(node))
    if having:
        shown = (
            v if [v] == names else f"{v} ({format_names(names)})" for v, names in having.items()
        )
        return f"it needs {text}; the nodes have {format_names(shown, 2 * NAMES_MAX)}"
    is_own = key.lower().startswith(NODE_LABEL)
    labels = (node.spec.labels if is_own else node.description.engine.labels for node in nodes)
    others = format_names(sorted({name for each in labels for name in each}), 2 * NAMES_MAX)
    return f"it needs {text}; no node has this label" + (f", only {others}" if others else "")


def _labelling(view: View, node: Node, texts: Sequence[str]) -> Iterator[Words]:
    """Yield the way to let `node` meet all constraints by its labels, if there is a safe one."""
    labels, flags = dict(node.spec.labels), list[str]()
    for text in texts:
        key, *words = _WORDS.findall(text) or [""]
        if constraint.are_satisfied((text,), node) or not key.lower().startswith(NODE_LABEL):
            continue
        name = key[len(NODE_LABEL) :]
        # The constraint's own words are tried, the last first, so that no operator is parsed again.
        for value in ("true", *reversed(words), None):
            tried = {k: v for k, v in (labels | {name: value}).items() if v is not None}
            if constraint.are_satisfied((text,), _with_labels(node, tried)):
                flags += (
                    ["--label-rm", name] if value is None else ["--label-add", f"{name}={value}"]
                )
                labels = tried
                break
    changed = _with_labels(node, labels)
    if constraint.are_satisfied(texts, changed) and _keeps_tasks(view, changed):
        yield "label a node that suits: " + command(
            "node", "update", *flags, unique_name_or_id(view, node.id)
        )


def _corrected(node: Node, found: Iterable[LabelTypo]) -> Node:
    labels = dict(node.spec.labels)
    for slip in found:
        labels.pop(slip.name, None)
        labels[slip.meant_name] = slip.meant_value
    return _with_labels(node, labels)


def _with_labels(node: Node, labels: dict[str, str]) -> Node:
    return replace(node, spec=replace(node.spec, labels=labels))


def _keeps_tasks(view: View, changed: Node) -> bool:
    """Whether all tasks may stay on a node that becomes `changed`. Files would not follow them."""
    tasks = view.find(Task, node_id=changed.id)
    wanted = {constraints(task.spec) for task in tasks if task.desired_state.to_run}
    return all(constraint.are_satisfied(texts, changed) for texts in wanted)
