"""Opens the web console of a cluster in a real browser."""

import datetime as dt
import os
import re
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
    needs_chromium,
    pytest.mark.skipif(
        not (PAGE / "index.html").exists(), reason="the console is missing: make console"
    ),
]
WAIT_MS = 30_000
HOSTILE = "<img src=x onerror=document.title='hit'>"
# The console looks up the tags of images. This registry would be on the lab's machine itself.
IMAGE = "localhost:5999/web"
SHOP = f"""
services:
  db:
    image: {IMAGE}:1
    command: [sh, -c, "seq 1 3000; echo LAST; sleep 9999"]
    stop_signal: SIGKILL
    healthcheck: {{test: [CMD, echo, all fine], interval: 1s}}
    volumes: ["data:/data"]
    secrets: [password]
    deploy: {{placement: {{constraints: [node.role == manager]}}}}
  cache:
    image: {IMAGE}:1
    command: [sh, -c, "echo cache is up; sleep 9999"]
    stop_signal: SIGKILL
    healthcheck: {{disable: true}}
    deploy: {{placement: {{constraints: [node.role == manager]}}}}
volumes: {{data: {{}}}}
secrets: {{password: {{file: ./password.txt}}}}
"""
SITE = """
services:
  migrate:
    image: localhost:5999/web:{version}
    command: [sh, -c, "{migration}"]
    healthcheck: {{disable: true}}
    deploy: {{placement: {{constraints: [node.role == manager]}}}}
  web:
    image: localhost:5999/web:{version}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    ports: [{{target: 80, published: 8099, host_ip: 127.0.0.1, mode: host}}]
    deploy:
      replicas: 1
      labels: {{shoal.route: "site.test:80"}}
      update_config: {{monitor: 1ms}}
      placement: {{constraints: [node.role == manager]}}
"""


def service(name, role="manager", **more):
    container = {"Image": f"{IMAGE}:1", **more}
    return {
        "Name": name,
        "Labels": {"note": HOSTILE},
        "TaskTemplate": {
            "ContainerSpec": container,
            "Placement": {"Constraints": [f"node.role=={role}"]},
        },
        "Mode": {"Replicated": {"Replicas": 2}},
    }


@pytest.fixture(scope="module")
def machine(cluster, tmp_path_factory):
    cluster.up(machines=2, managers=1)
    directory = tmp_path_factory.mktemp("images")
    cluster.load(images.web_archive(directory, 1), images.web_archive(directory, 2))
    for each in cluster.machines:
        for tag in ("1", "2"):
            each.api.post(f"/images/web:{tag}/tag", repo=IMAGE, tag=tag)
    first = cluster.machines[0]
    (directory / "compose.yaml").write_text(SHOP)
    (directory / "password.txt").write_text("secret")
    deploy = ["stack", "deploy", "-d", "--resolve-image", "never", "-f", directory / "compose.yaml"]
    subprocess.run(
        [sys.executable, "-m", "cli.main", "-H", first.host, *deploy, "shop"], check=True
    )
    first.api.post("/services/create", service("far", role="worker"))
    first.api.post("/services/create", service("web"))
    fails = service("broken", Command=["sh", "-c", f'echo "{HOSTILE}"; exit 1'])
    first.api.post("/services/create", fails)
    return first


@pytest.fixture(scope="module")
def browser():
    with playwright.sync_playwright() as started:
        browser = started.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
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
    context = browser.new_context(timezone_id="Asia/Tokyo")
    expect.set_options(timeout=WAIT_MS)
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


def go(page, place):
    page.goto(f"{page.url.partition('#')[0]}#/{place}")


def update(machine, spec):
    path = f"/services/{spec['Name']}"
    machine.api.post(f"{path}/update", spec, version=machine.api.get(path)["Version"]["Index"])


