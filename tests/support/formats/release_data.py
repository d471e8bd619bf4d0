"""Writes the files that a release of Shoal stores, for tests of later releases.

    python -m tests.support.formats.release_data DIRECTORY

It runs a lab machine with the code of the current directory, and creates an object of every kind
there. DIRECTORY gets:

    state.tar.xz     state directory of the machine, which is a manager
    locked.tar.xz    its membership after the cluster was locked with the key in `unlock-key`
    worker.tar.xz    the membership of a worker
    cluster.backup   a backup of the cluster, encrypted with the key in `backup-key`
    restic.tar.xz    a repository with the cluster and a volume, which `recovery.kit` opens
    messages.json    what its nodes send in messages that leave no trace on a disk
    project.tar.xz   state directory of another manager, with a Compose project
    tenant.tar.xz    that of a third one, with a role's stack, named routes and a removed stack
    stacks.tar.xz    that of a fourth one, with the stacks of `release_stacks.py`

Needs root, an x86-64 machine, and Debian's pebble and restic.
"""

import json
import os
import shlex
import struct
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from cli import main as command_line
from common.protocol.dispatcher import WarningsChanged
from common.protocol.endpoint_table import Peer
from common.protocol.local_volumes import LocalVolume
from lab.api import wait_until
from lab.cluster import Cluster
from lab.images import File, archive, layer
from lab.machine import Machine
from lab.pebble import Pebble
from tests.support.fakes import fake_csi
from tests.support.formats.release_project import deploy_and_remove, deploy_project
from tests.support.formats.release_stacks import Stacks
from tests.support.formats.release_tenant import Tenant
from tests.support.lab.hidden_files import hide_from_machines, laptop_directory

_CODE = bytes.fromhex(
    "b801000000bf01000000488d3520000000ba060000000f0548833c24017509b83c00000031ff0f05"
    "b8220000000f05ebf768656c6c6f0a"
)
_ADDRESS, _HEAD = 0x400000, 120
_DNS_SERVER = "192.168.231.53"  # in the lab's own network


def _executable(code: bytes) -> bytes:
    return (
        struct.pack("<4s12B", b"\x7fELF", 2, 1, 1, *bytes(9))
        + struct.pack("<HHIQQQIHHHHHH", 2, 62, 1, _ADDRESS + _HEAD, 64, 0, 0, 64, 56, 1, 0, 0, 0)
        + struct.pack("<IIQQQQQQ", 1, 5, 0, _ADDRESS, 0, *[_HEAD + len(code)] * 2, 4096)
        + code
    )


# A program that prints "hello". With an argument, it then runs forever.
PROGRAM = _executable(_CODE)
DOCKERFILE = """\
FROM hello:1
ENV COLOR=blue
RUN ["/hello"]
COPY page /www/page
"""
STACK = """\
services:
  api:
    image: hello:1
    command: ["stay"]
    volumes: ["rows:/rows"]
    healthcheck: {test: [CMD, /hello], interval: 1s}  # it does not listen at its routed port
    deploy:
      labels: {shoal.loss_grace: 1m, shoal.route: "shop.test:8000"}
volumes:
  rows:
networks:
  default: {internal: true}
"""
NAMED_ROUTES = """\
service create --detach --no-resolve-image --name portal --replicas 0 \
    --label shoal.route=portal.test:8000,admin=portal.test/admin:8000 \
    --label shoal.route.rate_limit=300/m --label shoal.route.admin.rate_limit=off \
    --label shoal.route.admin.allow=192.0.2.0/24 hello:1 stay
"""
LOG_SERVER = """\
import socket
connection, _ = socket.create_server(("127.0.0.1", 5140)).accept()
while connection.recv(1 << 16):
    pass
"""
COMMANDS = """\
build -q -t built:1 FOLDER/build
swarm update --snapshot-interval 10
node update --label-add zone=a m1
secret create word FOLDER/secret
config create page FOLDER/config
network create --attachable --label tier=back back
volume create --driver fake --type mount disk
service create --detach --no-resolve-image --name web --replicas 2 --network back --secret word \
    --config page -p 8080:80 --label shoal.publish.at=192.168.0.0/16 hello:1 stay
service update --no-resolve-image --env-add COLOR=red web
service create --detach --no-resolve-image --name disk \
    --mount type=cluster,source=disk,target=/disk hello:1 stay
service create --detach --no-resolve-image --name night --mode replicated-job \
    --label 'shoal.schedule=0 3 * * *' hello:1
stack deploy --detach --resolve-image never -c FOLDER/stack.yml shop
network create --driver bridge --label tier=front front
network create --driver bridge --config-only --subnet 10.77.0.0/24 settings
volume create --label tier=db data
run -d --name keep --restart always --network front -p 8081:80 -v data:/data -v /scratch \
    hello:1 stay
cp FOLDER/page keep:/data/page
run -d --name far --network back hello:1 stay
run -d --name told --log-driver syslog --log-opt syslog-address=tcp://127.0.0.1:5140 hello:1 stay
run --name once hello:1
create --name waiting hello:1
access add ci --role deploy --stack shop --out FOLDER/access
alert add --name chat http://127.0.0.1:9/hook
"""


