"""Follows the command's advice against gaps in a release, with a visitor and a long job."""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from lab import greedy
from lab.api import wait_until
from lab.routes import Client

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

WAIT_S = 60
SHOP = """
services:
  web:
    image: greedy:1
    command: [sh, -c, "sleep 1; exec entry"]
    environment: {{RELEASE: "{release}"}}
    stop_grace_period: 1s
    volumes: ["uploads:/uploads"]
    deploy:
      labels: {{shoal.route: "shop.test:80"}}
      update_config: {{monitor: 1s{order}}}
volumes:
  uploads:
"""
JOBS = """
services:
  app:
    image: greedy:1
    command: [sh, -c, "trap 'sleep 600; exit' TERM; while sleep 0.2; do :; done"]
    environment: {{RELEASE: "{release}"}}
    healthcheck: {{test: [CMD, sh, -c, ":"], interval: 200ms}}
    stop_grace_period: 1h
    deploy:
      update_config: {{monitor: 1s{order}}}
"""
APP = """
x-app: &app
  build: app
  depends_on: {{migrate: {{condition: service_completed_successfully}}}}
  stop_grace_period: 1s
services:
  web:
    <<: *app
    deploy: {{labels: {{shoal.route: "app.test:80"}}}}
  worker:
    <<: *app
    command: [sleep, 1d]
  migrate:
    build: app
    command: ["true"]
    depends_on: [db]
  db:
    image: greedy:1
    volumes: ["data:/data"]
    deploy: {{labels: {{shoal.stateful: "on"}}}}
volumes:
  data:
"""
START_FIRST = ", order: start-first"


@pytest.fixture(scope="module")
def deploy(cluster):
    cluster.up(1)
    cluster.load(greedy.archive(cluster.directory))

    def run(stack, text, release, *flags, order="", code=0):
        path = cluster.directory / f"{stack}.yaml"
        path.write_text(text.format(release=release, order=order))
        words = "stack", "deploy", "--resolve-image", "never", "-c", str(path), *flags, stack
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", "-H", cluster.machines[0].host, *words],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=120,
        )
        sys.stdout.write(done.stdout)
        assert done.returncode == code
        return done.stdout

    return run


def warnings_in(output):
    return re.findall(r"^Warning: .*", output, re.MULTILINE)


@pytest.mark.release_check
def test_an_app_with_uploads_gets_one_advice_that_closes_the_gap(cluster, deploy):
    assert not warnings_in(deploy("shop", SHOP, 1))
    [advice] = warnings_in(deploy("shop", SHOP, 2))
    assert "order: start-first" in advice
    visitor = Client(cluster, cluster.machines[0].ip)
    statuses = []
    with ThreadPoolExecutor(1) as thread:
        deploying = thread.submit(deploy, "shop", SHOP, 3, order=START_FIRST)
        while not deploying.done():
            statuses.append(visitor.get("shop.test/").status)
    assert not warnings_in(deploying.result())
    assert set(statuses) == {200}


@pytest.mark.release_check
def test_a_long_job_is_named_while_the_command_waits_for_it(cluster, deploy):
    api = cluster.machines[0].api
    deploy("jobs", JOBS, 1)
    assert not warnings_in(deploy("jobs", JOBS, 2, order=START_FIRST))  # the old task works on
    [advice] = warnings_in(deploy("jobs", JOBS, 3, "--detach"))
    assert "no new work for up to 3600 s" in advice
    reason = "waits for the earlier task to stop, for at most 3600 s"
    wait_until(
        lambda: reason in str(api.get("/shoal/stacks/jobs/deployments/3")), "it is named", WAIT_S
    )
    output = deploy("jobs", JOBS, 3, "--timeout=1s", code=1)
    assert f"jobs_app: 0 of 1 tasks running: {reason}\n" in output


@pytest.mark.release_check
def test_an_ordinary_release_prints_at_most_six_lines(cluster, deploy):
    # Until somebody decides about certificates, a warning rightly asks for that.
    cluster.machines[0].api.post("/shoal/acme/disable")
    (sources := cluster.directory / "app").mkdir()
    (sources / "Dockerfile").write_text("FROM greedy:1\nCOPY code /code\n")
    for release in (1, 2):
        (sources / "code").write_text(str(release))
        output = deploy("app", APP, release)
    assert len(output.splitlines()) <= 6
    useful = ["built in", "converged", "job done", "answers", "Deployment 2 of app runs."]
    useful += [f"~ update service app_{name}" for name in ("web", "worker", "migrate")]
    assert [text for text in useful if text not in output] == []