def update_node(machine, name, **fields):
    node = machine.api.get(f"/nodes/{name}")
    spec = node["Spec"] | fields
    machine.api.post(f"/nodes/{node['ID']}/update", spec, version=node["Version"]["Index"])


def fact(page, name):
    """Return the value beside `name` in a list of facts."""
    return page.locator(f"dt:text-is('{name}') + dd")


def test_the_overview_leads_to_a_problem_with_its_last_log_lines(page):
    expect(page.get_by_role("heading", level=1)).to_contain_text("Cluster default")
    expect(page.get_by_role("link", name="2/2 nodes ready")).to_be_visible()
    expect(page.get_by_role("listitem").filter(has_text="shop 2 services")).to_contain_text(
        "healthy"
    )
    expect(page.get_by_title("shop_db.1: running")).to_be_visible()
    expect(page.get_by_role("listitem").filter(has_text="broken").first).to_be_visible()
    scripts = page.evaluate("performance.getEntriesByType('resource').map(each => each.name)")
    assert not [name for name in scripts if re.search("codemirror|terminal", name)]
    page.get_by_role("link", name="Causes and remedies").click()
    card = page.locator(".problem", has_text="broken")
    expect(fact(card, "Log")).to_contain_text(HOSTILE)
    expect(card.locator("code").first).to_have_text(re.compile(r"^shoal .* broken$"))


def test_logs_show_their_last_line_with_the_local_time(page):
    go(page, "logs/shop_db")
    last = page.locator(".line", has_text="LAST")
    expect(last).to_be_in_viewport()
    moment = dt.datetime.fromisoformat(last.locator("time").get_attribute("datetime"))
    expect(last).to_contain_text(f"{moment + dt.timedelta(hours=9):%Y-%m-%d %H:%M:%S}")
    go(page, "stacks/shop")
    page.get_by_role("main").get_by_role("link", name="Logs").click()
    page.get_by_label("Filter lines").fill("s")
    expect(page.get_by_label("Log lines")).to_contain_text(re.compile(r"shop_db\.1 *LAST"))
    page.get_by_label("Filter lines").fill("is up")
    expect(page.locator(".line")).to_have_text([re.compile(r"shop_cache\.1 *cache is up")])


def test_a_task_has_a_page_and_its_volume_a_home(page):
    go(page, "services/shop_db")
    page.get_by_role("row", name="running").get_by_role("link", name="shop_db.1").click()
    expect(fact(page, "Node")).to_have_text("m1")
    expect(fact(page, "Addresses")).to_contain_text("in shop_default")
    expect(fact(page, "Last result")).to_contain_text("all fine")
    expect(fact(page, "Memory")).to_contain_text("iB")
    expect(page.locator(".line", has_text="LAST")).to_be_visible()
    go(page, "volumes")
    for table in ("homes", "volumes"):
        expect(page.get_by_role("table", name=table)).to_contain_text(re.compile("shop_data.*m1"))
    go(page, "nodes/m1")
    page.get_by_role("button", name="Drain").click()
    expect(page.get_by_role("dialog")).to_contain_text(re.compile("stay on m1:shop_data"))


def test_tables_can_be_sorted_and_filtered(page):
    go(page, "services")
    names = page.locator("tbody a")
    page.get_by_label("Filter services").fill("shop")
    expect(names).to_have_text(["shop_cache", "shop_db"])
    page.get_by_role("button", name="Service").click(click_count=2)
    expect(names).to_have_text(["shop_db", "shop_cache"])


