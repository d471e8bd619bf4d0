"""A project of the stack `s`, and a person who follows the overrides that are printed for it."""

import ast
import copy
import json
import shlex

import yaml
from msgspec.structs import replace

from cli.flags import resolve_image
from common.model.service import Service
from common.model.task import ContainerStatus, Task, TaskState, TaskStatus
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from tests.support.paths import ROOT

POSTGRES = {"image": "postgres:16", "volumes": ["data:/var/lib/postgresql/data"]}


class Project:
    def __init__(self, team, patch):
        self.team = team
        self.patch = patch
        self.file = {}
        self.digest = "a" * 64  # of each tag in the registry
        patch.setattr(resolve_image, "resolve_digest", self._look_up)

    def _look_up(self, _, image):
        return f"{image.partition('@')[0]}@sha256:{self.digest}", None

    def write(self, services, files=None, **top):
        volumes = {"data": None, "new": None}
        self.file = copy.deepcopy({"name": "s", "services": services, "volumes": volumes} | top)
        self.team.enter("shop", {"compose.yaml": json.dumps(self.file)} | (files or {}))

    def deploy(self, *flags):
        return self.team.run("stack deploy", *flags, resolves=True)

    def rows(self):
        return json.loads(self.team.run("stack inspect --format json s"))["Decisions"]

    def row(self, kind, subject=None):
        """Return the last decision of a kind, or None."""
        rows = (row for row in reversed(self.rows()) if row["Kind"] == kind)
        return next((row for row in rows if subject in (None, row["Subject"])), None)

    def service(self, name="app"):
        return self.team.store.view().find(Service, name=f"s_{name}")[0]

    def change_service(self, **fields):
        self.team.update(lambda tx: tx.put(replace(self.service(), **fields)))

    def start_task(self, health_rule="", **status):
        service = self.service()
        task = Task(
            id="task",
            service_id=service.id,
            service_annotations=service.spec,
            slot=1,
            node_id="m1",
            spec=service.spec.task_template,
            health_rule=health_rule,
            status=TaskStatus(
                state=TaskState.RUNNING, container_status=ContainerStatus(), **status
            ),
            desired_state=TaskState.RUNNING,
        )
        home = VolumeCopy(node_id="m1", hostname="m1", state=CopyState.USED, users=("s_app",))
        record = VolumeRecord(id="s_data", copies=(home,), home="m1")
        self.team.update(lambda tx: [tx.put(task), tx.put(record)])

    def follow(self, override, *flags):
        """Do what `override` says, for the service `app`."""
        if override.startswith("shoal "):
            return self.team.run("", *shlex.split(override)[1:], resolves=True)
        if override.startswith("--"):
            return self.deploy(*shlex.split(override), *flags)
        path, _, value = override.partition(": ")
        keys = ["services", "app", *path.split(".")]
        if path.startswith("label "):
            keys = ["services", "app", "deploy", "labels", path.removeprefix("label ")]
        if path.startswith("networks."):
            keys = path.split(".")
        section = self.file
        for key in keys[:-1]:
            section = section.setdefault(key, {})
        section[keys[-1]] = yaml.safe_load(value)
        self.team.enter("shop", {"compose.yaml": json.dumps(self.file)})
        return self.deploy(*flags)


def decision_calls():
    """Yield the kind of each `Decision(…)` in the product, and whether it has an override."""
    for path in (ROOT / "manager/inspection").glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Decision":
                has_keyword = any(keyword.arg == "override" for keyword in node.keywords)
                yield node.args[0].value, len(node.args) > 3 or has_keyword
