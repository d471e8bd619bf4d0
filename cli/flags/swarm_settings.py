"""Flags of `swarm init` and `swarm update` for settings of the whole cluster."""

from collections.abc import Mapping
from typing import Any

import click

from cli.flags.flag_types import Duration, DurationText, read_pem
from cli.flags.option_groups import combine_options
from common.model import extension_labels

# Parameter of the commands -> the path of its value in the cluster's spec.
_PLACES = {
    "cert_expiry": ("CAConfig", "NodeCertExpiry"),
    "external_ca": ("CAConfig", "ExternalCAs"),
    "dispatcher_heartbeat": ("Dispatcher", "HeartbeatPeriod"),
    "task_history_limit": ("Orchestration", "TaskHistoryRetentionLimit"),
    "snapshot_interval": ("Raft", "SnapshotInterval"),
    "slow_follower_entries": ("Raft", "LogEntriesForSlowFollowers"),
    "rebalance": ("Labels", extension_labels.REBALANCE),
    "backup": ("Labels", extension_labels.BACKUP),
    "volumes": ("Labels", extension_labels.VOLUMES),
    "upgrade": ("Labels", extension_labels.UPGRADE),
}

# A command receives their values as additional keyword arguments.
settings = combine_options(
    click.option(
        "--cert-expiry",
        type=Duration(),
        help="How long new certificates of nodes are valid (default: 2160h, which is 90 days).",
    ),
    click.option(
        "--external-ca",
        multiple=True,
        metavar="protocol=cfssl,url=URL,cacert=FILE",
        help="CFSSL server that signs the certificates instead of the managers.",
    ),
    click.option(
        "--dispatcher-heartbeat",
        type=Duration(),
        help="Time between the heartbeats that nodes send to the managers (default: 1s).",
    ),
    click.option(
        "--task-history-limit",
        type=int,
        help="Number of ended tasks to keep for each replica of a service (default: 5).",
    ),
    click.option(
        "--snapshot-interval",
        type=click.IntRange(1),
        metavar="ENTRIES",
        help=(
            "Managers save a snapshot of the state after this number of log entries "
            "(default: 10000)."
        ),
    ),
    click.option(
        "--slow-follower-entries",
        type=click.IntRange(1),
        metavar="ENTRIES",
        help=(
            "Number of log entries that managers keep after a snapshot, for managers that "
            "are behind (default: 1000)."
        ),
    ),
    click.option(
        "--rebalance",
        type=click.IntRange(0),
        metavar="MOVES",
        help=(
            "Number of tasks that may move to nodes with fewer tasks in one minute "
            "(default: 0, none)."
        ),
    ),
    click.option(
        "--backup",
        type=DurationText(),
        help=(
            "Time between the backups that each manager keeps on its disk, such as 24h "
            "(default: 0, none)."
        ),
    ),
    click.option(
        "--volumes",
        type=click.Choice(["home", "anywhere"]),
        help=(
            "What a task does if the node with its local volumes cannot take it. home: it waits; "
            "anywhere: it starts on another node, without its files (default for a new cluster: "
            "home)."
        ),
    ),
    click.option(
        "--upgrade",
        type=click.Choice(["auto", "hold", "finish"]),
        help=(
            "When to use features of a new release that change the stored state. After that, no "
            "node can return to the old release. auto: 10 minutes after the last manager "
            "was upgraded; hold: not yet; finish: at once, for this upgrade only."
        ),
    ),
)


def apply_settings(spec: dict[str, Any], given: Mapping[str, Any]) -> bool:
    """Write the `given` settings into a cluster's spec. Returns False if none was given."""
    changed = False
    for parameter, (part, name) in _PLACES.items():
        value = given[parameter]
        if value is None or value == ():
            continue
        if parameter == "external_ca":
            value = [parse_external_ca(text) for text in value]
        if part == "Labels":
            value = str(value)
        spec.setdefault(part, {})[name] = value
        changed = True
    return changed


def parse_external_ca(text: str) -> dict[str, str]:
    """Return protocol=cfssl,url=…,cacert=FILE in the API's form. Raises click.BadParameter."""
    given = dict(part.partition("=")[::2] for part in text.split(","))
    if not given.get("url") or given.keys() - {"protocol", "url", "cacert"}:
        raise click.BadParameter(
            f"{text!r}: write protocol=cfssl,url=https://HOST/PATH,cacert=FILE",
            param_hint="--external-ca",
        )
    found = {"Protocol": given.get("protocol", "cfssl"), "URL": given["url"]}
    if file := given.get("cacert"):
        found["CACert"] = read_pem(file, "--external-ca")
    return found
