"""The images and the compose files. Each service is a stack, and none has limits or reservations.

The images are nearly empty: the tasks mount this computer's Python, and get the app as a config.
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

from bench.small import registry
from lab import images
from tests.support.finders.guard_finder import app
from tests.support.finders.guard_finder.case import Case, Step

SITE_LABEL = "site"  # of the nodes on which the site may run
_PYTHON_DIRECTORIES = list(dict.fromkeys(("/lib", "/lib64", sys.base_prefix)))


def image_name(tag: str) -> str:
    return f"guard-finder:{tag}"


def archive(directory: Path, tag: str) -> Path:
    """Write the archive of a release."""
    files = {"release": images.File(tag.encode())}
    layers = [images.layer(files, ("tmp", "proc", "sys", "dev", "etc"))]
    return images.archive(directory / f"{tag}.tar", image_name(tag), layers, {})


def site(case: Case, release: int) -> str:
    step = case.find("site")
    assert step is not None
    service = _server("site", str(release), *step.numbers)
    service["deploy"]["placement"] = {"constraints": [f"node.labels.{SITE_LABEL}==yes"]}
    service["deploy"]["update_config"] = {"order": "start-first", "monitor": "0s"}
    if case.machines > 1:
        service["deploy"]["labels"] |= {"shoal.loss_grace": "1s", "shoal.rebalance": "off"}
    return _file(service, has_volume=case.has_volume)


def neighbor(step: Step) -> str:
    service = _server(step.kind, "1", step.numbers[0], 0)
    is_stateful = step.kind == "db"
    if is_stateful:
        service["deploy"]["labels"]["shoal.stateful"] = "on"
    return _file(service, has_volume=is_stateful)


def job() -> str:
    """Return a job whose time never comes during a case. A forced update runs it."""
    service = _service(registry.IMAGE, ["job"])
    service["deploy"] |= {"mode": "replicated-job", "labels": {"shoal.schedule": "7 3 29 2 *"}}
    return _file(service, has_volume=True)


def _server(name: str, tag: str, megabytes: int, first_start: int) -> dict[str, Any]:
    service = _service(image_name(tag), ["serve", str(megabytes), str(first_start)])
    service["deploy"]["labels"] = {"shoal.route": f"{name}.test:{app.PORT}"}
    service["deploy"]["restart_policy"] = {"delay": "200ms"}
    return service


def _service(image: str, command: list[str]) -> dict[str, Any]:
    directories = filter(os.path.isdir, _PYTHON_DIRECTORIES)
    return {
        "image": image,
        "entrypoint": [os.path.realpath(sys.executable), "-I", "-S", "/app.py"],
        "configs": [{"source": "app", "target": "/app.py"}],
        "environment": {"TASK": "{{.Task.ID}}"},
        "command": command,
        "volumes": [f"{os.path.realpath(at)}:{at}:ro" for at in directories],
        "deploy": {"placement": {"constraints": ["node.hostname==m1"]}},
    }


def _file(service: dict[str, Any], *, has_volume: bool) -> str:
    file: dict[str, Any] = {
        "services": {"app": service},
        "configs": {"app": {"file": app.__file__}},
    }
    if has_volume:
        service["volumes"].append("data:/volume")
        file["volumes"] = {"data": {}}
    return json.dumps(file)
