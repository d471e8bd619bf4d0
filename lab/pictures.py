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

from playwright.sync_api import Page, sync_playwright

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster

PICTURES = Path(__file__).parents[1] / "docs/pictures"
VIEWS = {
    "overview": "",
    "problems": "problems",
    "stack": "stacks/shop",
    "service": "services/shop_web",
}
SIZE = {"width": 1200, "height": 800}
_HEIGHTS = {"stack": 1250}  # of the pages that have more to show
# A deployment has the name of its author in git, which does not belong in the manual.
_NO_AUTHOR = {"GIT_CONFIG_COUNT": "1", "GIT_CONFIG_KEY_0": "user.name", "GIT_CONFIG_VALUE_0": ""}
_SHOAL = (sys.executable, "-m", "cli.main")
_SHOP = """
services:
  web:
    image: web:VERSION
    deploy: {replicas: 3, labels: {shoal.route: "shop.example.com:80"}}
  worker: {image: "web:VERSION", deploy: {replicas: 2}}
  db: {image: "db:1", volumes: ["data:/data"]}
volumes: {data: {}}
"""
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
    """Deploy two versions of a stack with a route and a database, and a service that fails."""
    first = cluster.machines[0]

    def shoal(*words: str, given: str = "") -> None:
        command = [*_SHOAL, "-H", first.host, *words]
        subprocess.run(command, input=given, text=True, check=True, env=os.environ | _NO_AUTHOR)

    for machine in cluster.machines:
        machine.api.post("/images/web:1/tag", repo="db", tag="1")
    shoal("certificate", "disable")  # a lab reaches no certificate authority
    deploy = "stack", "deploy", "--resolve-image", "never", "-f", "-", "shop"
    for version, message in (("1", "Open the shop"), ("2", "Add gift cards")):
        shoal(*deploy, "--message", message, given=_SHOP.replace("VERSION", version))
    fails = "web:2", "sh", "-c", "echo 'no such table: orders'; exit 1"
    shoal("service", "create", "--detach", "--no-resolve-image", "--name", "reports", *fails)

    def has_charts() -> bool:
        return None not in first.api.get("/shoal/usage-history", service="shop_web")["CPUs"][-4:]

    wait_until(has_charts, "the nodes have measured their usage for a minute", 120)


@contextmanager
def _console(host: str) -> Iterator[str]:
    """Run `shoal console` within this context, and yield its URL."""
    command = [*_SHOAL, "-H", host, "console", "--no-open"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as console:
        assert console.stdout is not None, "it was asked for"
        lines = (re.search(r"http://\S+", line) for line in console.stdout)
        link = next((found.group() for found in lines if found is not None), "")
        try:
            yield link
        finally:
            console.terminate()


def _take(page: Page, place: str, path: Path) -> None:
    height = _HEIGHTS.get(path.stem, SIZE["height"])
    page.set_viewport_size({"width": SIZE["width"], "height": height})
    page.evaluate("place => { location.hash = `#/${place}` }", place)
    page.get_by_role("heading", level=1).wait_for()
    page.wait_for_timeout(_SETTLE_MS)
    path.parent.mkdir(exist_ok=True)
    page.screenshot(path=path)


if __name__ == "__main__":
    main()
