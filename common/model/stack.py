"""Stacks: services that are deployed together, with their networks, secrets and configs.

All objects of a stack have its name in a label (`extension_labels.STACK`). Docker's clients use the
same label, so they see Shoal's stacks, and Shoal sees theirs.
"""

import datetime as dt

import msgspec

from common.model.base import Annotations, Model, Object
from common.model.image import RegistryAuth
from common.model.network import NetworkSpec
from common.model.secret import ConfigSpec, SecretSpec
from common.model.service import ServiceSpec
from common.model.stack_inputs import StackInputs

NEVER = "never"  # in place of a duration: the stack ceases to expire


class CheckoutFiles(Model, frozen=True, kw_only=True):
    """What a command says about the project's directory from which it sends files.

    Files are named as in the compose file, such as ./data/app.ini. This is not in the specs of
    services, so it never replaces a task.
    """

    directory: str = ""  # its full path
    # The sent files that git tracks, and what is not checked out. Also, by their full paths, the
    # committed env files whose stored lines are in git's history.
    tracked: tuple[str, ...] = ()
    unsent: tuple[str, ...] = ()  # files and whole directories that it has, but does not send
    deleted: tuple[str, ...] = ()  # files that it lacks, and whose removal git shows
    state: tuple[str, ...] = ()  # sent files outside of git that programs write: db.json, keys
    paths_in_git: tuple[str, ...] = ()  # the mounted paths that lie in a repository
    paths_with_local_run: tuple[str, ...] = ()  # those that have a database or a log
    chosen_paths: tuple[str, ...] = ()  # those that this command names with --path PATH=copy
    keep_files: bool = False
    # These are the original modes of the private directories that the command sends as readable
    # ones.
    private_modes: dict[str, int] = {}


class SentForms(Model, frozen=True, kw_only=True):
    """The links, private modes and owners of the files that one checkout has last sent."""

    sender: str
    forms: dict[str, str] = {}


class FileOrigins(Model, frozen=True, kw_only=True):
    """What the leader knows about the deployed files. A sender is a caller in one directory."""

    has_git: bool = False  # a checkout with git has deployed the stack
    in_git: tuple[str, ...] = ()
    # Deployed by release 0.5.0, which took the application's file for its own if they were equal
    inherited: tuple[str, ...] = ()
    senders: dict[str, str] = {}  # of files that are not in git; "": not known
    checkouts: tuple[SentForms, ...] = ()


class StackSpec(Annotations, frozen=True, kw_only=True):
    """All objects that a stack should have.

    `source` is the compose file. `credentials` are for pulling the image of each
    service, by the service's name. Services refer to networks, secrets and configs by name. The
    secrets and configs in `kept_secrets` and `kept_configs` come without data, and keep the
    deployed data.
    """

    services: tuple[ServiceSpec, ...] = ()
    networks: tuple[NetworkSpec, ...] = ()
    secrets: tuple[SecretSpec, ...] = ()
    configs: tuple[ConfigSpec, ...] = ()
    source: str = ""
    credentials: dict[str, RegistryAuth] = {}
    kept_secrets: tuple[str, ...] = ()
    kept_configs: tuple[str, ...] = ()
    inputs: StackInputs | None = None  # None keeps the stored variables
    checkout: CheckoutFiles | None = None  # only in requests
    # Only in a request for some services: the file's others. They are not written, but they show
    # which of `services` are awaited as jobs, or share a volume on purpose.
    left_out: tuple[ServiceSpec, ...] | None = None
    file_origins: FileOrigins | None = None  # set by the leader; None keeps the stored ones


class StackExpiry(Model, frozen=True, kw_only=True):
    """When the leader removes a stack, and which volumes go with it."""

    created_at: dt.datetime  # of the stack
    at: dt.datetime | None = None  # None: a restore has suspended it, until the next --expires
    left_s: int = 0  # what the leaders still have to count, as a clock can be wrong
    volumes: tuple[str, ...] = ()  # those that did not exist before a deployment of the stack
    is_over: bool = False  # the stack is removed, and only `volumes` are left


class LeftoverVariables(Model, frozen=True, kw_only=True):
    """The variables of a removed stack, which stay with its volumes."""

    inputs: StackInputs
    readers: tuple[str, ...] = ()  # the `caller_key` of those who have deployed or removed it


class Stack(Object, frozen=True, kw_only=True):
    """The labels and compose file of a stack. Stacks of Docker's client have no such object."""

    spec: Annotations
    source: str = ""
    inputs: StackInputs | None = None
    file_origins: FileOrigins | None = None
    expiry: StackExpiry | None = None
    leftover: LeftoverVariables | None = None
    displaced: tuple[LeftoverVariables, ...] = ()  # those of earlier holders, newest first

    @property
    def is_removed(self) -> bool:
        """Whether this is only what is left of a stack."""
        if self.expiry is not None:
            return self.expiry.is_over
        return self.leftover is not None and self.inputs is None and not self.source


class StackObjectChange(Model, frozen=True, kw_only=True):
    """One object of a stack, and what a deployment does to it.

    `kind` is service, network, secret, config or variables. `action` is create, update, keep or
    remove. `changed` lists the differences of the spec as readable texts.
    """

    kind: str
    action: str
    name: str
    id: str = msgspec.field(default_factory=str)
    changed: tuple[str, ...] = ()
    keys: tuple[str, ...] | None = None  # `changed`, in the words of compose files
    title: str = ""  # of a secret that has files of the project: their path
    restarts_with: tuple[str, ...] = ()  # see manager/deployments/dependent_restarts.py
