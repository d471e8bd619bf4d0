"""Returns examples of stored or sent formats that have no type.

An example is the data that this code writes for a fixed input, as JSON.

Functions named `read_…` read an example instead. `format_list.py` lists all these functions.
"""

import asyncio
import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import pytest
from aiohttp import web
from cronsim import CronSim

from common.config import DaemonConfig
from common.crypto.encryption import DataKey
from common.errors import Unavailable
from common.model import project_mounts
from common.model.base import ZERO_TIME
from common.model.container import ContainerConfig, ContainerCreate, HostConfig
from common.model.service import Service, ServiceSpec
from common.model.task import Task, TaskState, TaskStatus
from common.protocol.dispatcher import task_fingerprint
from common.protocol.endpoint_table import (
    IngressBackend,
    NetworkItem,
    OverlayEndpoint,
    OverlayNetwork,
    Peer,
    PublishedPort,
    ServiceEntry,
    Subnet,
    UnorderedDigest,
)
from common.wire.frames import FrameSender
from manager.raft.keyring import AutolockKeyWrapper, format_unlock_key
from manager.raft.message import Entry, EntryKind
from manager.raft.wal import (
    RecordWriter,
    SegmentHeader,
    decrypt_record,
    entry_record,
    scan_segment,
    snapshot_record,
)
from manager.specs import extensions
from manager.store.change import (
    Put,
    decode_entry,
    encode_delete,
    encode_entry,
    encode_put,
    encode_update,
)
from manager.store.snapshot_codec import MAGIC, encode_chunks
from manager.store.tables import Tables
from node.daemon_directories import make_directories, pair_state_and_run_dirs
from node.membership.peer_api.cluster_listener import ClusterListener
from tests.support.fakes.fake_shim import FakeShim, Kept, fake_engine
from tests.support.formats.format_shapes import plain
from tests.support.table_digest import table_digest
from worker.agent.task_db import TaskDatabase
from worker.engine.config import oci_spec
from worker.engine.config.devices import ResolvedDevices
from worker.engine.exec import ExecConfig
from worker.engine.model.container import ContainerRecord, MountPoint, TmpfsFile
from worker.runtime import logfile
from worker.runtime import state_file as record
from worker.runtime.oci_plan import plan_container
from worker.runtime.plan import LogSettings
from worker.runtime.shim import handover
from worker.runtime.shim.shim import Shim
from worker.runtime.shim.supervisor import Supervisor
from worker.volumes.mount_refcounts import MountRefs

Json = Any

SERVICE = Service(id="s1", spec=ServiceSpec(name="web"))
TASK = Task(
    id="t1",
    service_id="s1",
    spec=SERVICE.spec.task_template,
    status=TaskStatus(state=TaskState.NEW),
    desired_state=TaskState.RUNNING,
)
RUNNING = msgspec.structs.replace(TASK, status=TaskStatus(state=TaskState.RUNNING))
MEBIBYTE = 1 << 20
# Settings that replace a container's default ones, which later releases may change.
NO_DEFAULTS: Any = {
    "cap_drop": ("ALL",),
    "masked_paths": ("/proc/kcore",),
    "readonly_paths": ("/proc/sys",),
}


def in_directory(work: Callable[[Path], Json]) -> Json:
    """Return the result of `work` in a temporary directory."""
    with TemporaryDirectory() as directory:
        return work(Path(directory))


# The managers' store and log


def entry() -> Json:
    """Return an entry of the Raft log with all kinds of actions."""
    changes = [encode_put(SERVICE), encode_update(RUNNING, TASK), encode_delete(Task, "t2")]
    return _values(encode_entry(changes))


def read_entry(written: Json) -> Json:
    changes = decode_entry(msgspec.msgpack.encode(written))
    return [
        [plain(change.object), change.is_update] if isinstance(change, Put) else change.id
        for change in changes
    ]


def snapshot() -> Json:
    """Return the records of a snapshot of the store."""
    tables = Tables()
    for object in (SERVICE, TASK):
        tables.put(object, None)
    data = b"".join(encode_chunks(tables)).removeprefix(MAGIC)
    records = []
    while length := int.from_bytes(data[:4], "big"):
        records.append(_values(data[4 : 4 + length]))
        data = data[4 + length :]
    return {"begins": MAGIC.decode(), "records": records, "end": data.hex()}


