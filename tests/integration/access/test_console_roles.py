"""Opens the web console in a real browser, with certificates of `shoal access`."""

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys

import pytest

from cli.console.server import PAGE
from lab import images
from lab.api import wait_until
from tests.support.browser import CHROMIUM, FLAGS, needs_chromium

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is missing")
expect = playwright.expect

pytestmark = [
    pytest.mark.root,
    pytest.mark.release_check,
    pytest.mark.timeout(400),
    needs_chromium,
    pytest.mark.skipif(
        not (PAGE / "index.html").exists(), reason="the console is missing: make console"
    ),
]
WAIT_MS = 60_000
SHOAL = [sys.executable, "-m", "cli.main"]
HOSTILE = "<img src=x onerror=document.title='hit'>"
# The console looks up the tags of images. This registry would be on the lab's machine itself.
IMAGE = "localhost:5999/web:1"
STACK = f"""
services:
  web:
    image: {IMAGE}
    command: [sh, -c, "echo open for business; sleep 9999"]
    healthcheck: {{disable: true}}
    volumes: ["data:/data"]
volumes: {{data: {{}}}}
configs: {{site: {{content: x}}}}
"""
# A page of the console -> a text that it shows once it has its data
PLACES = {
    "overview": "1/1",
    "problems": "problem",
    "services": "shop_web",
    "services/shop_web": "shop_data",
    "services/shop_web/spec": "shop_default",
    "services/shop_web/revisions": "Revision 1",
    "stacks": "healthy",
    "stacks/shop": re.compile("succeeded.*Show the file", re.S),
    "stack-logs/shop": "open for business",
    "routes": "There are no routes",
    "nodes": "Only tasks of stack",
    "nodes/m1": "shop_web.1",
    "volumes": "shop_data",
    "logs": "shop_web",
    "timeline": "shop_web",
    "audit": "create service shop_web",
    "files": re.compile("lent.*shop_site"),
    "resources": re.compile("lent.*shop_default.*Service images"),
}


class Lab:
    """A manager, and people outside of it who run consoles and browsers."""

    def __init__(self, cluster, home):
        self.machine, self.home = cluster.machines[0], home
        # Only the network of the lab's switch reaches the manager's port.
        self.outside = ["nsenter", f"--target={cluster.switch.init.pid}", "--net", "--"]

    def root(self, *words):
        subprocess.run([*SHOAL, "-H", self.machine.host, *words], check=True, cwd=self.home)

    def grant(self, name, role, *stacks):
        """Return the environment of somebody with a new certificate."""
        flags = [f"--role={role}", *(f"--stack={one}" for one in stacks)]
        self.root("access", "add", name, *flags, "--out", name)
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(self.home),
            "DOCKER_HOST": f"tcp://{self.machine.ip}:2376",
            "DOCKER_TLS_VERIFY": "1",
            "DOCKER_CERT_PATH": str(self.home / name),
        }

    def console(self, env):
        command = [*self.outside, *SHOAL, "console", "--no-open"]
        return subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=env
        )

    def refusal(self, env):
        """Return what `shoal console` says when it does not start."""
        with self.console(env) as console:
            try:
                said = console.communicate(timeout=WAIT_MS / 1000)[0]
            finally:
                console.kill()
        assert console.returncode == 1
        return said


@pytest.fixture(scope="module")
def lab(cluster, tmp_path_factory):
    cluster.up(machines=1, managers=1)
    lab = Lab(cluster, tmp_path_factory.mktemp("home"))
    cluster.load(images.web_archive(lab.home, 1))
    api = lab.machine.api
    api.post("/images/web:1/tag", repo=IMAGE.removesuffix(":1"), tag="1")
    (lab.home / "compose.yaml").write_text(STACK)
    for stack in ("shop", "rival"):
        lab.root("stack", "deploy", "--resolve-image=never", stack)
    lent = {"Name": "lent", "Labels": {"shoal.open_to": "shop"}}
    api.post("/secrets/create", lent | {"Data": "eA=="})
    api.post("/networks/create", lent | {"Driver": "overlay"})
    return lab


@pytest.fixture(scope="module")
def browser(lab):
    program = lab.home / "chromium"
    program.write_text(f'#!/bin/sh\nexec {shlex.join([*lab.outside, CHROMIUM])} "$@"\n')
    program.chmod(0o755)
    expect.set_options(timeout=WAIT_MS)
    with playwright.sync_playwright() as started:
        browser = started.chromium.launch(executable_path=program, args=FLAGS)
        yield browser
        browser.close()


