"""Measures the cost of monitoring, and the speed of the console: `python -m bench.monitoring`.

Needs Debian's chromium and the console's page (`make console`), but no root. The API is that of a
real manager, but its cluster exists only in memory.
"""

import asyncio
import importlib
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from playwright.async_api import Page, async_playwright

from cli.client.client import Client
from cli.console.daemon_client import DaemonClient
from cli.console.server import ConsoleServer
from common.model.task import TaskState
from common.protocol.dispatcher import LogLine
from node.api.app import make_app
from node.metrics.collector import MetricsCollector
from tests.support import build

# `api_daemon` is imported by name, so that mypy does not check its module: tests have no types.
api_daemon: Any = importlib.import_module("tests.support.api_daemon").api_daemon

SERVICES, TASKS_EACH, NODES = 1000, 10, 100
SCRAPE_S = 15
LINES = 100_000
RUNS = 5
VIEWS = 15
# The page measures itself: Playwright looks for an element only every 100 ms, and slows the page.
_WATCH = """
new MutationObserver((_, observer) => {
  if (document.querySelector(".tiles") === null) return;
  observer.disconnect();
  requestAnimationFrame(() => setTimeout(() => console.log("painted", performance.now())));
}).observe(document, { childList: true, subtree: true });
"""
_SCROLL = """
async () => {
  const box = document.querySelector(".lines");
  const gaps = [];
  let before = await new Promise(requestAnimationFrame);
  for (let step = 0; step < 120; step++) {
    box.scrollTop = (step * 7919 * 20) % box.scrollHeight;
    const now = await new Promise(requestAnimationFrame);
    gaps.push(now - before);
    before = now;
  }
  return gaps.sort((a, b) => a - b)[Math.floor(gaps.length * 0.95)];
}
"""


async def fill(store: Any, services: int) -> None:
    """Add `services` services with their running tasks to the store."""
    nodes = [build.node(f"node-{number}") for number in range(NODES)]
    await store.update(lambda tx: [tx.put(node) for node in nodes])
    for number in range(services):
        service = build.service(f"service-{number}", replicas=TASKS_EACH, cpus=0.1)
        tasks = [
            build.task(service, slot=slot, node=nodes[slot], state=TaskState.RUNNING)
            for slot in range(TASKS_EACH)
        ]
        await store.update(lambda tx, new=(service, *tasks): [tx.put(one) for one in new])


async def logs(**_: Any) -> AsyncIterator[LogLine]:
    """Yield as many log lines as a tab of the console keeps. Then wait forever."""
    for number in range(LINES):
        text = f"GET /orders/{number} 200 {number % 97} ms\n".encode()
        yield LogLine(task_id=f"t{number % 10}", stream=1, time_ns=number * 1_000_000, data=text)
    await asyncio.Event().wait()


async def scrape_cost(daemon: Any) -> float:
    """Return the seconds of CPU time that one request for the metrics takes."""
    took = []
    for _ in range(RUNS):
        began = time.process_time()
        await MetricsCollector(daemon).prometheus_text()
        took.append(time.process_time() - began)
    return statistics.median(took)


async def first_view(page: Page, address: str) -> list[tuple[float, float, float]]:
    """Open the console several times. Return the milliseconds until its first view is painted.

    Each is followed by the CPU times of the page's thread and of the server, which other work on
    the machine changes less.
    """
    await page.add_init_script(_WATCH)
    session = await page.context.new_cdp_session(page)
    await session.send("Performance.enable", {"timeDomain": "threadTicks"})
    took = []
    for _ in range(VIEWS):
        await page.goto("about:blank")
        began = time.process_time()
        async with page.expect_console_message(
            lambda said: said.text.startswith("painted")
        ) as seen:
            await page.goto(address)
        painted, server = float((await seen.value).text.split()[1]), time.process_time() - began
        metrics = (await session.send("Performance.getMetrics"))["metrics"]
        thread = next(one["value"] for one in metrics if one["name"] == "TaskDuration")
        took.append((painted, thread * 1000, server * 1000))
    return took


async def measure_console(daemon: Any, directory: Path) -> None:
    """Open the console in a browser, and print the measured times."""
    daemon.manager.dispatcher.logs = logs
    runner = web.AppRunner(make_app(daemon))
    await runner.setup()
    path = directory / "api.sock"
    await web.UnixSite(runner, str(path)).start()
    async with DaemonClient(f"unix://{path}") as upstream, async_playwright() as playwright:
        server = ConsoleServer(Client(f"unix://{path}"), upstream)
        console = web.AppRunner(server.app())
        await console.setup()
        await web.TCPSite(console, "127.0.0.1", 0).start()
        address = f"http://127.0.0.1:{console.addresses[0][1]}/"
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = await browser.new_page()
        await page.goto(f"{address}#key={server.key}")
        await page.get_by_role("heading", level=1).wait_for()
        took, in_page, in_server = zip(*await first_view(page, address), strict=True)
        print(
            f"first view of {SERVICES} services, {SERVICES * TASKS_EACH} tasks: "
            f"median {statistics.median(took):.0f} ms, least {min(took):.0f} ms; CPU time: "
            f"page {statistics.median(in_page):.0f} ms, "
            f"server {statistics.median(in_server):.0f} ms"
        )
        await page.goto(f"{address}#/logs/service-1")
        await page.get_by_text(f"{LINES} lines").wait_for(timeout=120_000)
        gap = await page.evaluate(_SCROLL)
        print(f"time between two frames while scrolling in {LINES} lines, p95: {gap:.0f} ms")
        await browser.close()
        await console.cleanup()
    await runner.cleanup()


async def main() -> None:
    """Run all measurements, and print the results."""
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        async with api_daemon(directory, patch) as daemon:
            store = daemon.manager.store
            await fill(store, 100)
            cost = await scrape_cost(daemon)
            share = cost / SCRAPE_S
            print(f"metrics of 1000 tasks: {cost * 1000:.1f} ms, {share:.2%} of a core")
            await fill(store, SERVICES)
            await measure_console(daemon, directory)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
