"""Takes the docs' screenshots of the web console, on a lab cluster: `python -m lab.pictures`.

Needs root, Debian's chromium, and the console's page (`make console`).
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from playwright.sync_api import Page, sync_playwright

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster

PICTURES = Path(__file__).parents[1] / "docs/pictures"
VIEWS = {"overview": "", "problems": "problems", "service": "services/shop_web"}
SIZE = {"width": 1200, "height": 680}
_SETTLE_MS = 1500  # time to wait until the page shows all numbers and charts, in ms


def main() -> None:
    """Start a lab cluster, take all screenshots of the console, and remove the cluster."""
    cluster = Cluster("pictures")
    try:
        cluster.up(machines=3)
        with tempfile.TemporaryDirectory() as directory:
            cluster.load(*(images.web_archive(Path(directory), number) for number in (1, 2)))
        _deploy(cluster)
        with _console(cluster.machines[0].host) as link, sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
            page = browser.new_page(viewport=SIZE)  # type: ignore[arg-type]
            page.goto(link)
            for name, place in VIEWS.items():
                _take(page, place, PICTURES / f"{name}.png")
            browser.close()
    finally:
        cluster.down()


def _deploy(cluster: Cluster) -> None:
    """Create a working stack and a service that fails, and update a service of the stack."""
    api = cluster.machines[0].api
    for name, replicas, more in (
        ("shop_web", 4, {}),
        ("shop_api", 3, {}),
        ("shop_db", 1, {}),
        ("reports", 1, {"Command": ["sh", "-c", "echo 'no table orders'; exit 1"]}),
    ):
        api.post("/services/create", _spec(name, "web:1", replicas, more))

    def runs() -> bool:
        return all(
            service["ServiceStatus"]["RunningTasks"] == service["ServiceStatus"]["DesiredTasks"]
            for service in api.get("/services", status=True)
            if service["Spec"]["Name"] != "reports"
        )

    wait_until(runs, "the services run", 60)
    found = api.get("/services/shop_web")
    api.post(
        f"/services/{found['ID']}/update",
        _spec("shop_web", "web:2", 4, {}),
        version=found["Version"]["Index"],
    )
    wait_until(
        lambda: api.get("/services/shop_web").get("UpdateStatus", {}).get("State") == "completed",
        "the update is completed",
        120,
    )


def _spec(name: str, image: str, replicas: int, more: dict[str, Any]) -> dict[str, Any]:
    stack = {"com.docker.stack.namespace": "shop"} if name.startswith("shop") else {}
    return {
        "Name": name,
        "Labels": stack,
        "TaskTemplate": {"ContainerSpec": {"Image": image, **more}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    }


@contextmanager
def _console(host: str) -> Iterator[str]:
    """Run `shoal console` within this context, and yield its URL."""
    command = [sys.executable, "-m", "cli.main", "console", "--no-open"]
    env = {**os.environ, "SHOAL_HOST": host}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as console:
        assert console.stdout is not None, "it was asked for"
        lines = (re.search(r"http://\S+", line) for line in console.stdout)
        link = next((found.group() for found in lines if found is not None), "")
        try:
            yield link
        finally:
            console.terminate()


def _take(page: Page, place: str, path: Path) -> None:
    page.evaluate("place => { location.hash = `#/${place}` }", place)
    page.get_by_role("heading", level=1).wait_for()
    page.wait_for_timeout(_SETTLE_MS)
    path.parent.mkdir(exist_ok=True)
    page.screenshot(path=path)


if __name__ == "__main__":
    main()