def test_a_paused_update_shows_what_changed_and_rolls_back_by_a_button(page, machine):
    spec = service("api", Env=["KEPT=1", "MODE=old"]) | {"Mode": {"Replicated": {"Replicas": 1}}}
    machine.api.post("/services/create", spec)
    go(page, "services/api/spec")
    expect(fact(page, "Env").locator("code")).to_have_text(["KEPT=••••", "MODE=••••"])
    page.get_by_label("Show values").check()
    expect(fact(page, "Env").locator("code")).to_have_text(["KEPT=1", "MODE=old"])
    expect(fact(page, "Placement Constraints")).to_have_text("node.role==manager")
    expect(page.get_by_role("heading", level=1)).to_contain_text("1/1")
    changed = {
        "Image": f"{IMAGE}:2",
        "Env": ["KEPT=1", "MODE=new"],
        "Command": ["/\u202eno\x1b[31mne"],
    }
    spec["TaskTemplate"]["ContainerSpec"] = changed
    update(machine, spec)
    page.get_by_role("link", name="Revisions").click()
    page.locator(".revision").get_by_label("Show values").check()
    expect(fact(page, "Container Env").locator("del, ins")).to_have_text(["MODE=old", "MODE=new"])
    page.get_by_role("link", name="Tasks").click()
    expect(page.locator(".events")).to_contain_text('ne"')  # the end of the command, in an error
    assert not re.search("[\u202e\x1b]", page.get_by_role("main").inner_text())
    page.get_by_role("button", name="Roll back api").click()
    dialog = page.get_by_role("dialog")
    expect(fact(dialog, "Container Image").locator("ins")).to_have_text(f"{IMAGE}:1")
    dialog.get_by_role("button", name="Roll back").click()
    expect(page.locator(".summary")).to_contain_text(f"{IMAGE}:1")


def test_the_rollback_of_a_service_does_what_its_dialog_shows(page, machine):
    """An update that changes nothing, such as a repeated CI job, overwrites `PreviousSpec`."""
    spec = service("again", Env=["V=1"]) | {"Mode": {"Replicated": {"Replicas": 0}}}
    machine.api.post("/services/create", spec)
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = ["V=2"]
    for _ in range(2):
        wait_until(
            lambda: (
                "UpdateStatus" not in (found := machine.api.get("/services/again"))
                or found["UpdateStatus"]["State"] == "completed"
            ),
            "the update ends",
            30,
        )
        update(machine, spec)
    found = machine.api.get("/services/again")
    assert found["PreviousSpec"] == found["Spec"]
    go(page, "services/again/spec")
    page.get_by_role("button", name="Roll back").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Show values").check()
    expect(fact(dialog, "Container Env").locator("del, ins")).to_have_text(["V=2", "V=1"])
    dialog.get_by_role("button", name="Roll back").click()
    expect(dialog).to_have_count(0)
    page.get_by_label("Show values").check()
    expect(fact(page, "Env")).to_have_text("V=1")


def test_a_scheduled_job_shows_its_next_run_and_is_green_after_run_now(page, machine):
    spec = service("nightly", Command=["true"], Healthcheck={"Test": ["NONE"]})
    spec |= {"Mode": {"ReplicatedJob": {}}, "Labels": {"shoal.schedule": "0 3 29 2 *"}}
    machine.api.post("/services/create", spec)
    go(page, "services/nightly")
    expect(page.locator("h1 .state.over")).to_have_text("not run yet")
    expect(page.locator(".summary")).to_contain_text(re.compile(r"0 3 29 2 \*.*next run in \d"))
    page.get_by_role("button", name="Run now").click()
    page.get_by_role("dialog").get_by_role("button", name="Run").click()
    expect(page.locator("h1 .state.good")).to_have_text("1/1 complete")


