"""Takes files that are in no named volume through what happens to a stack."""

import pytest

from lab import images
from lab.api import wait_until
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

DEPLOY = "shoal stack deploy --resolve-image never"
# Each start adds a line in the image's volume, and one in the container's own files.
SCRIPT = """
test "$VERSION" != broken || exit 1
echo $VERSION >> /store/starts
echo $VERSION >> /starts
trap exit TERM
until rm /dev/shm/crash 2>/dev/null; do sleep 0.2; done
exit 1
"""
FILE = """
services:
  db:
    image: ledger
    environment: {{VERSION: "{version}"}}
    volumes: [{mounts}]
    deploy:
      replicas: {replicas}
      labels: {{shoal.stateful: "{stateful}"}}
      restart_policy: {{delay: 1s}}
      update_config: {{monitor: 2s, order: start-first}}
"""


@pytest.fixture(scope="module")
def shell(cluster, tmp_path_factory):
    shell = LaptopShell(cluster, 2)
    config = {"Cmd": ["sh", "-c", SCRIPT], "Env": [images.PATH], "Volumes": {"/store": {}}}
    path = tmp_path_factory.mktemp("images") / "ledger.tar"
    cluster.load(images.archive(path, "ledger:latest", [images.base_layer()], config))
    return shell


class Stack:
    def __init__(self, cluster, shell, name, stateful):
        self._api = cluster.machines[0].api
        self._shell = shell
        self._name = name
        self._stateful = stateful

    def deploy(self, version, *, replicas=1, mounts="", code=0):
        text = FILE.format(
            version=version, replicas=replicas, stateful=self._stateful, mounts=mounts
        )
        (self._shell.home / "compose.yaml").write_text(text)
        return self._shell.run(f"{DEPLOY} {self._name}", code)

    def task(self):
        tasks = self._api.get("/tasks", filters={"service": [f"{self._name}_db"]})
        running = (t for t in tasks if t["Status"]["State"] == t["DesiredState"] == "running")
        return next((task for task in running if task["Slot"] == 1), None)

    def node(self):
        return self._api.get(f"/nodes/{self.task()['NodeID']}")["Description"]["Hostname"]

    def starts(self):
        """Return the lines in the volume, and those in the container's own files."""
        wait_until(self.task, "the task runs", 60)
        script = (
            "until test -e /starts; do sleep 0.1; done; echo $(cat /store/starts)/$(cat /starts)"
        )
        return self._shell.run(f"shoal service exec {self._name}_db.1 sh -c '{script}'").strip()

    def crash(self):
        before = self.task()["ID"]
        self._shell.run(f"shoal service exec -d {self._name}_db.1 touch /dev/shm/crash")
        wait_until(
            lambda: (task := self.task()) and task["ID"] != before, "the task is replaced", 60
        )


@pytest.mark.release_check
def test_any_replica_keeps_its_files_through_stop_and_start(cluster, shell):
    stack = Stack(cluster, shell, "paused", "off")
    stack.deploy(1, replicas=2)
    shell.run("shoal stack stop paused")
    assert stack.task() is None
    shell.run("shoal stack start paused")
    assert stack.starts().endswith("/1 1")
    shell.run("shoal stack rm --volumes paused")


@pytest.mark.release_check
def test_a_stateful_replica_keeps_its_files_as_under_compose(cluster, shell):
    stack = Stack(cluster, shell, "books", "on")
    assert "loses the files" not in stack.deploy(1)
    stack.crash()
    shell.run("shoal stack restart books db")
    assert stack.starts() == "1 1 1/1 1 1"
    stack.deploy("broken", code=1)
    shell.run("shoal stack rollback books")
    assert stack.starts() == "1 1 1 1/1 1 1 1"
    stack.deploy(2)
    assert stack.starts() == "1 1 1 1 2/2"

    other = {"m1": "m2", "m2": "m1"}[stack.node()]
    shell.run(f"shoal volume move books_db-store {other}")
    assert (stack.node(), stack.starts()) == (other, "1 1 1 1 2 2/2")
    assert "books_db-store" in shell.run("shoal stack rm books")
    stack.deploy(3)
    assert stack.starts() == "3/3"
    assert "books_db-store " in shell.run("shoal volume ls --all-nodes")
    shell.run("shoal stack rm --volumes books")
    assert "books_db" not in shell.run("shoal volume ls --all-nodes")


