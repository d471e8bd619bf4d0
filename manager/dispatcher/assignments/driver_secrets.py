"""Manages the values of secrets that come from secret drivers (plugins), for each task.

For each task, such a secret gets a separate id, so that the driver can return a different value for
each task. The value is requested when the task has to start, also after a reboot of its node. It is
deleted from memory when the task runs or has ended, and never written to the store or to a log.
"""

from collections.abc import Callable, Iterable

import msgspec
from msgspec.structs import replace

from common.model.secret import Secret
from common.model.task import Task, TaskState
from manager.dispatcher.assignments import endpoint_entries

Find = Callable[[str], Secret | None]


class SecretRequest(msgspec.Struct, frozen=True):
    """A request for the value of `secret`, which `task` needs."""

    secret: Secret
    task: Task


class TasksWithSecrets(msgspec.Struct, frozen=True):
    """Tasks to send to a node, with the driver secrets that they need."""

    tasks: tuple[Task, ...]  # each task refers to its driver secrets by separate ids
    secrets: tuple[Secret, ...]
    missing: dict[str, str]  # secret id -> reason why there is no value


def needs_secrets(task: Task, boot_id: str) -> bool:
    """Whether the node needs the secrets of `task`, because it still has to start the task.

    `boot_id` is the id of the node's last boot.
    """
    if endpoint_entries.is_stopping(task) or task.status.state.has_ended:
        return False
    rebooted = bool(boot_id) and task.status.boot_id != boot_id
    return task.status.state < TaskState.RUNNING or rebooted


class DriverSecretCache:
    """The values of secrets that secret drivers returned, by task."""

    def __init__(self, find: Find) -> None:
        """`find` returns a secret by id if its value comes from a driver, otherwise None."""
        self._find = find
        # Task id -> secret id -> value, or the error as a text; None: requested, but no answer yet.
        self._given: dict[str, dict[str, bytes | str | None]] = {}
        self._wants: list[SecretRequest] = []

    def task_secrets(self, task: Task) -> list[Secret]:
        """Return the secrets of `task` whose values come from a driver."""
        container = task.spec.container_spec
        if container is None or not container.secrets:
            return []
        ids = dict.fromkeys(item.secret_id for item in container.secrets)
        return [secret for id in ids if (secret := self._find(id)) is not None]

    def attach_secrets(
        self, tasks: Iterable[Task], starting: Callable[[Task], bool]
    ) -> TasksWithSecrets:
        """Return `tasks`, and the values of driver secrets for the tasks that still have to start.

        `starting` returns whether a task still has to start. If a value was not requested yet, the
        next call of `pop_requests` returns a request for it.
        """
        sent, secrets, missing = [], [], {}
        for task in tasks:
            kept = self.task_secrets(task)
            sent.append(_with_own(task, {secret.id for secret in kept}) if kept else task)
            if not kept or not starting(task):
                continue
            given = self._given.setdefault(task.id, {})
            for secret in kept:
                own = task_secret_id(secret.id, task.id)
                if secret.id not in given:
                    given[secret.id] = None
                    self._wants.append(SecretRequest(secret, task))
                match given[secret.id]:
                    case bytes(value):
                        spec = replace(secret.spec, data=value, driver=None)
                        secrets.append(replace(secret, id=own, spec=spec))
                    case str(why):
                        missing[own] = why
        return TasksWithSecrets(tuple(sent), tuple(secrets), missing)

    def pop_requests(self) -> list[SecretRequest]:
        """Return the requests that have been added since the last call."""
        wants, self._wants = self._wants, []
        return wants

    def set_value(self, want: SecretRequest, value: bytes | str) -> bool:
        """Store the value of a secret. Return whether the task still needs the secret.

        If `value` is a string, it is the reason why there is no value.
        """
        given = self._given.get(want.task.id)
        if given is None:
            return False
        given[want.secret.id] = value
        return True

    def forget_task(self, task_id: str) -> None:
        """Forget the secret values of a task that has started, or that will never start."""
        self._given.pop(task_id, None)


def task_secret_id(secret_id: str, task_id: str) -> str:
    """Return the id under which the node of a task knows a driver secret."""
    return f"{secret_id}-{task_id}"


def _with_own(task: Task, kept: set[str]) -> Task:
    container = task.spec.container_spec
    assert container is not None
    secrets = tuple(
        replace(item, secret_id=task_secret_id(item.secret_id, task.id))
        if item.secret_id in kept
        else item
        for item in container.secrets
    )
    spec = replace(task.spec, container_spec=replace(container, secrets=secrets))
    return replace(task, spec=spec)
