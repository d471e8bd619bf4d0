"""Remembers, on this computer, the checkouts that have deployed a stack with `--keep-env`.

The stack cannot remember it like other options: the env files of other checkouts still count. It
only takes the place of a refusal, so a deployment that the leader accepts is made as it is. The
exception is a removed stack, whose variables the leader lets any file replace.
"""

import contextlib
import hashlib
import os
from pathlib import Path

from cli.client.client import Client
from cli.deploy import pipeline, preflight
from cli.deploy.checkout import Checkout
from common.compose.variable_usage import service_env_files
from common.errors import Invalid
from common.model.deployment import VARIABLE
from common.model.stack_inputs import StackInputs, variables_by_place


def remember(checkout: Checkout) -> None:
    """Note that the present env files of `checkout` are not meant for its stack."""
    with contextlib.suppress(OSError):  # without the note, the next deployment only stops again
        note = _note_path(checkout)
        note.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        note.parent.mkdir(mode=0o700, exist_ok=True)
        note.write_bytes(_digest(checkout))


def is_remembered(checkout: Checkout) -> bool:
    """Whether `remember` has seen these env files. A later edit may be meant for the stack."""
    bases = (checkout.project.root, checkout.project.directory)
    for file in checkout.options.files:
        if not any(os.path.isfile(base / file) for base in bases):
            return False  # standard input and pipes cannot be read again
    try:
        return _note_path(checkout).read_bytes() == _digest(checkout)
    except OSError:
        return False


def refused_names(client: Client, checkout: Checkout, choices: pipeline.Choices) -> list[str]:
    """Return the variables that the leader would stop for, if it has no other reason.

    Otherwise the user has to see all losses, because --accept-losses would cover the variables.
    """
    try:
        stack = pipeline.prepare_stack(client, checkout.project, checkout.deployed, choices)
    except Invalid:  # the deployment itself reports it
        return []
    if checkout.deployed.leftover is not None:
        return _replaced_names(checkout.deployed.leftover, checkout)
    request = {"Stack": stack.spec, "Prune": not checkout.options.keeps_other_services}
    losses = [loss for loss in preflight.fetch_losses(client, request) if not loss.otherwise]
    if any(loss.kind != VARIABLE for loss in losses):
        return []
    return [loss.subject for loss in losses]


def _replaced_names(leftover: StackInputs, checkout: Checkout) -> list[str]:
    chosen = checkout.project.env_store.chosen
    texts = {(key, line.name): line.text for key, lines in chosen.items() for line in lines}
    stored = variables_by_place(leftover).items()
    return sorted({line.name for place, line in stored if texts.get(place) != line.text})


def _note_path(checkout: Checkout) -> Path:
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    place = os.fsencode(f"{checkout.project.name}:{checkout.project.root}")
    return Path(state, "shoal", "keep-env", hashlib.sha256(place).hexdigest())


def _digest(checkout: Checkout) -> bytes:
    project = checkout.project
    names = {".env", *checkout.options.env_files, *service_env_files(project)}
    paths = {base / name for base in (project.root, project.directory) for name in names}
    digest = hashlib.sha256()
    for path in sorted(filter(Path.is_file, paths)):
        digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.digest()