@contextlib.contextmanager
def opened(lab, browser, env):
    """Yield a tab with the console. Its list `failed` has the requests and streams that failed."""

    def on_frame(frame):
        if isinstance(frame, str) and json.loads(frame)["error"]:
            page.failed.append(frame)

    with lab.console(env) as console, browser.new_context() as context:
        try:
            assert "Open this link" in console.stdout.readline()
            context.set_default_timeout(WAIT_MS)
            page = context.new_page()
            page.env, page.failed, errors = env, [], []
            page.on("pageerror", lambda error: errors.append(error))
            page.on("response", lambda one: one.ok or page.failed.append(f"{one.status} {one.url}"))
            page.on("websocket", lambda socket: socket.on("framereceived", on_frame))
            page.goto(console.stdout.readline().strip())
            expect(page.get_by_role("heading", level=1)).to_be_visible()
            yield page
            assert errors == []
            assert page.title() != "hit"
        finally:
            console.terminate()


@pytest.fixture(scope="module")
def ann(lab, browser):
    with opened(lab, browser, lab.grant("ann", "view", "shop")) as page:
        yield page


@pytest.fixture(scope="module")
def ci(lab, browser):
    with opened(lab, browser, lab.grant("ci", "deploy", "shop", "blog")) as page:
        yield page


def go(page, place):
    """Open a page of the console, and wait until it has replaced the one before."""
    page.evaluate(
        """place => new Promise(done => {
            if (location.hash === place) return done();
            addEventListener("hashchange", () => setTimeout(done), { once: true });
            location.hash = place;
        })""",
        f"#/{place}",
    )


