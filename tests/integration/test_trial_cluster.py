"""Types `shoal dev` as an ordinary user, on a computer that reaches only the test's servers."""

import contextlib
import json
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images, process
from lab.api import wait_until
from lab.dev.requirements import parent_cgroup
from tests.support.lab.trial_computer import ADDRESS, PYTHON, USER, Computer

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

PAGE = "http://127.0.0.1:8080"
ROUTE = "http://app.example.com.shoal.localhost:20080"
BASE = "registry.test:5000/web:1"
FILES = {
    "registry.yml": f"version: 0.1\nstorage: {{inmemory: {{}}}}\nhttp: {{addr: '{ADDRESS}:5000'}}",
    "shoald.toml": 'insecure_registries = ["registry.test:5000"]',
    "index/package": "from the index",
    "app/Dockerfile": f"""
FROM {BASE}
ARG RELEASE
RUN mkdir /www && wget -q -O /www/package http://index.test:8000/package \
    && echo " $RELEASE" >>/www/package && chown nobody /www && chmod 700 /www
""",
    "app/compose.yaml": """
services:
  web:
    build: {context: ., args: [RELEASE]}
    ports: ["8080:80"]
    deploy:
      replicas: 2
      labels: {shoal.route: "app.example.com:80"}
      update_config: {order: start-first, parallelism: 2, monitor: 1ms}
""",
}
SERVERS = (
    "docker-registry serve /home/registry.yml",
    f"busybox httpd -f -p {ADDRESS}:8000 -h /home/index",
    f"pebble-challtestsrv -dns01 127.0.0.53:53 -defaultIPv4 {ADDRESS} -defaultIPv6= -http01= "
    f"-https01= -tlsalpn01= -management {ADDRESS}:8055",
)
DEPLOY = "cd app; RELEASE={} shoal stack deploy app"
HOME_ON_AN_OVERLAY = f"""
cd /run; mkdir lower upper work data; chown {USER}:{USER} upper
mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay data
"""
GET = "curl -fsS --max-time 30"


@pytest.fixture
def computer(lab_allowed: None, request: pytest.FixtureRequest) -> Iterator[Computer]:
    for program in ("rootlesskit", "slirp4netns", "newuidmap", "docker-registry", "pebble", "curl"):
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed")
    if parent_cgroup() is None:
        pytest.skip("cgroup v2 is missing")
    computer = Computer(getattr(request, "param", USER))
    try:
        computer.boot()
        images.web_archive(computer.home, 1)
        yield computer
    finally:
        for log in ("supervisor.log", "cluster/m?/daemon.log"):
            for path in computer.home.glob(f".local/share/shoal/dev/{log}"):
                print(f"--- {path}\n{path.read_text()[-4000:]}")  # noqa: T201
        computer.remove()


def listeners(computer: Computer) -> set[str]:
    lines = computer.run(["ss", "-Hltn"]).stdout.decode().splitlines()
    return {line.split()[3] for line in lines}


def wait_for_page(computer: Computer, url: str) -> None:
    wait_until(lambda: bool(computer.run([*GET.split(), url])), f"{url} answers", 90)


@contextlib.contextmanager
def leaving_nothing(computer: Computer) -> Iterator[None]:
    def snapshot() -> tuple[object, ...]:
        cgroups = {*computer.cgroup.glob("shoal-*"), *computer.cgroup.parent.glob("shoal-dev-*")}
        processes = {member for member in process.tree(computer.init) if member.alive}
        return processes, listeners(computer), cgroups

    before = snapshot()
    yield
    assert snapshot() == before
    assert list(computer.home.glob(".local/share/*")) == []


@contextlib.contextmanager
def no_failed_request(computer: Computer, url: str) -> Iterator[None]:
    line = f"cd /mnt/project; {PYTHON} -m lab.load {url} --until /home/done --announce"
    command = computer.command(f"{line} --workers 1 --pause 0.03 --timeout 30")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as load:
        try:
            load.stdout.readline()
            yield
        finally:
            (computer.home / "done").touch()
        result = json.load(load.stdout)
    (computer.home / "done").unlink()
    assert result["answers"]
    assert result["failures"] == {}


