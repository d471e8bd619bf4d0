"""Damages each small file of a node, restarts the daemon, and checks that nothing is lost."""

import contextlib
import re

import pytest

from lab import images
from lab.api import wait_until
from lab.namespaces import LabError
from tests.support.lab.matrices import split_cases
from worker.volumes import per_copy_metadata_file

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

# Users' own data, and large sets of files that Shoal checks in other ways, by digest or content.
LARGE = re.compile(r"(containers/\w+/(upper|work|oci)|images/(blobs|layers)|volumes/[^/]+/_data)/")
# These files are written again at each start of a container, and only its processes read them.
FOR_PROCESSES = ("hostname", "hosts", "resolv.conf")
# Files that the daemon's log need not name when they are damaged. The shim reads the first two.
# SQLite repairs its own files. Files of seccomp (.bpf) are checked at a container's start. The
# daemon writes mount-id again at each start. Without last-use.json, images only count as just used.
UNNAMED = re.compile(r"config\.json|keeper\.json|journal\.db|\.bpf$|mount-id|last-use\.json")
LOG = re.compile(r"container\.log|agent/logs/|swarm/raft/|\.lock$")


def cut(data):
    return data[: len(data) // 2]


def emptied(data):
    return b""


def flipped(data):
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 0x10]) + data[middle + 1 :]


DAMAGES = (cut, emptied, flipped)


class Node:
    """A manager with a service, a container, a volume, and networks of both kinds."""

    def __init__(self, cluster):
        self.machine = cluster.machines[0]
        self.api = self.machine.api
        cluster.load(images.web_archive(cluster.directory, 1))
        self.api.post("/volumes/create", {"Name": "data", "Labels": {"kept": "yes"}})
        for name, driver in (("app", "overlay"), ("own", "bridge")):
            self.api.post("/networks/create", {"Name": name, "Driver": driver, "Attachable": True})
        mount = {"Type": "volume", "Source": "data", "Target": "/data"}
        self.api.post(
            "/services/create",
            {
                "Name": "web",
                "TaskTemplate": {
                    "ContainerSpec": {"Image": images.web_name(1), "Mounts": [mount]},
                    "Networks": [{"Target": "app"}],
                },
                "Mode": {"Replicated": {"Replicas": 1}},
                "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]},
            },
        )
        host = {
            "Binds": ["data:/data"],
            "NetworkMode": "own",
            "PortBindings": {"80/tcp": [{"HostPort": "8081"}]},
            "RestartPolicy": {"Name": "always"},
        }
        wanted = {"Image": images.web_name(1), "HostConfig": host}
        made = self.api.post("/containers/create", wanted, name="plain")
        self.api.post(f"/containers/{made['Id']}/start")
        wait_until(lambda: len(self.running()) == 2, "both containers run", 30)
        self.machine.stop_daemon()  # now it writes the files that it otherwise saves once a minute
        self.machine.start_daemon()
        wait_until(self.answers, "both ports answer", 30)
        self.report = self.state_dir / "volumes/data/_data/report"
        self.report.write_text("worth a year")
        self.processes = self.running()
        self.numbers = {}

    @property
    def state_dir(self):
        return self.machine.state_dir

    def running(self):
        """Return each container's process, by container id."""
        found = {}
        for row in self.api.get("/containers/json"):
            found[row["Id"]] = self.api.get(f"/containers/{row['Id']}/json")["State"]["Pid"]
        return found

    def answers(self):
        for port in (8080, 8081):
            self.machine.exec(
                "busybox", "timeout", "5", "busybox", "wget", "-qO-", f"127.0.0.1:{port}"
            )
        return True

    def files(self):
        """Kill the daemon, and return the paths in the state directory that the test damages."""
        self.machine.kill_daemon()
        found = []
        for path in sorted(self.state_dir.rglob("*")):
            name = str(path.relative_to(self.state_dir))
            is_ours = not (LARGE.search(name) or LOG.search(name) or path.name in FOR_PROCESSES)
            is_read = ".damaged" not in name and not name.endswith(".new")
            if path.is_file() and not path.is_symlink() and is_ours and is_read:
                found.append(path)
        return found

    def damage_for(self, path, shift):
        """Files come and go, so a file keeps its number: a second flip would repair it."""
        number = self.numbers.setdefault(path, len(self.numbers))
        return DAMAGES[(number + shift) % len(DAMAGES)]

    def has_mark(self):
        mark = per_copy_metadata_file.read(self.state_dir / "volumes/data")
        return mark is not None and mark.volume == "data"

    def restart_with(self, damaged):
        """Kill the daemon, write the `damaged` files, and start it."""
        self.machine.kill_daemon()
        for path, data in damaged.items():
            path.write_bytes(data)
        self.log_start = self.machine.log.stat().st_size
        self.machine.start_daemon()
        self.api.get("/info")

    def log(self):
        return self.machine.log.read_bytes()[self.log_start :].decode(errors="replace")

    def unnamed(self, names):
        """Return those `names` of files that the log lacks. Some are read after the API answers."""

        def missing():
            log = self.log()
            return [name for name in names if not (name in log or UNNAMED.search(name))]

        with contextlib.suppress(LabError):
            wait_until(lambda: not missing(), "the log names the files", 30)
        return missing()

    def losses(self):
        """Return a text if a container has ended, or the volume's data has changed."""
        found = []
        if self.running() != self.processes:
            found.append("a container ended")
        if self.report.read_text() != "worth a year":
            found.append("the volume's data changed")
        return found

    def refusals(self):
        """Return the errors of a client that connects to both published ports."""
        try:
            wait_until(self.answers, "both ports answer", 10)
        except LabError as error:
            return str(error)[-300:]
        return ""