def test_a_stack_shows_its_deployments_and_goes_back_after_a_failed_one(page, machine, tmp_path):
    def deploy(version, migration, message):
        (tmp_path / "compose.yaml").write_text(SITE.format(version=version, migration=migration))
        words = ["stack", "deploy", "-d", "--resolve-image=never", "-m", message, "site"]
        command = [sys.executable, "-m", "cli.main", "-H", machine.host, *words]
        subprocess.run(command, check=True, cwd=tmp_path)

    deploy(1, "true", "first")
    go(page, "stacks/site")
    entries = page.locator(".deployment")
    newest = entries.first
    expect(newest.locator("summary")).to_contain_text(re.compile("1succeededfirstby root"))
    expect(page.get_by_role("link", name="site.test")).to_have_attribute("href", "http://site.test")
    expect(page.get_by_role("row", name="site_web")).to_contain_text("127.0.0.1:8099:80/tcp")
    expect(page.get_by_role("button", name="Roll back")).to_be_disabled()

    deploy(2, "echo no such table; until test -e /tmp/end; do sleep 0.1; done; exit 3", HOSTILE)
    expect(newest.locator("summary")).to_contain_text(f"2running{HOSTILE}")
    expect(newest.locator(".progress li", has_text="site_web").last).to_contain_text("waiting")
    expect(page.locator("h1 .state.between")).to_have_text("updating")
    expect(page.get_by_role("row", name="site_migrate")).to_contain_text("1 running")
    [task] = machine.api.get("/containers/json", filters='{"name": ["site_migrate"]}')
    end = [sys.executable, "-m", "cli.main", "-H", machine.host, "exec", "-d", task["Id"]]
    subprocess.run([*end, "touch", "/tmp/end"], check=True)
    expect(newest.locator(".error-text")).to_contain_text("site_migrate")
    expect(page.locator("h1 .state.bad")).to_contain_text("deployment failed")
    newest.get_by_role("link", name="Log of the failed task").click()
    expect(page.locator(".line")).to_contain_text("no such table")

    go(page, "problems")
    card = page.locator(".problem", has=page.get_by_role("link", name="site", exact=True))
    expect(card.locator("h2 a")).to_have_attribute("href", "#/stacks/site")
    card.get_by_role("button", name="Roll back stack site").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text(re.compile("to deployment 1.*Data is not rolled back"))
    expect(dialog).to_contain_text("update service site_migrate")
    dialog.get_by_role("button", name="Roll back", exact=True).click()
    expect(card).to_have_count(0)
    go(page, "stacks/site")
    expect(newest.locator("summary")).to_contain_text("3succeededRollback to 1")
    expect(page.get_by_role("row", name="site_migrate").locator(".state.good")).to_be_visible()
    page.get_by_label("Show the file").check()
    expect(page.get_by_label("Compose file")).to_contain_text(f"{IMAGE}:1")

    spec = machine.api.get("/services/site_web")["Spec"]
    update(machine, spec | {"Mode": {"Replicated": {"Replicas": 0}}})
    expect(page.locator(".by-hand")).to_contain_text(re.compile("since deployment 3.*site_web"))


def test_a_stack_shows_what_it_remembers_and_what_was_guessed(page):
    go(page, "stacks/shop")
    table = page.get_by_role("table", name="decisions for shop_db")
    expect(table.get_by_role("row", name="home shop_data")).to_contain_text(
        re.compile("m1.*shoal volume move shop_data NODE")
    )
    go(page, "stacks")
    page.route("**/stacks/shop/decisions", lambda route: route.fulfill(status=404))
    go(page, "stacks/shop")
    expect(page.locator(".decisions")).to_contain_text("needs release 0.7.0")


def test_incidents_lead_to_their_logs_and_nodes_show_their_disks(page):
    go(page, "overview")
    expect(page.get_by_role("img", name=re.compile(r"Disk: \d")).first).to_be_visible()
    go(page, "timeline")
    page.get_by_label("Period of the charts").select_option("day")
    failure = page.locator(".incidents li").filter(has_text="broken had a task fail").last
    failure.get_by_role("link", name="logs at that time").click()
    expect(page.locator(".logs")).to_contain_text(HOSTILE)


