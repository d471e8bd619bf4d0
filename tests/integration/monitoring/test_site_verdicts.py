"""Breaks a PHP site in ordinary ways, and compares Shoal's verdicts with what curl sees.

Each case is a stack of its own. They run side by side, because most of them wait for a time limit.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, NamedTuple

import pytest

from lab import stand_ins
from lab.api import wait_until
from lab.cluster import Cluster
from lab.routes import Client

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

PAGE = r"""<?php
function age() { @mkdir('/tmp/first'); return time() - filemtime('/tmp/first'); }
function quit($status) { http_response_code($status); exit; }
$path = $_SERVER['REQUEST_URI'];
$head = $_SERVER['REQUEST_METHOD'] == 'HEAD';
$db = fsockopen(getenv('DB'), 6379);
fwrite($db, 'AUTH ' . getenv('PASSWORD') . "\r\n");
if (trim(fgets($db)) != '+OK') throw new Exception('the database refuses the password');
%s;
echo 'version ', getenv('VERSION');
"""
NGINX = """server { listen 8000; location / { fastcgi_pass %s:9000;
    fastcgi_param SCRIPT_FILENAME /tmp/index.php; fastcgi_param REQUEST_URI $request_uri;
    fastcgi_param REQUEST_METHOD $request_method; } }"""
SERVER, FPM = "php -S 0.0.0.0:8000 /tmp/index.php", "php-fpm -R -y /etc/php-fpm.conf"
FATAL = "undefined_function()"
TRIGGER = "if ($path == '/break') { touch('/tmp/broken'); exit; } if (is_file('/tmp/broken')) "


class Case(NamedTuple):
    """A second release, the exit code of its deployment, and what visitors get afterwards."""

    exit_code: int
    seen: str  # the status, after the page if there is one
    code: str = ""
    before: str = ""  # the code of the first release
    behind: bool = False  # php-fpm behind nginx
    command: str = ""
    environment: tuple[tuple[str, str], ...] = ()
    port: int = 8000
    check: str = ""
    path: str = "/"  # what visitors request
    rolls_back: bool = False
    loses_nothing: bool = False
    published: int = 0  # in place of a route
    again: str = ""  # what visitors get after the same release with --no-compare


def held_back(**changes: Any) -> Case:
    return Case(1, OLD, rolls_back=True, loses_nothing=True, **changes)


OLD, NEW = "version 1 200", "version 2 200"
CASES = {
    "hang": held_back(code="sleep(999)"),
    "wrong-port": Case(1, "No task answers. 503", port=8001),
    "behind-wrong-port": Case(1, "502", behind=True, environment=(("PORT", "9001"),)),
    "failed-before": Case(3, "500", FATAL, before=TRIGGER + FATAL),
    "fatal-error": held_back(code=f"if (!$head) {FATAL}"),
    "wrong-password": held_back(environment=(("PASSWORD", "wrong"),)),
    "forbidden": held_back(code="quit(403)"),
    "behind-not-found": Case(1, "404", "quit(404)", behind=True),
    "published-loopback": Case(
        1, "000", command=SERVER.replace("0.0.0.0", "127.0.0.1"), published=8801
    ),
    "published-403": Case(1, "403", "quit(403)", published=8802),
    "broken-login": held_back(code=f"if ($path != '/') {FATAL}; header('Location: /login')"),
    "daemonizing": held_back(command=f"{FPM} --daemonize"),
    "crash": Case(1, OLD, command=f"{SERVER} & sleep 2; exit 1", rolls_back=True),
    "behind-syntax-error": Case(1, "500", "if (", behind=True),
    "behind-memory": Case(1, OLD, "str_repeat('a', 1 << 30)", behind=True, rolls_back=True),
    "later-error": Case(0, "500", TRIGGER + FATAL),
    "later-403": Case(0, "403", TRIGGER + "quit(403)"),
    "later-hang": Case(0, "000", TRIGGER + "sleep(999)"),
    "later-checkout": Case(0, "500", f"{TRIGGER} if ($path == '/pay') {FATAL}", path="/pay"),
    # Healthy, but odd
    "login": Case(0, "401", "quit(401)"),
    "no-front-page": Case(0, "404", "quit(404)", before="quit(404)", behind=True),
    "held-back-then-wanted": Case(1, OLD, "quit(404)", again="404"),
    "no-head": Case(0, NEW, "if ($head) quit(501)", loses_nothing=True),
    "slow-first-page": Case(0, NEW, "if (age() < 5) sleep(8)", loses_nothing=True),
    "warm-up": Case(0, NEW, "if (age() < 8) quit(503)", loses_nothing=True),
    "maintenance": Case(0, "503", "header('Retry-After: 600'); quit(503)"),
    "other-path": Case(0, NEW, f"if ($path == '/') {FATAL}", check="/up", path="/up"),
}


def compose_file(name: str, case: Case, version: int) -> str:
    command = case.command or f"exec {FPM + ' -F' if case.behind else SERVER}"
    labels = {"shoal.route": f"{name}.test:{case.port}"}
    routed = {"labels": labels | ({"shoal.route.check": case.check} if case.check else {})}
    exposed = {"ports": [f"{case.published}:8000"]} if case.published else {"deploy": routed}
    environment = {"DB": "db_redis", "PASSWORD": "right", "PORT": "9000", "PAGE": PAGE % case.code}
    app = {
        "image": "php:8-fpm",
        "command": ["sh", "-c", f'printf %s "$PAGE" >/tmp/index.php; {command}'],
        "environment": environment | {"VERSION": str(version)} | dict(case.environment),
        "stop_grace_period": "5s",
        "stop_signal": "SIGINT",
    }
    start = 'echo "$SITE" >/etc/nginx/conf.d/site.conf; exec nginx -g "daemon off;"'
    web = {
        "image": "nginx:1.28-alpine",
        "command": ["sh", "-c", start],
        "environment": {"SITE": NGINX % f"{name}_app"},
        "depends_on": ["app"],
        "deploy": routed,
    }
    services = {"app": app, "web": web} if case.behind else {"app": app | exposed}
    networks = {"default": {"external": True, "name": "db_default"}}
    return json.dumps({"services": services, "networks": networks}).replace("$", "$$")


def shoal(lab: Cluster, *words: str, given: str = "") -> tuple[int, str]:
    command = [sys.executable, "-m", "cli.main", *words]
    environment = lab.machines[0].shell_environment()
    done = subprocess.run(command, input=given, env=environment, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


def deploy(lab: Cluster, stack: str, file: str, *flags: str) -> tuple[int, str]:
    words = "stack", "deploy", *flags, "--resolve-image", "never", "-f", "-", stack
    return shoal(lab, *words, given=file)


def curl(lab: Cluster, name: str, path: str) -> str:
    port = CASES[name].published or 80
    target = f"-H 'Host: {name}.test' http://{lab.machines[1].ip}:{port}{path}"
    command = f"curl -s --noproxy '*' -m 15 -w ' %{{http_code}}' {target} || true"
    return " ".join(lab.machines[0].exec("sh", "-c", command).split())


def run_case(lab: Cluster, name: str, case: Case) -> None:
    first = Case(0, OLD, case.before, behind=case.behind, published=case.published)
    code, said = deploy(lab, name, compose_file(name, first, 1))
    assert code == 0, said
    assert case.published or f"http://{name}.test answers (status " in said
    if case.before.startswith(TRIGGER):
        curl(lab, name, "/break")
    file = compose_file(name, case, 2 if case.port == first.port else 1)
    visitors, statuses = [Client(lab, machine.ip) for machine in lab.machines], set[int]()
    with ThreadPoolExecutor(1) as thread:
        flag = "--rollback-on-failure" if case.rolls_back else ""
        release = thread.submit(deploy, lab, name, file, *flag.split())
        while case.loses_nothing and wait([release], 0.5).not_done:
            statuses.update(one.get(f"{name}.test").status for one in visitors)
        code, said = release.result()
    assert code == case.exit_code, said
    assert statuses == ({200} if case.loses_nothing else set()), said
    if case.code.startswith(TRIGGER):
        assert curl(lab, name, case.path) == NEW
        curl(lab, name, "/break")
    elif case.published and case.command:
        assert "only at 127.0.0.1:8000" in said, said
    elif case.seen.isdecimal():
        assert f"status {case.seen}" in said, said
    seen = curl(lab, name, case.path)
    assert seen.endswith(case.seen), said
    if case.again:
        assert "--no-compare" in said, said
        code, said = deploy(lab, name, file, "--no-compare")
        assert (code, curl(lab, name, case.path)) == (0, case.again), said
    if name == "later-checkout":  # only the proxies' counts show it

        def is_reported() -> bool:
            assert {one.get(f"{name}.test/pay").status for one in visitors * 2} == {500}
            found = lab.machines[0].api.get("/shoal/problems", service=f"{name}_app")
            return any(one["Severity"] == "error" for one in found)

        wait_until(is_reported, "the errors are reported", 120, 2)
    is_odd = case.exit_code == 0 and not case.code.startswith(TRIGGER)
    is_down = not (seen.endswith("200") or is_odd)
    code, said = shoal(lab, "why", "--check", name)
    assert code == is_down, said


@pytest.fixture(scope="module")
def results(cluster: Cluster) -> Iterator[dict[str, Future[None]]]:
    cluster.up(2, 1)
    for recipe in (stand_ins.php, stand_ins.nginx, stand_ins.redis):
        cluster.load(stand_ins.cached(recipe(), stand_ins.cache_directory()))
    redis = {"image": "redis:7", "command": ["redis-server", "--requirepass", "right"]}
    code, said = deploy(cluster, "db", json.dumps({"services": {"redis": redis}}))
    assert code == 0, said
    with ThreadPoolExecutor(len(CASES)) as threads:
        yield {name: threads.submit(run_case, cluster, name, one) for name, one in CASES.items()}


@pytest.mark.parametrize("name", CASES)
def test_exit_code_and_diagnosis_agree_with_curl(
    results: dict[str, Future[None]], name: str
) -> None:
    results[name].result()