def test_an_ordinary_user_tries_a_project(computer: Computer) -> None:
    for name, text in FILES.items():
        (computer.home / name).parent.mkdir(exist_ok=True)
        (computer.home / name).write_text(text)
    for server in SERVERS:
        computer.run(["sh", "-c", f"setsid --fork {server} >/dev/null 2>&1"])
    servers = {f"{ADDRESS}:5000", f"{ADDRESS}:8000", f"{ADDRESS}:8055", "127.0.0.53:53"}
    wait_until(lambda: listeners(computer) >= servers, "the servers listen", 30)
    servers = listeners(computer)

    with leaving_nothing(computer):
        # A terminal that is closed sends SIGHUP.
        computer.type("shoal dev up --config shoald.toml; trap '' HUP; kill -HUP 0")
        computer.type(f"shoal load -i web-1.tar; shoal tag web:1 {BASE}; shoal push {BASE}")
        computer.type(f"shoal rmi web:1 {BASE}")

        said = computer.type(DEPLOY.format(1))
        assert "This is the trial cluster" in said
        assert "certificate" not in said
        assert f"app_web: port 8080 is at {PAGE}\n" in said
        assert f"{ROUTE} answers" in said
        both = f"{GET} {PAGE}/package {ROUTE}/package"
        assert computer.type(both) == "from the index 1\n" * 2
        assert listeners(computer) - servers == {f"127.0.0.1:{n}" for n in (8080, 20080, 20443)}

        with no_failed_request(computer, PAGE):
            computer.type(DEPLOY.format(2))
        assert computer.type(both) == "from the index 2\n" * 2

        computer.type("shoal dev stop m1")
        for url in (PAGE, ROUTE):
            wait_for_page(computer, url)
        assert computer.type("shoal info --format '{{.Name}}'") == "m2\n"
        computer.type("shoal dev rm")


def test_one_message_names_all_that_is_missing(computer: Computer) -> None:
    (computer.etc / "subuid").write_text("other:100000:65536\n")
    computer.run(["mount", "--bind", "/dev/null", shutil.which("slirp4netns")])
    shutil.chown(computer.cgroup, 0)
    computer.run(["sh", "-ec", HOME_ON_AN_OVERLAY])
    with leaving_nothing(computer):
        said = computer.type("XDG_DATA_HOME=/run/data https_proxy=127.0.0.1:3128 shoal dev up", 1)
    assert computer.type("ls -A /run/data") == ""
    assert "a directory that can hold containers" in said
    assert "in the kernel" not in said
    assert "cannot reach the proxy at 127.0.0.1:3128" in said
    assert "slirp4netns: sudo apt install slirp4netns\n" in said
    assert "sudo usermod --add-subuids 165536-231071 user\n" in said
    assert "a cgroup of your own" in said


CREATE = "shoal service create --no-resolve-image --update-monitor 1ms --name web -p 8080:80"


@pytest.mark.release_check
def test_data_and_ports_outlast_stops_and_a_power_failure(computer: Computer) -> None:
    computer.type("shoal dev up --machines 1; shoal load -i web-1.tar")
    computer.type("shoal run --rm -v data:/data web:1 sh -c 'echo kept >/data/file'")
    computer.type("shoal dev up --machines 3")
    assert "has 3" in computer.type("shoal dev up --machines 2", 1)
    assert "there are: m1, m2, m3" in computer.type("shoal dev stop m4", 1)
    assert PAGE in computer.type(f"{CREATE} --mode global $(shoal share web:1)")
    for name in ("m1", "m2", "m3"):
        with no_failed_request(computer, PAGE):
            computer.type(f"shoal dev stop {name}; shoal dev start {name}")

    computer.type("shoal dev stop")
    assert listeners(computer) == set()
    computer.type("shoal dev start")
    wait_for_page(computer, PAGE)

    computer.power_off()
    computer.boot()
    with leaving_nothing(computer):
        assert "the trial cluster does not run" in computer.type("shoal node ls", 1)
        computer.type("shoal dev up")
        wait_for_page(computer, PAGE)
        said = computer.type("shoal run --rm -v data:/data web:1 cat /data/file")
        assert said == "This is the trial cluster on this computer.\nkept\n"
        computer.type("shoal dev stop; shoal dev rm")


@pytest.mark.release_check
@pytest.mark.parametrize("computer", [USER, 0], indirect=True, ids=["user", "root"])
def test_ports_that_are_in_use_or_on_a_machines_loopback(computer: Computer) -> None:
    computer.type("busybox httpd -p 127.0.0.1:8080")
    with leaving_nothing(computer):
        try:
            computer.type("shoal dev up --machines 1; shoal load -i web-1.tar")
            assert "http://127.0.0.1:28080" in computer.type(f"{CREATE} web:1")
            assert "version 1" in computer.type(f"{GET} http://127.0.0.1:28080")
            computer.type("shoal run -d --name alone -p 127.0.0.1:9000:80 web:1")
            wait_for_page(computer, "http://127.0.0.1:9000")
            computer.type("shoal rm -f alone; shoal service rm web; shoal dev status")
            assert listeners(computer) == {"127.0.0.1:8080"}
        finally:  # root's cgroup is not below that of the computer
            computer.type("shoal dev rm")