def test_a_stack_with_a_secret_from_a_file_can_be_changed(page, machine):
    secret = machine.api.get("/secrets/shop_password")
    go(page, "stacks/shop")
    page.get_by_label("Show the file").check()
    expect(page.locator(".cm-lineNumbers")).to_contain_text("123")
    page.get_by_role("button", name="Show the plan").click()
    expect(page.locator(".outcome")).to_contain_text("Nothing differs")
    expect(page.locator(".outcome")).to_contain_text(f"{IMAGE}:1 was not looked up")
    source = machine.api.get("/shoal/stacks/shop")["Source"]
    page.get_by_label("Compose file").fill(
        source.replace("data: {}", "data: {}\nconfigs: {new: {content: x}}")
    )
    page.get_by_role("button", name="Show the plan").click()
    page.get_by_role("button", name="Deploy").click()
    expect(page.get_by_role("status")).to_contain_text("Deployment 2 succeeded")
    assert machine.api.get("/configs/shop_new")
    assert machine.api.get("/secrets/shop_password") == secret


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
    go(page, "logs/broken")
    line = page.locator(".line").first
    expect(line).to_contain_text(HOSTILE, timeout=WAIT_MS)
    page.get_by_label("Filter lines").fill("nothing has this")
    expect(page.locator(".line")).to_have_count(0)


def test_leaving_the_shell_page_ends_the_shell(page, machine):
    go(page, "shell/web")
    screen = page.locator(".xterm-rows")
    expect(screen).to_contain_text("#", timeout=WAIT_MS)
    page.keyboard.type("echo sum=$((40+2)); sleep 4242\n")
    expect(screen).to_contain_text("sum=42", timeout=WAIT_MS)

    def sleeps():
        return "sleep 4242" in machine.exec("ps", "-e", "-o", "args")

    wait_until(sleeps, "the command starts", 30)
    page.get_by_role("link", name="Nodes", exact=True).click()
    wait_until(lambda: not sleeps(), "the shell ends", 30)


def test_a_running_job_is_on_its_node_and_has_a_shell(page, machine):
    job = service("slow", Command=["sleep", "9999"], Healthcheck={"Test": ["NONE"]})
    id = machine.api.post("/services/create", job | {"Mode": {"ReplicatedJob": {}}})["ID"]

    def runs():
        tasks = machine.api.get("/tasks")
        return any((one["ServiceID"], one["Status"]["State"]) == (id, "running") for one in tasks)

    try:
        wait_until(runs, "the job runs", 60)
        expect(page.get_by_title("slow.1: running")).to_be_visible()
        go(page, "nodes/m1")
        expect(page.get_by_role("row", name="slow.1 running")).not_to_have_class("ended")
        go(page, "shell/slow")
        expect(page.locator(".xterm-rows")).to_contain_text("#", timeout=WAIT_MS)
    finally:
        machine.api.delete(f"/services/{id}")


def test_a_compose_file_can_be_deployed_as_a_stack(page):
    go(page, "stacks/blog")
    source = page.get_by_label("Compose file")
    source.fill("services:\n  db:\n    imag: web:1\n")
    page.get_by_role("button", name="Show the plan").click()
    expect(page.get_by_role("alert")).to_contain_text("imag", timeout=WAIT_MS)
    source.fill(f"services:\n  db:\n    image: {IMAGE}:1\n")
    page.get_by_role("button", name="Show the plan").click()
    expect(page.locator(".outcome")).to_contain_text("create service blog_db", timeout=WAIT_MS)
    page.get_by_role("button", name="Deploy").click()
    expect(page.get_by_role("row", name="blog_db")).to_be_visible(timeout=WAIT_MS)