def _values(data: bytes) -> Json:
    return msgspec.to_builtins(msgspec.msgpack.decode(data))


_HEADER = SegmentHeader(2, "m1", 1, MEBIBYTE, 0, "key", bytes(32))
_KEY = DataKey("key", bytes(32))


def log_records() -> Json:
    """Return encrypted records of a Raft log file."""
    records = [entry_record(Entry(5, 2, EntryKind.DATA, b"data")), snapshot_record(5, 2)]
    with patch("os.urandom", bytes):
        return RecordWriter(sealer=_HEADER.make_cipher(_KEY)).encode(records).hex()


def read_log_records(written: Json) -> Json:
    found = scan_segment(bytes.fromhex(written))
    sealer = _HEADER.make_cipher(_KEY)
    records = zip(found.records, found.offsets, strict=True)
    return [plain(decrypt_record(record, offset, sealer)) for record, offset in records]


def locked_keys() -> Json:
    """Return the keys of a locked manager, and its unlock key."""
    unlock_key = format_unlock_key(bytes(32))
    with patch("os.urandom", bytes):
        return {
            "unlock key": unlock_key,
            "keys": AutolockKeyWrapper(unlock_key).wrap(b"keys").hex(),
        }


def read_locked_keys(written: Json) -> Json:
    return AutolockKeyWrapper(written["unlock key"]).unwrap(bytes.fromhex(written["keys"])).decode()


def read_labels(written: Json) -> Json:
    """Return the settings in the labels of a service."""
    read = plain(extensions.parse_labels(ServiceSpec(labels=written)))
    for part in filter(None, (read["schedule"], read["backup"])):
        fields, zone = part["cron"]
        assert zone == "UTC"
        part["cron"] = _times_of(fields)
    # The releases have recorded the defaults of routes beside the other settings.
    defaults = read["options"].pop("defaults")
    return read | {"route_options": defaults.pop("settings")} | defaults


def _times_of(fields: str) -> Json:
    """Return the meaning of a schedule, in the form in which the releases have recorded it."""
    parsed, (_, _, day, _, weekday) = CronSim(fields, ZERO_TIME), fields.split()
    names = "minutes", "hours", "days", "months"
    return {name: sorted(getattr(parsed, name)) for name in names} | {
        "weekdays": sorted({number % 7 for number in parsed.weekdays}),
        "any_day": day.startswith("*"),
        "any_weekday": weekday.startswith("*"),
    }


def project_archive() -> Json:
    """Return the secret with a project's files. Other bytes would replace the project's tasks."""
    files = [
        project_mounts.ProjectFile("bin/start", b"a script", 0o755),
        project_mounts.ProjectFile("app.conf", b"a setting"),
        project_mounts.ProjectFile("empty", None),
    ]
    [part] = project_mounts.pack(files)
    return part.hex()


def read_project_archive(written: Json) -> Json:
    files = project_mounts.unpack([bytes.fromhex(written)])
    return plain([(file.path, file.data, file.mode) for file in files])


# Between daemons


def digests() -> Json:
    """Return the digests by which agents and managers compare their tables."""
    items: list[NetworkItem] = [
        Peer(node_id="n1", index=1, address="192.0.2.1"),
        OverlayNetwork(
            id="o1", name="net", vni=7, subnets=(Subnet(subnet="10.0.1.0/24", gateway="10.0.1.1"),)
        ),
        OverlayEndpoint(task_id="t1", network_id="o1", node_id="n1", address="10.0.1.2", mac="m"),
        ServiceEntry(
            service_id="s1",
            name="web",
            ports=(PublishedPort(protocol="tcp", published=80, target=8080),),
        ),
        IngressBackend(task_id="t1", service_id="s1", node_id="n1", address="10.192.0.2"),
    ]
    tasks = UnorderedDigest()
    tasks.add(task_fingerprint(TASK))
    return {"network": table_digest(items), "tasks": tasks.hex}


def digest_with_ports() -> Json:
    """Return the digest of a task that has other target ports than its service."""
    ports = (PublishedPort(protocol="tcp", published=80, target=8081),)
    backend = IngressBackend(
        task_id="t1", service_id="s1", node_id="n1", address="10.192.0.2", ports=ports
    )
    return table_digest([backend])


def digest_with_addresses() -> Json:
    return table_digest([Peer(node_id="n1", index=1, address="192.0.2.1", ipv4=("203.0.113.1",))])