def test_the_mount_points_of_an_earlier_release_are_not_inherited(cluster, shell):
    stack = Stack(cluster, shell, "events", "on")
    (shell.home / "a.xml").write_text("<settings/>")
    stack.deploy(1, mounts="./a.xml:/etc/a.xml:ro, ./a.xml:/store/conf.d/a.xml:ro")
    stack.deploy(1)
    assert stack.starts() == "1 1/1 1"
    names = shell.run("shoal service exec events_db ls /etc /store").split()
    assert not {"a.xml", "conf.d"}.intersection(names)
    shell.run("shoal stack rm --volumes events")


@pytest.mark.release_check
def test_the_volume_of_the_last_replica_is_kept_under_its_random_name(cluster, shell):
    stack = Stack(cluster, shell, "pair", "on")
    stack.deploy(1, replicas=2)
    stack.crash()
    assert stack.starts() == "1 1/1 1"
    stack.deploy(1)
    volume = stack.task()["Status"]["AnonymousVolumes"]["/store"]
    wait_until(
        lambda: volume in shell.run("shoal volume ls --all-nodes"), "the cluster knows it", 60
    )
    shell.run("shoal service scale pair_db=0 && shoal service scale pair_db=1")
    assert stack.starts() == "1 1 1/1"
    shell.run("shoal stack rm --volumes pair")
    for machine in cluster.machines:
        assert volume not in str(machine.api.get("/volumes"))


@pytest.mark.release_check
def test_other_tasks_keep_only_what_swarm_or_a_volume_keeps(cluster, shell):
    stack = Stack(cluster, shell, "site", "off")
    stack.deploy(1)
    stack.crash()
    stack.deploy(2)
    assert stack.starts() == "1 1 2/2"
    shell.run("shoal stack rm --volumes site")

    plain = Stack(cluster, shell, "plain", "on")
    flags = "--no-resolve-image --restart-delay 0s --label shoal.stateful=on -e VERSION=1"
    shell.run(f"shoal service create {flags} --name plain_db ledger")
    plain.crash()
    assert plain.starts() == "1/1"
    shell.run("shoal service rm plain_db")


@pytest.mark.release_check
def test_code_in_an_images_volume_is_that_of_each_release(shell):
    shell.run("mkdir pages")
    (shell.home / "pages/compose.yaml").write_text(
        "services: {web: {build: ., deploy: {update_config: {monitor: 1ms, order: start-first}}}}"
    )
    (shell.home / "pages/Dockerfile").write_text(
        "FROM ledger\nCOPY index.html /www/\nVOLUME /www\nENV VERSION=1"
    )
    for release in ("one", "two"):
        shell.run(f"cd pages; echo {release} >index.html; {DEPLOY} pages")
    said = shell.run("shoal service exec pages_web cat /www/index.html /store/starts")
    assert said.split() == ["two", "1", "1"]
    assert "loses the files" not in shell.run("shoal why pages_web")
    shell.run("shoal stack rm --volumes pages")


# It notes each page that it sees, saves that when it is stopped, and loads it at its start.
PAGE_SCRIPT = """
grep -q broken /www/page && echo 1 >/www/pid && sleep 3 && exit 1
cat /www/seen >/loaded
trap 'sort -u /seen >/www/seen; exit' TERM
while true; do cat /www/page >>/seen; sleep 0.1; done
"""
PAGE_FILE = """
services:
  web:
    build: .
    healthcheck: {test: test -e /seen, interval: 1s}
    deploy: {update_config: {monitor: 1s, order: start-first}}
"""


@pytest.mark.release_check
def test_an_old_task_sees_no_later_release_and_its_first_write_is_kept(shell):
    shell.run("mkdir docs")
    (shell.home / "docs/compose.yaml").write_text(PAGE_FILE)
    (shell.home / "docs/serve").write_text(PAGE_SCRIPT)
    (shell.home / "docs/Dockerfile").write_text(
        'FROM ledger\nCOPY page /www/\nCOPY serve /\nVOLUME /www\nCMD ["sh", "/serve"]'
    )
    for release, code in (("one", 0), ("broken", 1), ("two", 0)):
        shell.run(f"cd docs; echo {release} >page; {DEPLOY} docs", code)
    in_task = "shoal service exec docs_web"
    wait_until(
        lambda: shell.run(f"{in_task} cat /www/page /loaded; true").split() == ["two", "one"],
        "the new task has loaded what the old one has saved",
        60,
    )
    assert "docs_web-www.set-aside" in shell.run("shoal why docs_web; true")
    assert "pid" not in shell.run(f"{in_task} ls /www")
    shell.run("shoal stack rm --volumes docs")