def test_the_editor_and_the_rollback_ask_about_losses(page, machine):
    def show_plan(volume):
        page.get_by_label("Compose file").fill(
            f"services:\n  db:\n    image: {IMAGE}:1\n    volumes: [{volume}:/data]\n"
            "    entrypoint: [sh, -c, exec sleep 9999]\n    command: [redis-server]\n"
            "    stop_signal: SIGKILL\n    healthcheck: {test: [CMD, echo], interval: 200ms}\n"
            # Its volumes outlast the stack, and a later test removes m2.
            "    deploy:\n      placement: {constraints: [node.hostname == m1]}\n"
            "      update_config: {monitor: 1ms}\n"
            f"volumes: {{{volume}: }}\n"
        )
        page.get_by_role("button", name="Show the plan").click()

    def wait_for(number):
        path = "/shoal/stacks/queue/deployments"
        wait_until(
            lambda: (
                [row["State"] for row in machine.api.get(path)["Deployments"]]
                == ["succeeded"] * number
            ),
            f"deployment {number} has succeeded",
            120,
        )

    go(page, "stacks/queue")
    show_plan("old")
    page.get_by_role("button", name="Deploy", exact=True).click()
    wait_for(1)
    show_plan("new")
    losses = page.get_by_role("group", name="Losses")
    expect(losses).to_contain_text("without the data of volume queue_old")
    page.get_by_role("button", name="Deploy and accept the loss").click()
    wait_for(2)
    page.get_by_role("button", name="Roll back", exact=True).click()
    expect(losses).to_contain_text("without the data of volume queue_new")
    page.get_by_role("button", name="Roll back and accept the loss").click()
    wait_for(3)
    machine.api.delete("/shoal/stacks/queue")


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


def test_a_standalone_container_shows_its_log_and_can_be_stopped_and_removed(page, machine):
    command = ["sh", "-c", "echo by myself; exec sleep 9999"]
    spec = {"Image": "web:1", "Cmd": command, "StopSignal": "SIGKILL"}
    machine.api.post("/containers/create", spec, name="alone")
    go(page, "containers")
    row = page.get_by_role("row", name="alone")

    def press(action):
        row.get_by_role("button", name=action).click()
        page.get_by_role("dialog").get_by_role("button", name=action).click()

    press("Start")
    expect(row).to_contain_text("running")
    expect(page.get_by_role("row")).to_have_count(2)  # the heading, and no container of a task
    row.get_by_role("link").click()
    expect(page.get_by_text("by myself", exact=True)).to_be_in_viewport()
    page.go_back()
    press("Stop")
    expect(row).to_contain_text("exited (137)")
    press("Remove")
    expect(page.get_by_text("There are no standalone containers.")).to_be_visible()
    expect(page.get_by_role("main")).to_contain_text(re.compile(r"m1 also runs \d+ service tasks"))


def test_the_join_command_is_that_of_the_command_line(page, machine):
    go(page, "nodes")
    page.get_by_role("button", name="Add a node").click()
    for role in ("Worker", "Manager"):
        page.get_by_label("Role").select_option(role)
        command = [sys.executable, "-m", "cli.main", "-H", machine.host, "swarm", "join-token"]
        said = subprocess.check_output([*command, role.lower()], text=True)
        expect(page.get_by_role("dialog")).to_contain_text(said.strip().splitlines()[-1].strip())


def test_a_network_can_be_created_after_a_mistake(page, machine):
    go(page, "resources")
    page.get_by_role("button", name="New network").click()
    page.get_by_label("Name", exact=True).fill("backend")
    page.get_by_label("Subnet").fill("10.77.0/24")
    page.get_by_label("Do not route").check()
    page.get_by_label("Encrypt").check()
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("alert")).to_contain_text("10.77.0/24")
    page.get_by_label("Subnet").fill("10.77.0.0/24")
    page.get_by_role("button", name="Create", exact=True).click()
    expect(page.get_by_role("row", name="backend")).to_contain_text("10.77.0.0/24")
    made = machine.api.get("/networks/backend")
    assert (made["Internal"], made["Attachable"]) == (True, False)
    assert "encrypted" in made["Options"]


@pytest.mark.parametrize("view", ["", "services", "services/web", "stacks", "nodes", "nodes/m1",
                                  "logs", "timeline", "files", "resources", "problems", "volumes",
                                  "services/web/spec", "containers", "routes",
                                  "stacks/site"])  # fmt: skip
