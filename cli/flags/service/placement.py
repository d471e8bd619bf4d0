"""Flags that decide on which nodes a service's tasks run."""

import re

import click

from cli.flags.flag_types import ON_OFF, OptionalChoice
from cli.flags.service.flag_builders import (
    PLACEMENT,
    FlagGroup,
    Spec,
    field_flag,
    label_flag,
    list_flag,
)
from common.model import extension_labels

_OTHER = "SERVICE[:node.labels.NAME]"
_PREFERENCE = "spread=node.labels.NAME"


def _preference(text: str) -> Spec:
    kind, _, descriptor = text.partition("=")
    if kind != "spread" or not descriptor:
        raise click.BadParameter(
            f"{text!r}: write spread=node.labels.NAME", param_hint="--placement-pref"
        )
    return {"Spread": {"SpreadDescriptor": descriptor}}


def _spellings(constraint: str) -> tuple[str, ...]:
    """Return a constraint as it is, and without and with spaces around its operator."""
    parts = [part.strip() for part in re.split(r"([=!][=~]|[<>]=?)", constraint, maxsplit=1)]
    return constraint, "".join(parts), " ".join(parts)


NODES = FlagGroup(
    "Placement on nodes",
    (
        list_flag("constraint", (*PLACEMENT, "Constraints"), "EXPRESSION", "EXPRESSION",
               "Run tasks only on nodes that match, such as node.role==worker or "
               "node.labels.zone!=a. Also: KEY in (A, B), KEY notin (A, B), KEY>=NUMBER, "
               "KEY=~web-*, KEY!~web-*, KEY exists, KEY notexists.",
               "Remove a constraint.", names=_spellings),
        list_flag("placement-pref", (*PLACEMENT, "Preferences"), _PREFERENCE, _PREFERENCE,
               "Spread the tasks evenly over the values of this node label.",
               "Stop spreading the tasks over this node label.",
               read=_preference,
               names=lambda item: (
                   f"spread={(item.get('Spread') or {}).get('SpreadDescriptor')}",)),
        field_flag("--replicas-max-per-node", path=(*PLACEMENT, "MaxReplicas"), type=int,
                help="Number of tasks that one node can run at most (default: 0, no limit)."),
        label_flag("--strategy", extension_labels.STRATEGY,
              type=OptionalChoice(["spread", "pack"]),
              help="Spread tasks over all nodes, or fill one node after the other (pack). "
                   "Default: spread."),
        label_flag("--near", extension_labels.NEAR, multiple=True, metavar=_OTHER,
              help="Run tasks only on nodes that run a task of SERVICE. With a label, run them on "
                   "nodes with the same value of this label."),
        label_flag("--prefer-near", extension_labels.NEAR_PREFERRED, multiple=True, metavar=_OTHER,
              help="Like --near, but use other nodes if there is no such node."),
        label_flag("--apart", extension_labels.APART, multiple=True, metavar=_OTHER,
              help="Run no tasks on nodes that run a task of SERVICE, which may be this service. "
                   "With a label, run none on nodes with the same value of this label."),
        label_flag("--prefer-apart", extension_labels.APART_PREFERRED, multiple=True,
            metavar=_OTHER,
              help="Like --apart, but use such nodes if there are no others."),
        label_flag("--rebalance", extension_labels.REBALANCE, type=ON_OFF,
              help="Whether the cluster may move tasks to nodes with fewer tasks (default: on; "
                   "off for services with volumes)."),
        label_flag("--loss-grace", extension_labels.LOSS_GRACE, metavar="DURATION",
              help="Wait this long before replacing the tasks of a node that is down "
                   "(default: 10s; 0s if it was shut down)."),
    ),
)  # fmt: skip
