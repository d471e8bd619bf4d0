"""Opens the web console of a cluster in a real browser."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from cli.console.server import PAGE
from lab import images
from lab.api import wait_until

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is missing")
expect = playwright.expect

CHROMIUM = shutil.which("chromium")
pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(CHROMIUM is None, reason="Debian's chromium is missing"),
    pytest.mark.skipif(not (PAGE / "index.html").exists(), reason="not built: make console"),
]
WAIT_MS = 30_000
HOSTILE = "<img src=x onerror=document.title='hit'>"


def service(name, image="web:1", **more):
    container = {"Image": image, **more}
    return {
        "Name": name,
        "Labels": {"note": HOSTILE},
        "TaskTemplate": {"ContainerSpec": container},
        "Mode": {"Replicated": {"Replicas": 2}},
    }


@pytest.fixture(scope="module")
def machine(cluster, tmp_path_factory):
    cluster.up(machines=1)
    folder = tmp_path_factory.mktemp("images")
    cluster.load(images.web_archive(folder, 1), images.web_archive(folder, 2))
    first = cluster.machines[0]
    first.api.post("/services/create", service("web"))
    fails = service("broken", Command=["sh", "-c", f'echo "{HOSTILE}"; exit 1'])
    first.api.post("/services/create", fails)
    return first


@pytest.fixture(scope="module")
def browser():
    with playwright.sync_playwright() as started:
        browser = started.chromium.launch(
            executable_path=CHROMIUM, args=["--disable-background-networking"]
        )
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def link(machine):
    command = [sys.executable, "-m", "cli.main", "console", "--no-open"]
    env = {**os.environ, "SHOAL_HOST": machine.host}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as console:
        text = ""
        while "Ctrl-C" not in text:
            text += console.stdout.readline()
        yield re.search(r"http://\S+", text).group()
        console.terminate()
        assert console.wait(10) == 0


@pytest.fixture(scope="module")
def context(browser, link):
    """Open the console's link in a browser, and collect all errors of its pages."""
    context = browser.new_context()
    context.set_default_timeout(WAIT_MS)
    errors = []
    context.on("weberror", lambda error: errors.append(str(error.error)))
    page = context.new_page()
    page.goto(link)
    expect(page.get_by_role("heading", level=1)).to_be_visible(timeout=WAIT_MS)
    assert "key" not in page.url  # otherwise, the key would stay in the browser's history
    page.close()
    yield context
    assert errors == []
    context.close()


@pytest.fixture
def page(context, link):
    """Open a new browser tab. The console works there without another link."""
    page = context.new_page()
    page.goto(link.partition("#")[0])
    expect(page.get_by_role("heading", level=1)).to_be_visible(timeout=WAIT_MS)
    yield page
    assert page.title() != "hit"
    page.close()


def test_the_start_page_shows_a_service_without_running_tasks(page):
    card = page.locator(".problem", has_text="broken")
    expect(card).to_contain_text("0 of 2 tasks run", timeout=WAIT_MS)
    expect(card).to_contain_text("shoal service logs --tail 50 broken", timeout=WAIT_MS)


def test_scaling_a_service_shows_the_plan_first(page, machine):
    page.get_by_role("link", name="Services", exact=True).click()
    page.get_by_role("link", name="web", exact=True).click()
    expect(page.get_by_role("row", name="running")).to_have_count(2, timeout=WAIT_MS)
    page.get_by_role("button", name="Scale").click()
    page.get_by_label("Replicas").fill("3")
    page.keyboard.press("Enter")
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("create web.3", timeout=WAIT_MS)
    assert machine.api.get("/services/web")["Spec"]["Mode"]["Replicated"]["Replicas"] == 2
    dialog.get_by_role("button", name="Scale").click()
    expect(page.get_by_role("row", name="running")).to_have_count(3, timeout=WAIT_MS)


def test_log_lines_are_shown_as_text_and_can_be_filtered(page):
    page.goto(f"{page.url.partition('#')[0]}#/logs/broken")
    line = page.locator(".line").first
    expect(line).to_contain_text(HOSTILE, timeout=WAIT_MS)
    page.get_by_label("Text in the line").fill("nothing has this")
    expect(page.locator(".line")).to_have_count(0)


def test_leaving_the_shell_page_ends_the_shell(page, machine):
    page.goto(f"{page.url.partition('#')[0]}#/shell/web")
    screen = page.locator(".xterm-rows")
    expect(screen).to_contain_text("#", timeout=WAIT_MS)
    page.keyboard.type("echo sum=$((40+2)); sleep 4242\n")
    expect(screen).to_contain_text("sum=42", timeout=WAIT_MS)

    def sleeps():
        return "sleep 4242" in machine.exec("ps", "-e", "-o", "args")

    wait_until(sleeps, "the command starts", 30)
    page.get_by_role("link", name="Nodes", exact=True).click()
    wait_until(lambda: not sleeps(), "the shell ends", 30)


def test_a_compose_file_can_be_deployed_as_a_stack(page):
    page.goto(f"{page.url.partition('#')[0]}#/stacks/shop")
    source = page.get_by_label("Compose file")
    source.fill("services:\n  db:\n    imag: web:1\n")
    page.get_by_role("button", name="Show the plan").click()
    expect(page.get_by_role("alert")).to_contain_text("imag", timeout=WAIT_MS)
    source.fill("services:\n  db:\n    image: web:1\n")
    page.get_by_role("button", name="Show the plan").click()
    expect(page.locator(".outcome")).to_contain_text("create service shop_db", timeout=WAIT_MS)
    page.get_by_role("button", name="Deploy").click()
    expect(page.get_by_role("link", name="shop_db")).to_be_visible(timeout=WAIT_MS)


def test_ctrl_k_finds_and_opens_a_service(page):
    page.keyboard.press("Control+k")
    page.keyboard.type("web")
    expect(page.get_by_role("dialog").get_by_role("searchbox")).to_have_value("web")
    # "web" is also in the image of the other service.
    expect(page.locator(".found .chosen")).to_contain_text("service web ", timeout=WAIT_MS)
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_contain_text("web", timeout=WAIT_MS)


def test_the_search_has_the_focus_before_the_next_key_can_arrive(page):
    # A key is a new task of the browser. This script only lets the microtasks run.
    focused = page.evaluate(
        """async () => {
            dispatchEvent(new KeyboardEvent("keydown", { key: "k", ctrlKey: true }));
            for (let turn = 0; turn < 10; turn++) await null;
            return document.activeElement.type;
        }"""
    )
    assert focused == "search"


@pytest.mark.parametrize("view", ["", "services", "services/web", "stacks", "nodes", "nodes/m1",
                                  "logs", "timeline", "files", "resources"])  # fmt: skip
def test_every_view_fits_a_phone(page, view):
    page.set_viewport_size({"width": 390, "height": 800})
    page.goto(f"{page.url.partition('#')[0]}#/{view}")
    expect(page.get_by_role("heading", level=1).first).to_be_visible(timeout=WAIT_MS)
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    expect(page.get_by_role("alert")).to_have_count(0)


def test_a_used_link_gives_no_access(browser, link):
    other = browser.new_context()
    page = other.new_page()
    page.goto(link)
    expect(page.get_by_role("heading")).to_have_text("This page has no access", timeout=WAIT_MS)
    other.close()