def test_every_view_fits_a_phone(page, view):
    page.set_viewport_size({"width": 390, "height": 800})
    go(page, view)
    expect(page.get_by_role("heading", level=1).first).to_be_visible(timeout=WAIT_MS)
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    expect(page.get_by_role("alert")).to_have_count(0)


def test_a_page_without_its_connection_does_not_call_the_cluster_healthy(context, link):
    page = context.new_page()
    page.add_init_script(
        "WebSocket = class extends WebSocket { constructor(url) { super(url, ['wrong']); } }"
    )
    page.goto(link.partition("#")[0])
    expect(page.get_by_text("Out of date")).to_be_visible()
    expect(page.get_by_role("heading", level=1)).not_to_contain_text("healthy")
    go(page, "problems")
    expect(page.get_by_role("heading", level=1)).to_have_text("Problems are unknown")
    page.close()


def test_a_plan_does_not_count_for_what_was_typed_while_it_was_made(page):
    go(page, "stacks/typed")
    editor, held = page.get_by_label("Compose file"), []
    editor.fill(f"services: {{one: {{image: '{IMAGE}:1'}}}}")
    page.route("**/stack/typed", lambda route: held.append(route))
    page.get_by_role("button", name="Show the plan").click()
    editor.fill(f"services: {{other: {{image: '{IMAGE}:1'}}}}")
    wait_until(lambda: page.title() and held, "the plan is asked for", 30)
    held[0].continue_()
    expect(page.get_by_role("button", name="Show the plan")).to_be_enabled()
    expect(page.get_by_role("alert")).to_have_count(0)
    expect(page.get_by_role("button", name="Deploy")).to_be_disabled()


def test_a_label_stays_that_was_added_while_the_dialog_was_open(page, machine):
    go(page, "nodes/m1")
    page.get_by_role("button", name="Label").click()
    page.get_by_label("Labels, one per line").fill("zone=a")
    page.get_by_role("button", name="Continue").click()
    expect(page.get_by_role("dialog").get_by_role("button", name="Label")).to_be_enabled()
    update_node(machine, "m1", Labels={"db": "yes"})
    page.get_by_role("dialog").get_by_role("button", name="Label").click()
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert machine.api.get("/nodes/m1")["Spec"]["Labels"] == {"db": "yes", "zone": "a"}


def test_removing_a_label_shows_which_tasks_would_stop(page, machine):
    update_node(machine, "m1", Labels={"db": "yes"})
    spec = service("tied")
    spec["TaskTemplate"]["Placement"] = {"Constraints": ["node.labels.db==yes"]}
    machine.api.post("/services/create", spec)
    go(page, "nodes/m1")
    expect(page.get_by_role("row", name="tied.1 running")).to_be_visible()
    page.get_by_role("button", name="Label").click()
    page.get_by_label("Labels, one per line").fill("")
    page.get_by_role("dialog").locator("button.main").click()
    expect(page.get_by_role("dialog")).to_contain_text("tied.1")
    assert machine.api.get("/nodes/m1")["Spec"]["Labels"] == {"db": "yes"}
    machine.api.delete("/services/tied")


def test_the_rollback_of_a_stack_shows_the_warnings_of_its_plan(page):
    history = {"Enabled": True, "RollbackTo": 1}
    plan = {"Plan": {"Steps": []}, "Warnings": ["shop_db starts without its data"]}
    page.route("**/stacks/shop/deployments", lambda route: route.fulfill(json=history))
    page.route("**/stacks/shop/rollback*", lambda route: route.fulfill(json=plan))
    go(page, "stacks/shop")
    page.get_by_role("button", name="Roll back", exact=True).click()
    expect(page.get_by_role("dialog")).to_contain_text("Warning: shop_db starts without its data")