def frame() -> Json:
    """Return the bytes that one manager sends to another for a message."""

    async def send() -> Json:
        sender, sent = FrameSender("/raft/stream"), bytearray()
        sender.connection_made(Mock(write=sent.extend))
        sender.send(b"message")
        return sent.decode()

    return asyncio.run(send())


def paths() -> Json:
    """Return the HTTP methods and paths at which a manager answers other daemons."""
    routes = ClusterListener("manager", Mock(), Mock(), Mock(api=web.Application)).routes()
    return {f"{route.method} {route.path}": True for route in routes}


# A node's containers


def container_configuration() -> Json:
    """Return the `config.json` of a container, which the shim reads."""
    host = HostConfig(
        memory=64 * MEBIBYTE,
        nano_cpus=500_000_000,
        pids_limit=100,
        init=True,
        sysctls={"net.core.somaxconn": "100"},
        group_add=("audio",),
        cap_add=("CHOWN",),
        **NO_DEFAULTS,
    )
    made = ContainerRecord(
        id="c1",
        name="web",
        created_at=ZERO_TIME,
        image_id="i1",
        config=ContainerConfig(image="web", env=("A=b",), user="www", open_stdin=True),
        host_config=host,
        path="serve",
        args=("--port", "80"),
        mounts=(
            MountPoint(type="volume", destination="/data", source="/volumes/data", subpath="a"),
            MountPoint(type="bind", destination="/host", source="/srv", read_only=True),
            MountPoint(type="tmpfs", destination="/tmp", options=("size=1m",)),
            MountPoint(type="image", destination="/image", source="i2"),
        ),
        files=(TmpfsFile("/run/secrets/word"),),
    )
    around = oci_spec.OciSpecInputs(
        directory=Path("/containers/c1"),
        lower=(Path("/layers/2"), Path("/layers/1")),
        images={"i2": (Path("/layers/3"),)},
        netns="/netns/c1",
        cgroup="shoal/c1",
        seccomp="/seccomp",
        device_filter=False,
        files=Path("/containers/c1"),
        memory=Path("/memory/c1"),
        devices=ResolvedDevices((), {}),
        userns='{"uids": [[0, 100000, 65536]], "gids": [[0, 100000, 65536]]}',
        donors={"ipc": oci_spec.NamespaceOwner("c2", 7)},
    )
    return oci_spec.build_spec(made, around)


def read_container_configuration(written: Json) -> Json:
    """Return the shim's plan for a container with this `config.json`."""
    return plain(_named(plan_container(written)))


def _named(value: object) -> object:
    """Return `value` with its named tuples as dicts: later releases may add fields to them."""
    if isinstance(value, tuple) and hasattr(value, "_asdict"):
        return {name: _named(each) for name, each in value._asdict().items()}
    return [_named(each) for each in value] if isinstance(value, tuple) else value


def shim_requests() -> Json:
    """Return the fields of the engine's requests to the shim, by operation."""
    found: dict[str, Json] = {}
    answer = FakeShim.request

    async def request(
        shim: FakeShim, op: str, fds: tuple[int, ...] = (), timeout: float = 30.0, **fields: Any
    ) -> Any:
        found.setdefault(op, {}).update(fields)
        return {"pid": 7} if op == "exec" else await answer(shim, op, fds, timeout, **fields)

    async def use(directory: Path) -> str:
        engine = fake_engine(directory, Kept(), patched)
        await engine.open()
        host = HostConfig(security_opt=("seccomp=unconfined",), **NO_DEFAULTS)
        body = ContainerCreate(image="img", hostname="web", env=("PATH=/bin",), host_config=host)
        id = await engine.create(body)
        await engine.start(id)
        await engine.execs.start(
            engine.execs.create(engine.find(id), ExecConfig(cmd=("ls",))), detach=True
        )
        await (await engine.streams.attach(id)).close()
        await engine.streams.resize(id, 24, 80)
        await engine.stop(id)
        await engine.remove(id)
        await engine.close()
        return id

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(FakeShim, "request", request)
        id = in_directory(lambda directory: asyncio.run(use(directory)))
    found["exec"]["exec"] = "an id"
    return json.loads(json.dumps(found).replace(id, "c1"))


def read_shim_requests(written: Json) -> Json:
    """Return whether the shim knows each of these operations."""
    return {op: hasattr(Shim, f"op_{op}") for op in written}


