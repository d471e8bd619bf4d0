"""The labels of a stack, in which `stack deploy` leaves its decisions for the next deployment."""

import hashlib
import re
from collections.abc import Mapping
from typing import Literal

import msgspec

from common.errors import Invalid
from common.model.extension_labels import STACK

PATHS = "shoal.paths"  # a MountDecision for each relative path
# On a stack: the SERVICE.KEY that keep the earlier reading. Without this label, any may.
# Managers of 0.4.0 get it too, and refuse the role deploy any unknown label with the prefix shoal.
UNTRANSLATED = "x-shoal.untranslated"
ON_ONE_NODE = "shoal.docker_socket"  # on a stack that --docker-socket keeps on one node
# On a service, for its `pull_policy`. Managers of 0.5.0 would refuse the prefix shoal.
PULL_POLICY = "x-shoal.pull_policy"  # NEVER_PULL: nodes ask no registry for the image
NEVER_PULL = "never"
PULLED_AT = "x-shoal.pulled_at"  # when a deployment has taken the image from its registry
NO_NETWORK = "x-shoal.no_network"  # on a service that `network_mode: none` has cut off
RESTART_WITH = "x-shoal.restart_with"  # on a service: its dependencies with `restart: true`
CONTAINER_NAME = "x-shoal.container_name"  # on a service that has an external network
ALIASES = "x-shoal.aliases"  # on a sidecar: its names from `container_name` and `links`
# A stack from an earlier release gains these without a change of its files, so they start nothing.
GAINED_LABELS = (RESTART_WITH, CONTAINER_NAME)
GAINED_LABELS_RELEASE = "0.8.0"
NAME_MAX = 63  # of a volume or secret


class MountDecision(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a path is: a copy for each task, a volume of the stack, or a bind mount."""

    kind: Literal["copy", "volume", "bind"]
    source: str = ""  # the volume's name, or the path on the nodes
    subpath: str = ""
    node: str = ""  # hostname of the only node that had the source
    is_file: bool = False
    choice: str = ""  # the last value of --path, if it was volume or copy
    parts: int = 0  # number of secrets that have its files
    ignored: tuple[str, ...] = ()  # names in it that were sent, and that other checkouts may lack
    stated: str = ""  # what x-shoal said at the last deployment; a later --path wins over it
    consent: str = ""  # for a home directory: shows its owner that the deployed files are theirs


def encode_mount_decisions(decisions: Mapping[str, MountDecision]) -> str:
    return msgspec.json.encode(decisions, order="deterministic").decode()


def decode_mount_decisions(labels: Mapping[str, str]) -> dict[str, MountDecision]:
    """Raises Invalid."""
    try:
        return msgspec.json.decode(labels.get(PATHS, "{}"), type=dict[str, MountDecision])
    except (msgspec.DecodeError, RecursionError) as error:
        raise Invalid(f"the stack's label {PATHS}: {error}; use a newer shoal command") from error


def restart_triggers(labels: Mapping[str, str]) -> list[str]:
    """Return the full names of the services with which a service with `labels` restarts."""
    names = filter(None, labels.get(RESTART_WITH, "").split(","))
    return [f"{labels.get(STACK, '')}_{name}" for name in names]


def unique_name_for_path(stack: str, path: str, end: str = "") -> str:
    """Return a valid name that no other path has."""
    digest = hashlib.sha256(f"{stack}:{path}".encode(errors="replace")).hexdigest()[:8]
    words = "-".join(re.findall("[A-Za-z0-9]+", path)) or "project"
    tail = f"-{digest}{end}"
    return f"{stack}_{words}"[: NAME_MAX - len(tail)] + tail


def archive_secret_names(stack: str, path: str, parts: int) -> list[str]:
    """Return the names of the secrets that have the files of a path."""
    return [unique_name_for_path(stack, path, f"-{n + 1}" if n else "") for n in range(parts)]