@pytest.mark.release_check
def test_two_machines_with_the_same_port_get_two_addresses(computer: Computer) -> None:
    def on(machine: str) -> str:
        return f"shoal -H unix:///home/.local/share/shoal/dev/cluster/{machine}/run/shoal.sock"

    def run(machine: str, text: str) -> None:
        serve = f"sh -c 'echo {text} >/tmp/index.html; exec busybox httpd -f -p 81 -h /tmp'"
        options = "-d --restart always --stop-timeout 0 -p 127.0.0.1:9000:81"
        computer.type(f"{on(machine)} load -i web-1.tar")
        computer.type(f"{on(machine)} run --name {text} {options} web:1 {serve}")

    with leaving_nothing(computer):
        computer.type("shoal dev up --machines 2")
        for machine, name, port in (("m2", "shop", 9000), ("m1", "blog", 29000)):
            run(machine, name)
            url = f"http://127.0.0.1:{port}"
            said = computer.type("shoal dev status")
            assert f"{name}: port 9000 is at 127.0.0.1:{port}\n" in said
            wait_for_page(computer, url)
        both = f"{GET} http://127.0.0.1:9000 http://127.0.0.1:29000"
        assert computer.type(both) == "shop\nblog\n"
        computer.type("shoal dev stop; shoal dev start")
        for port in (9000, 29000):
            wait_for_page(computer, f"http://127.0.0.1:{port}")
        assert computer.type(both) == "shop\nblog\n"
        computer.type(f"{on('m1')} rm -f blog; shoal dev status")
        assert listeners(computer) == {"127.0.0.1:9000"}
        computer.type("shoal dev rm")


@pytest.mark.release_check
def test_bind_mounts_of_the_computers_own_directories(computer: Computer) -> None:
    run = "shoal run --rm --pull never -v"
    with leaving_nothing(computer):
        computer.type("shoal dev up --machines 1; shoal load -i web-1.tar")
        computer.type(f"{run} /:/host:ro,rslave web:1 test -f /host/home/web-1.tar")
        assert "without root" in computer.type(f"{run} /var/lib/app:/data web:1 true", 125)
        computer.type("shoal dev rm")


@pytest.mark.release_check
def test_the_cluster_behaves_like_one_computer(computer: Computer) -> None:
    def type_advice(beginning: str) -> str:
        found = computer.type("shoal why --format json || true")
        parts = (part for line in found.splitlines() for part in json.loads(line)["RemedyParts"])
        return computer.type(next(p["Text"] for p in parts if p["Text"].startswith(beginning)))

    def has_container() -> bool:
        return computer.type("shoal ps -a --format '{{.Names}}' || true") == "mine\n"

    with leaving_nothing(computer):
        computer.type("shoal dev up; shoal load -i web-1.tar; shoal run -d --name mine web:1")
        assert "The socket now leads to m2" in computer.type("shoal dev stop m1")
        nodes = "shoal node ls || true"
        wait_until(lambda: "Down" in computer.type(nodes), "m1 is down", 90, 2)
        assert type_advice("tail")
        assert "The socket" not in type_advice("shoal dev start m1")
        assert has_container()

        [daemon] = (one for one in process.tree(computer.init) if is_daemon_of("m1", one))
        daemon.signal(signal.SIGKILL)
        assert daemon.wait(30)
        wait_until(has_container, "the daemon of m1 answers again", 60)
        computer.type("shoal dev rm")


@pytest.mark.release_check
def test_a_removed_machine_stays_out_until_it_is_asked_for(computer: Computer) -> None:
    def managers() -> list[str]:
        nodes = computer.type("shoal node ls -f role=manager --format '{{.Hostname}}'")
        return sorted(nodes.split())

    with leaving_nothing(computer):
        computer.type("shoal dev up; shoal volume create kept; shoal dev stop m1")
        wait_until(lambda: "Down" in computer.type("shoal node ls || true"), "m1 is down", 90, 2)
        computer.type("shoal node demote m1; shoal node rm --force m1")
        assert "shoal dev up --machines 3" in computer.type("shoal why || true")
        computer.type("shoal dev start m1")
        assert managers() == ["m2", "m3"]
        computer.type("shoal dev up --machines 3")
        assert managers() == ["m1", "m2", "m3"]
        assert "kept" in computer.type("shoal volume ls -q").split()
        computer.type("shoal dev rm")


def is_daemon_of(machine: str, candidate: process.Process) -> bool:
    with contextlib.suppress(OSError):
        return f"/{machine}/shoald.toml" in Path(f"/proc/{candidate.pid}/cmdline").read_text()
    return False


@pytest.mark.release_check
def test_the_demo_leaves_a_kept_cluster_alone(computer: Computer) -> None:
    with leaving_nothing(computer):
        computer.type("shoal dev up --machines 1; shoal volume create kept")
        computer.type("timeout --signal INT 4 shoal dev demo", 124)
        assert computer.type("ls .local/share/shoal") == "dev\n"
        assert "requests failed during the update" in computer.type("shoal dev demo")
        computer.type("shoal volume inspect kept; shoal dev rm")
