"""Deploys a Compose project, for the stored data that `release_data.py` collects."""

import subprocess
from collections.abc import Callable
from pathlib import Path

from lab.api import wait_until
from lab.machine import Machine

FILES = {
    "compose.yaml": """\
services:
  app:
    image: hello:1
    command: ["stay"]
    env_file: app.env
    environment: {COLOR: "${COLOR}", SIZE: "${SIZE:-small}"}
    volumes: ["./uploads:/uploads", "./app.conf:/app.conf:ro"]
    stop_signal: SIGKILL
    deploy: {update_config: {monitor: 1s}}
""",
    ".env": "COLOR=blue\n",
    "app.env": "TOKEN=a token\n",
    "app.conf": "a setting",
    "uploads/logo.txt": "a logo",
    "uploads/terms/en.txt": "the terms",
}


def _commit(checkout: Path, *paths: str) -> None:
    git = "git", "-c", "user.name=test", "-c", "user.email=test@example.com"
    for words in (["init"], ["add", *paths], ["commit", "-m", "Save"]):
        subprocess.run([*git, *words], cwd=checkout, check=True, capture_output=True)


def _check_out(checkout: Path) -> str:
    """Write the project, and return the command that deploys it."""
    for name, text in FILES.items():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(text)
    _commit(checkout, "compose.yaml", "app.conf", "uploads")
    return f"stack deploy --resolve-image never -f {checkout / 'compose.yaml'} site"


def deploy_and_remove(checkout: Path, shoal: Callable[[str], str]) -> None:
    """Leave only the volume and the variables of the stack `site`."""
    shoal(_check_out(checkout))
    shoal("stack rm site")


def deploy_project(machine: Machine, checkout: Path, shoal: Callable[[str], str]) -> None:
    """Deploy the stack `site`, with variables, project files, expiry and an incident."""
    deploy = _check_out(checkout)
    shoal(f"{deploy} --expires 365d")

    # The application writes two files. One of them comes back with the next deployment.
    uploads = Path(machine.api.get("/volumes/site_uploads")["Mountpoint"])
    (uploads / "invoice.txt").write_text("an invoice")
    (uploads / "photo.txt").write_text("a photo")
    (checkout / "uploads/invoice.txt").write_text("an invoice")
    shoal(f"{deploy} --path ./uploads=copy")
    shoal("stack env set site SIZE=large")

    shoal(f"kill {shoal('ps -q')}")
    wait_until(lambda: "had a task fail" in shoal("incidents"), "the incident is stored", 60)
    wait_until(lambda: shoal("ps -q"), "the next task runs", 60)
