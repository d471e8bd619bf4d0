"""Keeps the secrets, configs and registry credentials of this node's tasks, in memory only.

Managers send them with the tasks. When no task needs a secret, config or login any more, it is
deleted.

After a restart of the daemon, the managers send everything again with the first complete set of
assignments. Tasks with secrets or configs are not started before this.
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from common.cpu_offload import run_cpu_bound
from common.errors import Conflict, Invalid, NotFound
from common.model.extension_labels import RUN_OF
from common.model.image import RegistryAuth
from common.model.node import NodeDescription
from common.model.project_mounts import ARCHIVES
from common.model.secret import Config, ConfigSpec, Secret, SecretSpec
from common.model.task import CONFIGS, SECRETS, FileTarget, Task
from common.model.task_template import (
    FILES,
    TemplateContext,
    build_template_context,
    estimate_render_cost,
    expand,
    shared_render_budget,
)
from common.protocol.dispatcher import Assign
from worker.agent.polling import HANGS_S

_Specs = Mapping[str, SecretSpec | ConfigSpec]  # by id


class SecretOrConfigFile(NamedTuple):
    """A secret or config that a task needs as a file: the object's id and the file's path."""

    id: str
    target: FileTarget
    path: str


def secret_and_config_files(task: Task) -> list[SecretOrConfigFile]:
    """Return the secrets and configs that `task` gets as files, in a fixed order."""
    return [file for file in _needed(task) if not file.target.name.startswith(ARCHIVES)]


def _needed(task: Task) -> list[SecretOrConfigFile]:
    """Return all secrets and configs of `task`, with the archives of its project mounts."""
    spec = task.spec.container_spec
    if spec is None:
        return []
    secrets = [(item.secret_id, item.file, SECRETS) for item in spec.secrets]
    configs = [(item.config_id, item.file, CONFIGS) for item in spec.configs]
    return [
        SecretOrConfigFile(id, file, file.path(directory))
        for id, file, directory in (*secrets, *configs)
        if file is not None
    ]


class TaskSecrets:
    """The secrets, configs and registry credentials that the managers have sent."""

    def __init__(self) -> None:
        self._found: dict[str, Secret | Config] = {}
        self._missing: dict[str, str] = {}  # secrets that the managers cannot get, and the reasons
        self._credentials: dict[str, RegistryAuth] = {}  # by task id
        # Set and replaced whenever secrets or configs arrive, or the managers cannot get one.
        self._news = asyncio.Event()
        self._told = asyncio.Event()  # set when a manager has sent the node's tasks

    def apply_assignment(self, assign: Assign, tasks: Iterable[Task]) -> None:
        """Store the secrets, configs and credentials in `assign`. Delete those that no task needs.

        `tasks` are all tasks of this node.
        """
        self._told.set()
        tasks = list(tasks)
        if self._credentials or assign.credentials:
            credentials = self._credentials | assign.credentials
            for task in assign.tasks:
                if task.id not in assign.credentials:
                    credentials.pop(task.id, None)
            here = {task.id for task in tasks}
            self._credentials = {id: auth for id, auth in credentials.items() if id in here}
        came: tuple[Secret | Config, ...] = (*assign.secrets, *assign.configs)
        for file in came:
            self._found[file.id] = file
            self._missing.pop(file.id, None)
        self._missing |= assign.missing_secrets
        if self._found or self._missing:
            used = {file.id for task in tasks for file in _needed(task)}
            for known in (self._found, self._missing):
                for id in [id for id in known if id not in used]:
                    del known[id]
        if came or assign.missing_secrets:
            news, self._news = self._news, asyncio.Event()
            news.set()

    def registry_auth(self, task: Task) -> RegistryAuth | None:
        """Return the credentials for pulling the image of `task`, or None."""
        return self._credentials.get(task.id)

    async def wait_ready(self, task: Task, *, archives: bool = False) -> None:
        """Wait until the managers have sent all secrets and configs of `task`.

        The `archives` of its project mounts are needed only until its container is created.
        After a start of the daemon, this waits without a limit until a manager can be reached.
        Raises NotFound if the managers cannot get a secret, and Conflict if a file does not arrive
        in time.
        """
        files = _needed(task) if archives else secret_and_config_files(task)
        if not self._lacking(files):
            return
        await self._told.wait()
        try:
            async with asyncio.timeout(HANGS_S):
                while lacking := self._lacking(files):
                    for file in lacking:
                        if file.id in self._missing:
                            raise NotFound(self._missing[file.id])
                    await self._news.wait()
        except TimeoutError as error:
            if lacking := self._lacking(files):  # a file may have arrived at the last moment
                path = lacking[0].path
                raise Conflict(f"no manager sent the file {path} within {HANGS_S:g} s") from error

    def _lacking(self, files: list[SecretOrConfigFile]) -> list[SecretOrConfigFile]:
        return [file for file in files if file.id not in self._found]

    def project_archives(self, task: Task) -> dict[str, bytes]:
        """Return the parts of the task's archives by name. Call `wait_ready` first."""
        return {
            file.target.name.removeprefix(ARCHIVES): self._found[file.id].spec.data
            for file in _needed(task)
            if file.target.name.startswith(ARCHIVES)
        }

    async def file_contents(self, task: Task, node: NodeDescription) -> list[bytes]:
        """Return the contents of the task's files in the order of `secret_and_config_files`.

        Templates are filled in. Raises Invalid if that fails. Call `wait_ready` first.
        """
        specs = {file.id: self._found[file.id].spec for file in secret_and_config_files(task)}
        templates = list(filter(_is_template, specs.values()))
        steps = estimate_render_cost(task.spec, *templates) if templates else 0
        return await run_cpu_bound(steps, lambda: _contents(task, node, specs))


def _is_template(spec: SecretSpec | ConfigSpec) -> bool:
    return spec.templating is not None and bool(spec.templating.name)


@shared_render_budget(FILES)
def _contents(task: Task, node: NodeDescription, specs: _Specs) -> list[bytes]:
    names: TemplateContext | None = None
    found = []
    for spec in (specs[file.id] for file in secret_and_config_files(task)):
        if not _is_template(spec):
            found.append(spec.data)
            continue
        names = names or _context(task, node, specs)
        text = expand(_text(spec.name, spec.data), names, is_secret=isinstance(spec, SecretSpec))
        # The template may insert other secrets and configs, which may contain binary data.
        found.append(text.encode(errors="surrogateescape"))
    return found


def _context(task: Task, node: NodeDescription, specs: _Specs) -> TemplateContext:
    spec = task.spec.container_spec
    assert spec is not None
    plain = build_template_context(task, node)
    lines = [expand(line, plain) for line in spec.env]
    texts = {id: one.data.decode(errors="surrogateescape") for id, one in specs.items()}
    calls = {
        "env": dict(line.partition("=")[::2] for line in lines),
        "secret": {
            one.file.name: texts[one.secret_id]
            for one in spec.secrets
            if one.file and one.secret_id in texts
        },
        "config": {
            one.file.name: texts[one.config_id]
            for one in spec.configs
            if one.file and one.config_id in texts
        },
    }
    # A one-off command needs the same files as its service.
    name = task.service_annotations.labels.get(RUN_OF, task.service_annotations.name)
    return TemplateContext({**plain.fields, ".Service.Name": name}, plain.labels, calls)


def _text(name: str, data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise Invalid(f"{name} is a template, but not UTF-8 text") from error