def shim_record() -> Json:
    """Return the names of the fields in `keeper.json`.

    The result is a list, so that a new name counts as a change: earlier shims refuse names that
    they do not know.
    """

    def write(directory: Path) -> list[str]:
        record.save(str(directory), record.ProcessRecord(7, 8, "boot", 9))
        return sorted(json.loads((directory / record.NAME).read_bytes()))

    return in_directory(write)


def shim_event() -> Json:
    """Return the shim's message about the end of a container."""
    known = record.ProcessRecord(7, 8, "boot", 9, 10, 137, True, "serve", 11)
    return Supervisor.state_event(Mock(), "exit", Mock(id="c1", process=None, record=known))


def shim_state() -> Json:
    """Return the state that the shim passes to its new code at an upgrade."""
    known = record.ProcessRecord(7, 8, "boot", 9, 10, 137, True, "serve", 11)
    stdio = handover.StdioState(
        outputs=((1, 5), (2, 6)),
        input=7,
        input_queue=b"in\xff",
        viewers=(handover.AttachedClientState(8, (1, 2), True, False, (b"\x01out",)),),
        waiting_log=handover.BufferedLog((handover.OutputChunk(1, b"out", 12),), 13, 14, True),
    )
    container = handover.ContainerState(
        "c1", known, "shoal/c1", True, stdio, handover.ProcessState(7, 9),
        (("e1", handover.ProcessState(15, 10, False)),), LogSettings(100, 2, True, 50),
        "/usr/bin/crun",
        (11, 12), 1, True,
    )  # fmt: skip
    state = handover.ShimState("/run", "/containers", "/cgroup", 1024, 3, 4, True, (container,))
    return json.loads(handover.encode(state))


def read_shim_state(written: Json) -> Json:
    """Read the state from a shim's old code, and return it as the new code would write it."""
    return json.loads(handover.encode(handover.decode(json.dumps(written).encode())))


def log_file() -> Json:
    """Return a line of a container's log file."""

    def write(directory: Path) -> str:
        path = directory / logfile.NAME
        writer = logfile.LogWriter(str(path), 0, 1)
        writer.write(logfile.STDERR, b"line\n", 1_000_000_007)
        writer.close()
        return path.read_bytes().hex()

    return in_directory(write)


def read_log_file(written: Json) -> Json:
    def read(directory: Path) -> Json:
        (directory / "log").write_bytes(bytes.fromhex(written))
        with open(directory / "log", "rb") as file:
            return plain(_named(tuple(logfile.iter_frames(file.fileno()))))

    return in_directory(read)


def agent_journal() -> Json:
    """Return the columns of the tables in the agent's database."""

    def make(directory: Path) -> Json:
        path = directory / "journal.db"

        async def write() -> None:
            database = TaskDatabase(path)
            await database.open()
            await database.close()

        asyncio.run(write())
        with closing(sqlite3.connect(path)) as db:
            names = db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            tables = {name: db.execute(f"PRAGMA table_info({name})").fetchall() for [name] in names}
            [version] = db.execute("PRAGMA user_version").fetchone()
        return {"version": version, "tables": plain(tables)}

    return in_directory(make)


def paired_directories() -> Json:
    """Return the files by which `state_dir` and `run_dir` name each other."""

    def write(directory: Path) -> Json:
        config = DaemonConfig(state_dir=directory / "state", run_dir=directory / "run")
        make_directories(config)
        pair_state_and_run_dirs(config)
        return _text_files(directory)

    return in_directory(write)


def lost_mount() -> Json:
    """Return the files of a volume whose broken mount could not be replaced."""

    def write(directory: Path) -> Json:
        driver = Mock(mount_volume=Mock(side_effect=Unavailable("no answer")))
        with (
            patch("worker.volumes.mount_refcounts.remove_stale_mounts", return_value=True),
            pytest.raises(Unavailable),
        ):
            asyncio.run(MountRefs().acquire("v", "c1", driver, directory / "_data"))
        return _text_files(directory)

    return in_directory(write)


def _text_files(directory: Path) -> Json:
    """Return the texts of all files by their paths, as if `directory` were the root."""
    return {
        str(path.relative_to(directory)): path.read_text().replace(str(directory.resolve()), "")
        for path in sorted(directory.rglob("*"))
        if path.is_file()
    }