@pytest.fixture(scope="module")
def node(cluster):
    cluster.up(1)
    return Node(cluster)


@pytest.mark.parametrize("shift", split_cases(range(len(DAMAGES)), in_ci=[0]))
@pytest.mark.parametrize("of_copies", [False, True], ids=["files", "copies"])
def test_a_node_starts_although_all_its_files_are_damaged(node, of_copies, shift):
    """For each `shift`, a file is damaged in another way."""
    wanted = [path for path in node.files() if path.name.endswith(".copy") == of_copies]
    damaged = {
        path: node.damage_for(path, shift)(data) for path in wanted if (data := path.read_bytes())
    }
    node.restart_with(damaged)
    assert node.losses() == []
    assert node.refusals() == ""
    assert node.unnamed([path.name for path in damaged]) == []
    wait_until(node.has_mark, "the leader writes the volume's mark again", 30)
    assert node.losses() == []


def test_containers_continue_on_a_read_only_disk(node):
    """After an error of the disk, the kernel mounts it read-only."""
    place = str(node.state_dir)
    node.machine.stop_daemon()
    node.machine.exec("mount", "--bind", place, place)
    try:
        node.machine.exec("mount", "-o", "remount,bind,ro", place)
        node.restart_with({})
        # The manager opens its Raft log after the API answers.
        wait_until(lambda: node.api.get("/info")["Swarm"]["Error"], "it says why", 30)
        losses, refusals, log = node.losses(), node.refusals(), node.log()
        error = node.api.get("/info")["Swarm"]["Error"]
    finally:
        node.machine.kill_daemon()
        # A child of the killed daemon, such as nft, may still run for a moment.
        node.machine.exec("umount", "--lazy", place)
        node.restart_with({})
    assert (losses, refusals) == ([], "")
    assert "read-only disk" in log
    assert "Read-only file system" in error
    assert node.losses() == []


@pytest.mark.parametrize(
    "area",
    split_cases(["images", "network", "volumes", "containers", "swarm"], in_ci=["containers"]),
)
def test_containers_continue_when_files_and_their_copies_are_damaged(node, area):
    """Nothing is removed.

    Published ports may not answer until the user does what the log asks for: restart a container,
    or let the node join again.
    """
    wanted = [path for path in node.files() if path.is_relative_to(node.state_dir / area)]
    before = {path: path.read_bytes() for path in wanted}
    node.restart_with({path: flipped(data) for path, data in before.items() if data})
    losses = node.losses()
    refusals = "" if area in ("network", "swarm") else node.refusals()
    names = [path.name.removesuffix(".copy") for path in wanted]
    # the node stops at the first damaged file that it needs, so the log names no others
    if area == "swarm":
        names = ["state.json"]
    unnamed = node.unnamed(names)
    node.restart_with(before)
    assert (losses, refusals, unnamed) == ([], "", [])