def shoal(machine: Machine, command: str) -> str:
    """Run a command of `shoal`, and return what it prints."""
    done = subprocess.run(
        [sys.executable, "-m", command_line.__name__, *shlex.split(command)],
        env={**os.environ, "SHOAL_HOST": machine.host},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    return done.stdout.strip()


@contextmanager
def helpers(machine: Machine, directory: Path) -> Iterator[None]:
    """Run a storage plugin and a log server on the machine."""
    plugin = [fake_csi.__file__, str(machine.run_dir / "csi/fake.sock"), str(directory / "csi")]
    with ExitStack() as stack:
        for command in (["-P", *plugin], ["-c", LOG_SERVER]):
            process = stack.enter_context(machine.popen([sys.executable, *command]))
            stack.callback(process.kill)
        wait_until(lambda: _knows_plugin(machine), "the plugin is found", 60)
        yield


def _knows_plugin(machine: Machine) -> bool:
    [node] = machine.api.get("/nodes")
    return bool(node["Description"].get("CSIInfo"))


def hello_image(directory: Path) -> Path:
    files = layer({"hello": File(PROGRAM, 0o755)})
    return archive(directory / "hello.tar", "hello:1", [files], {"Entrypoint": ["/hello"]})


def fill(machine: Machine, directory: Path) -> None:
    """Create an object of every kind on the machine."""
    (directory / "build").mkdir()
    texts = {"secret": "a secret", "config": "a config", "page": "a page", "build/page": "a page"}
    texts |= {"stack.yml": STACK, "build/Dockerfile": DOCKERFILE}
    for name, text in texts.items():
        (directory / name).write_text(text)
    machine.api.load(hello_image(directory))
    for command in COMMANDS.replace("\\\n", "").replace("FOLDER", str(directory)).splitlines():
        shoal(machine, command)
    sent = machine.state_dir / "containers"
    wait_until(lambda: any(sent.glob("*/forwarded.json")), "the log is sent", 30)
    wait_until(lambda: _running(machine) == 5, "the services and the proxy run", 60)
    shoal(machine, "route maintenance on --allow 192.0.2.0/24 shop.test")


def certify(cluster: Cluster, directory: Path) -> None:
    """Get a certificate for the stack's route from an authority in the lab."""
    [machine] = cluster.machines
    directory.mkdir()
    pebble = Pebble(cluster=cluster, directory=directory, lifetime_s=90 * 86400)
    with pebble.running():
        pebble.point("shop.test", machine.ip)
        authority = f"--authority {pebble.url} --authority-ca {pebble.ca_file}"
        shoal(machine, f"certificate enable --accept-terms {authority}")
        wait_until(lambda: "valid until" in shoal(machine, "certificate ls"), "it is issued", 120)


def back_up(machine: Machine, repository: Path, target: Path) -> None:
    """Back up the cluster and the stack's volume into a new repository, and pack that."""
    repository.mkdir()
    Path(machine.api.get("/volumes/shop_rows")["Mountpoint"], "orders").write_text("an order")
    shoal(machine, f"backup enable {repository} --kit {target / 'recovery.kit'}")
    pack(repository, target / "restic.tar.xz")


def write_messages(path: Path) -> None:
    messages = (
        Peer(node_id="n1", index=1, address="192.0.2.1", ipv4=("203.0.113.1",)),
        WarningsChanged(warnings=("a warning",)),
        LocalVolume(name="data", swap_obstacle="an obstacle"),
    )
    encoded = {type(one).__name__: msgspec.msgpack.encode(one).hex() for one in messages}
    path.write_text(json.dumps(encoded, indent=1) + "\n")


def _running(machine: Machine) -> int:
    tasks = machine.api.get("/tasks")
    return sum(task["Status"]["State"] == "running" for task in tasks)


def pack(directory: Path, archive: Path) -> None:
    """Write all files of `directory` into `archive`, except pipes, which hold no data."""
    csi = f"{directory.name}/csi"  # a link to the records of cluster volumes: pack these instead

    def kept(file: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if file.isfifo() or (file.name == csi and file.issym()):
            return None
        file.pax_headers = _attribute_headers(directory.parent / file.name)
        return file

    with tarfile.open(archive, "w:xz") as tar:
        tar.add(directory, directory.name, filter=kept)
        if (directory / "csi").is_symlink():
            tar.add((directory / "csi").resolve(), csi, filter=kept)


def _attribute_headers(path: Path) -> dict[str, str]:
    """Return the extended attributes that Shoal has set on a file, as GNU tar stores them."""
    return {
        f"SCHILY.xattr.{name}": os.getxattr(path, name).decode(errors="surrogateescape")
        for name in os.listxattr(path, follow_symlinks=False)
        if name.startswith("user.shoal.")
    }


@contextmanager
def packed_cluster(target: Path) -> Iterator[Cluster]:
    """Yield a new cluster of one machine, and then pack the machine's state into `target`."""
    with TemporaryDirectory() as temporary:
        directory = Path(temporary)
        cluster = hide_from_machines(Cluster("release", root=directory))
        try:
            cluster.prepare(1)
            [machine] = cluster.machines
            machine.settings["dns"] = [_DNS_SERVER]
            cluster.up(1)
            machine.api.load(hello_image(directory))
            yield cluster
            machine.stop_daemon()
            pack(machine.state_dir, target)
        finally:
            cluster.down()


def write_project(target: Path) -> None:
    with packed_cluster(target / "project.tar.xz") as cluster:
        [machine] = cluster.machines
        deploy_project(machine, laptop_directory(cluster) / "site", partial(shoal, machine))


def write_tenant(target: Path) -> None:
    with packed_cluster(target / "tenant.tar.xz") as cluster:
        tenant = Tenant(cluster, Path.cwd())
        tenant.create_stack()
        tenant.crash()
        tenant.as_admin(NAMED_ROUTES)
        deploy_and_remove(laptop_directory(cluster) / "site", tenant.as_admin)


def write_stacks(target: Path) -> None:
    with packed_cluster(target / "stacks.tar.xz") as cluster:
        Stacks(cluster, Path.cwd()).create()


def main(target: Path) -> None:
    """Write all archives into the directory `target`."""
    target.mkdir(parents=True, exist_ok=True)
    write_messages(target / "messages.json")
    write_stacks(target)
    write_tenant(target)
    write_project(target)
    with TemporaryDirectory() as temporary:
        directory = Path(temporary)
        cluster = Cluster("release", root=directory)
        try:
            cluster.up(1)
            [machine] = cluster.machines
            with helpers(machine, directory):
                fill(machine, directory)
                certify(cluster, directory / "pebble")
                back_up(machine, directory / "repository", target)
                (target / "backup-key").write_text(shoal(machine, "swarm backup-key -q") + "\n")
                shoal(machine, f"swarm backup --output {target / 'cluster.backup'}")
                machine.stop_daemon()
                pack(machine.state_dir, target / "state.tar.xz")
                machine.start_daemon()
                worker = cluster.add_machine()
                cluster.join(worker)
                worker.stop_daemon()
                pack(worker.state_dir / "swarm", target / "worker.tar.xz")
                shoal(machine, "swarm update --autolock true")
                (target / "unlock-key").write_text(shoal(machine, "swarm unlock-key -q") + "\n")
                machine.stop_daemon()
                pack(machine.state_dir / "swarm", target / "locked.tar.xz")
        finally:
            cluster.down()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