def test_a_new_image_brings_its_platforms(page):
    platforms = [{"architecture": "s390x", "os": "linux"}]
    found = {"Descriptor": {"digest": f"sha256:{'a' * 64}"}, "Platforms": platforms}
    page.route("**/api/distribution/**", lambda route: route.fulfill(json=found))
    go(page, "services/far")
    page.get_by_role("button", name="Change image").click()
    page.get_by_role("button", name="Continue").click()
    expect(page.get_by_role("dialog")).to_contain_text("Architecture=s390x, OS=linux")
    expect(page.get_by_role("dialog")).not_to_contain_text("Placement Constraints")


def test_the_user_chooses_among_nodes_with_one_name(page, machine, cluster):
    second, old = cluster.machines[1], machine.api.get("/nodes/m2")["ID"]
    second.api.post("/swarm/leave")
    token = machine.api.get("/swarm")["JoinTokens"]["Worker"]
    address = machine.api.get("/nodes/m1")["ManagerStatus"]["Addr"]
    second.api.post("/swarm/join", {"RemoteAddrs": [address], "JoinToken": token})
    go(page, "nodes/m2")
    expect(page.get_by_role("heading", level=1)).to_have_text("2 nodes are named m2")
    page.get_by_role("link", name=old).click()

    def warn(route):
        route.fulfill(response=route.fetch(), json={"Warnings": ["run: shoal swarm ca --rotate"]})

    page.route(f"**/api/nodes/{old}", warn)
    page.get_by_role("button", name="Remove", exact=True).click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    expect(page.get_by_text(f"There is no node {old}")).to_be_visible()
    expect(page.get_by_role("dialog")).to_contain_text("shoal swarm ca --rotate")
    assert machine.api.get("/nodes/m2")["Status"]["State"] == "ready"


def test_the_tasks_of_a_dead_node_are_lost(page, cluster):
    go(page, "services/far")
    expect(page.get_by_role("row", name="running")).to_have_count(2)
    cluster.machines[1].kill()
    expect(page.get_by_role("row", name="lost node m2 is down")).to_have_count(2, timeout=120_000)
    expect(page.get_by_role("row", name="running")).to_have_count(0)
    go(page, "nodes")
    expect(page.get_by_role("article").filter(has_text="m2")).to_contain_text("Its tasks are lost")
    page.get_by_role("link", name="m2").click()
    expect(page.get_by_role("row", name="lost").filter(has_text="far.")).to_have_count(2)
    expect(page.get_by_role("alert")).to_have_count(0)
    page.get_by_role("button", name="Remove m2").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    expect(page.get_by_text("There is no node m2")).to_be_visible()


def test_a_used_link_gives_no_access(browser, link):
    other = browser.new_context()
    page = other.new_page()
    page.goto(link)
    expect(page.get_by_role("heading")).to_have_text("Not signed in", timeout=WAIT_MS)
    other.close()


def test_a_label_that_looks_like_a_command_makes_no_button(machine, page):
    labels = {"shoal.depends_on": "x; shoal node demote m1; y"}
    machine.api.post("/services/create", service("sly") | {"Labels": labels})
    go(page, "problems")
    card = page.get_by_role("article").filter(has_text="shoal node demote m1")
    expect(card.locator("code")).to_have_text(["shoal service update --depends-on '' sly"])
    expect(card.get_by_role("button")).to_have_text(["Copy"])
    machine.api.delete("/services/sly")


def test_a_drained_manager_is_still_needed_for_the_quorum(page, machine):
    update_node(machine, "m1", Availability="drain")
    try:
        go(page, "nodes/m1")
        expect(page.get_by_role("status")).to_contain_text("Drained", timeout=120_000)
        expect(page.get_by_role("status")).to_contain_text("the cluster loses its quorum")
        update_node(machine, "m1", Availability="pause")
        expect(page.get_by_role("button", name="Drain")).to_be_visible()
    finally:
        update_node(machine, "m1", Availability="active")