def offers(page):
    """Visit all pages, and return their buttons, except those that sort, copy or show logs."""
    main, found = page.get_by_role("main"), {}

    def look(place, text):
        expect(main).to_contain_text(text)
        expect(main).not_to_contain_text("rival")
        expect(page.get_by_role("alert")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth") <= 390, place
        names = main.locator("button:not(th *, .logs *, .command *), .button").all_text_contents()
        found.update({place: names} if names else {})

    page.set_viewport_size({"width": 390, "height": 800})
    for place, text in PLACES.items():
        go(page, place)
        look(place, text)
    go(page, "services/shop_web")
    page.get_by_role("row", name="running").get_by_role("link", name="shop_web.1").click()
    look("task", "open for business")
    page.set_viewport_size({"width": 1280, "height": 800})
    return found


def test_view_gets_all_pages_of_its_stack_and_nothing_to_change(ann):
    expect(ann.get_by_role("navigation")).to_contain_text("ann role view, stack shop")
    assert offers(ann) == {
        **{place: ["Logs"] for place in PLACES if "services/" in place},
        "stacks/shop": ["Logs"],
        "audit": ["Refresh"],
    }
    go(ann, "containers")
    expect(ann.get_by_role("main")).to_contain_text("shop_web.1.")
    expect(ann.get_by_role("main")).not_to_contain_text("rival")
    expect(ann.get_by_role("button", name="Stop")).to_have_count(0)
    for place, text in {
        "shell/shop_web": "needs the role deploy",
        "stacks/rival": "There is no stack rival",
    }.items():
        go(ann, place)
        expect(ann.get_by_role("main")).to_contain_text(text)
    assert ann.failed == []


def test_deploy_gets_the_buttons_for_its_own_objects(ci):
    expect(ci.get_by_role("navigation")).to_contain_text("ci role deploy, stacks shop, blog")
    changes = ["Scale", "Change image", "Restart", "Roll back", "Remove"]
    assert offers(ci) == {
        **{place: ["Logs", "Shell", *changes] for place in PLACES if "services/" in place},
        "stacks": ["New stack"],
        "stacks/shop": ["Logs", "Roll back", "Remove", "Show the plan", "Deploy"],
        "audit": ["Refresh"],
        "files": ["New version", "Remove"],  # not for the lent ones
        "resources": ["Check for updates"],
        "task": ["Shell"],
    }
    ci.get_by_role("link", name="Shell").click()
    expect(ci.locator(".xterm-rows")).to_contain_text("#")
    ci.keyboard.type("echo sum=$((40+2))\n")
    expect(ci.locator(".xterm-rows")).to_contain_text("sum=42")
    assert ci.failed == []


def test_deploy_creates_its_other_stack_and_a_new_version_of_a_config(ci):
    go(ci, "stacks")
    ci.get_by_role("button", name="New stack").click()
    expect(ci.get_by_role("option")).to_have_text(["blog"])
    ci.get_by_role("button", name="Continue").click()
    ci.get_by_label("Compose file").fill(f"services: {{db: {{image: '{IMAGE}'}}}}")
    ci.get_by_role("button", name="Show the plan").click()
    ci.get_by_role("button", name="Deploy").click()
    expect(ci.get_by_role("row", name="blog_db")).to_be_visible()
    go(ci, "files")
    ci.get_by_text("shop_site").click()
    ci.get_by_role("button", name="New version").click()
    ci.get_by_label("Content").fill("y")
    ci.get_by_role("button", name="Save").click()
    expect(ci.get_by_role("main")).to_contain_text("version 2")
    assert ci.failed == []


def test_a_revision_names_who_made_it(ci, ann):
    go(ci, "services/shop_web/revisions")
    ci.get_by_role("button", name="Restart").click()
    ci.get_by_role("dialog").get_by_role("button", name="Restart").click()
    go(ann, "services/shop_web/revisions")
    expect(ann.get_by_role("heading", level=3)).to_contain_text(["by ci", "by root"])
    ann.get_by_role("link", name="Audit log of shop_web").click()
    expect(ann.get_by_label("Object")).to_have_value("shop_web")
    expect(ann.get_by_role("listitem").first).to_contain_text("ci certificate")
    expect(ann.get_by_role("listitem").filter(has_text="create config")).to_have_count(0)


def test_a_refusal_is_text_in_the_editor_and_stands_out_in_the_audit_log(lab, ci, ann):
    go(ci, "stacks/shop")
    bind = json.dumps({"type": "bind", "source": f"/{HOSTILE}", "target": "/data"})
    source = STACK.replace('"data:/data"', bind)
    ci.get_by_label("Show the file").check()
    ci.get_by_label("Compose file").fill(source)
    ci.get_by_role("button", name="Show the plan").click()
    expect(ci.get_by_role("alert")).to_contain_text(f"ci may not use a bind mount of /{HOSTILE}")
    expect(ci.get_by_role("button", name="Deploy")).to_be_disabled()
    ci.failed.clear()
    wait_until(
        lambda: lab.machine.api.get("/shoal/audit", refused="true", stack="shop"),
        "the refusal is recorded",
        120,
    )
    go(ann, "audit")
    records = ann.get_by_role("listitem")
    refused, created = records.filter(has_text=HOSTILE), records.filter(has_text="create service")
    expect(refused).to_contain_text(re.compile("ci certificate *refused"))
    colour = "item => getComputedStyle(item).backgroundColor"
    assert refused.evaluate(colour) != created.evaluate(colour)
    ann.get_by_label("Result").select_option("Refused")
    expect(records).to_have_text([re.compile("bind mount")])
    ann.get_by_label("Result").select_option("Any")
    ann.get_by_label("Time").select_option("Last hour")
    for label, value in {"Who": "root", "Kind": "config", "Action": "create"}.items():
        ann.get_by_label(label).fill(value)
    ann.keyboard.press("Enter")
    expect(records).to_have_text([re.compile("root Unix user *create config shop_site")])
    ann.get_by_label("Stack").fill("rival")
    ann.keyboard.press("Enter")
    expect(ann.get_by_text("No records match")).to_be_visible()


def test_only_who_may_roll_back_gets_the_button_of_the_remedy(lab, ci, ann):
    def is_settled():
        status = lab.machine.api.get("/services/shop_web").get("UpdateStatus")
        return status is None or status.get("State") == "completed"

    wait_until(is_settled, "the earlier restart has ended", 120)
    update = "service", "update", "-d", "--no-resolve-image", "--entrypoint=/missing"
    lab.root(*update, "shop_web")
    for page in (ci, ann):
        go(page, "problems")
    expect(ci.get_by_role("button", name="Roll back shop_web")).to_be_visible()
    expect(ann.get_by_role("main")).to_contain_text("ask somebody with the role deploy")
    expect(ann.get_by_role("button", name="Roll back")).to_have_count(0)


def test_discover_is_told_which_role_the_console_needs(lab):
    said = lab.refusal(lab.grant("proxy", "discover"))
    assert said == "Error: the console needs the role view, but proxy has only discover\n"


def test_a_revoked_certificate_ends_the_page_and_starts_no_console(lab, browser):
    env = lab.grant("bob", "view")
    with opened(lab, browser, env) as page:
        expect(page.get_by_role("navigation")).to_contain_text("bob role view, all stacks")
        expect(page.get_by_role("link", name="rival", exact=True).first).to_be_visible()
        lab.root("access", "rm", "bob")
        expect(page.get_by_role("heading")).to_have_text(["Not signed in"])
        expect(page.get_by_role("main")).to_contain_text("this certificate was revoked")
    assert "this certificate was revoked" in lab.refusal(env)
