"""Checks that this code can read everything that each release has stored.

`tests/support/formats/release_data.py` created the data.
"""

import os
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from cli.backups.recovery_kit import read_kit
from common.clock import SystemClock
from common.compose.stack_labels import decode_mount_decisions
from common.config import DaemonConfig
from common.crypto import tls
from common.crypto.csr import new_csr
from common.crypto.tls import Credentials, Identity
from common.disk import state_files
from common.errors import Locked
from common.model import project_mounts
from common.model.access_control import Access, AccessRole, AccessRoot, Caller
from common.model.alert import Alert, Incident, IncidentKind
from common.model.audit import AuditPage
from common.model.backups import BackupPlan, BackupStatus
from common.model.certificates import AcmeAccount, Certificate
from common.model.cluster import Cluster
from common.model.deployment import Deployment
from common.model.network import Network
from common.model.node import Node
from common.model.secret import Config, Secret
from common.model.service import RouteMaintenance, Service, ServiceSize
from common.model.stack import Stack
from common.model.task import Task, TaskState
from common.model.volume import ClusterVolume, CopyState, VolumeHome, VolumeRecord
from common.protocol.dispatcher import WarningsChanged
from common.protocol.endpoint_table import NetworkChange, OverlayNetwork, Peer
from common.protocol.local_volumes import LocalVolume
from common.volumes import anonymous_volumes
from manager.audit.storage import read_records
from manager.ca import certificates, join_tokens
from manager.deployments import contents
from manager.force_new_cluster import load_stored_state
from manager.inspection.inspect_stack import inspect_stack
from manager.queries.stacks import stack_names
from manager.raft.keyring import Keyring, key_wrapper_for
from manager.raft.message import Member
from manager.raft.storage import FileStorage
from manager.specs import extensions, revisions
from manager.state_backups.restore import create_log_from_backup, read_backup
from manager.store.tables import KINDS
from manager.volume_rules.records import get as volume_record
from node.membership.credentials.identity import IdentityFiles
from tests.support import build
from tests.support.fakes.fake_storage import FakeStorage
from tests.support.fakes.memory_proposer import START
from tests.unit.formats.release_files import RELEASES, opened_engine, stored_objects, unpack
from worker.agent.inherited_files import reported_volumes
from worker.agent.task_db import TaskDatabase
from worker.builder import image_owner
from worker.builder.image_state import load_from_store
from worker.builder.last_builds import LastBuilds
from worker.engine.engine import Engine
from worker.engine.logs.container_logs import ContainerLogs
from worker.engine.logs.forwarder import NAME as MARK
from worker.engine.logs.forwarder import LogForwarder
from worker.engine.model.container import Container, ContainerState
from worker.engine.model.container_store import INHERITED
from worker.images.image_service import ImageService
from worker.logdrivers.driver import Driver, Endpoint
from worker.logdrivers.message import Message
from worker.network.controller.dataplane import ClusterMembership
from worker.network.local.config_only import ConfigOnlyNetworks
from worker.network.local.network_store import LocalNetworkStore
from worker.network.overlay.overlay import OverlayRecord
from worker.network.sandbox.sandbox import SandboxRecord
from worker.network.state_files import JsonFileStore
from worker.volumes.cluster_volumes import unmount_all
from worker.volumes.project_files import project_file_sync

pytestmark = pytest.mark.real_time  # files are read in threads


@pytest.fixture(params=RELEASES, ids=lambda path: path.name)
def release(request: pytest.FixtureRequest) -> Path:
    """Return the directory with the data of a release."""
    return request.param


@pytest.fixture
def has_route(release: Path) -> bool:
    """Whether the stack has a route and a volume. Then the cluster also runs a proxy."""
    return release in RELEASES[2:]


def files(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if not path.is_dir()}


@pytest.fixture
def state(release: Path, tmp_path: Path) -> Iterator[Path]:
    """Return the state directory of a manager. Its content must still exist after the test."""
    unpack(release / "state.tar.xz", tmp_path)
    directory = tmp_path / "state"
    before = files(directory)
    yield directory
    after = files(directory)
    assert before - after == set()
    assert [path for path in after if state_files.DAMAGED in path] == []


async def test_the_store_of_a_manager_can_be_read(state: Path, has_route: bool) -> None:
    view = await stored_objects(state)
    kinds = {kind.name for kind in KINDS if view.find(kind.type)}
    assert kinds >= {
        "cluster", "node", "network", "secret", "config", "service", "stack", "task", "attachment",
        "volume",
    }  # fmt: skip
    [secret], [config], [node] = (view.find(kind) for kind in (Secret, Config, Node))
    assert (secret.spec.data, config.spec.data) == (b"a secret", b"a config")
    assert (node.spec.labels, node.description.hostname) == ({"zone": "a"}, "m1")
    [volume] = view.find(ClusterVolume)
    assert (volume.name, volume.driver) == ("disk", "fake")
    assert Counter(task.status.state for task in view.find(Task)) == {
        TaskState.RUNNING: 5 if has_route else 4,
        TaskState.SHUTDOWN: 2,
    }


async def test_services_and_their_earlier_specs_can_be_read(state: Path, has_route: bool) -> None:
    view = await stored_objects(state)
    services = {service.spec.name: service for service in view.find(Service)}
    proxy = {"shoal-proxy"} if has_route else set()
    assert services.keys() == {"web", "disk", "night", "shop_api", *proxy}
    web = services["web"]
    assert extensions.parse_labels(web.spec).publish_at == ("192.168.0.0/16",)
    assert extensions.parse_labels(services["night"].spec).schedule is not None
    assert [
        (revision.number, spec.task_template.container_spec.env)
        for revision, spec in revisions.history(web)
    ] == [(2, ("COLOR=red",)), (1, ())]


@pytest.mark.parametrize("release", RELEASES[2:], ids=lambda path: path.name)
async def test_a_stack_with_its_home_certificate_access_and_audit_log_can_be_read(
    state: Path,
) -> None:
    view = await stored_objects(state)
    [stack], [node] = view.find(Stack), view.find(Node)
    assert (stack.spec.name, "shop.test:8000" in stack.source) == ("shop", True)
    homes = [(home.volume, home.service, home.node_id) for home in view.find(VolumeHome)]
    assert homes == ([] if view.find(VolumeRecord) else [("shop_rows", "shop_api", node.id)])
    record = volume_record(view, "shop_rows")
    [copy] = record.copies_in_state(CopyState.USED)
    assert (record.home, copy.users, copy.is_missing) == (node.id, ("shop_api",), False)

    [account], [certificate] = view.find(AcmeAccount), view.find(Certificate)
    assert (certificate.id, certificate.directory) == ("shop.test", account.directory)
    key = load_pem_private_key(certificate.key.encode(), None)
    leaf = x509.load_pem_x509_certificate(certificate.chain.encode())
    assert leaf.public_key().public_numbers() == key.public_key().public_numbers()
    assert load_pem_private_key(account.key.encode(), None).key_size == 256

    [access], [root] = view.find(Access), view.find(AccessRoot)
    assert (access.name, access.role, access.stacks) == ("ci", AccessRole.DEPLOY, ("shop",))
    assert x509.load_pem_x509_certificate(root.certificate).subject
    records = [one for page in view.find(AuditPage) for one in read_records(page)]
    assert ("create", "service", "shop_api") in {(it.action, it.kind, it.name) for it in records}


@pytest.mark.parametrize("release", RELEASES[3:], ids=lambda path: path.name)
async def test_deployments_alerts_and_backup_settings_can_be_read(release, state):
    view = await stored_objects(state)
    [deployment], [alert], [plan] = (view.find(kind) for kind in (Deployment, Alert, BackupPlan))
    assert [spec.name for spec in contents.rollback_spec(view, deployment).services] == ["shop_api"]
    assert (alert.name, alert.url) == ("chat", "http://127.0.0.1:9/hook")
    assert plan.kit == read_kit(release / "recovery.kit")
    assert view.get(BackupStatus, "shop_rows").size == len("an order")
    [task] = view.find(Task, service_id=deployment.steps[0].service_id)
    assert any(attachment.internal for attachment in task.networks_attachments)


async def test_a_maintenance_can_be_read(release: Path, state: Path) -> None:
    stored = (await stored_objects(state)).find(RouteMaintenance)
    seen = [(item.id, item.host, item.stack, item.allow, len(item.token)) for item in stored]
    expected = [("shop/shop.test", "shop.test", "shop", ("192.0.2.0/24",), 32)]
    assert seen == (expected if release in RELEASES[5:] else [])


async def test_stacks_can_be_inspected(state: Path) -> None:
    view = await stored_objects(state)
    for service in view.find(Service):
        if stack := service.spec.labels.get("com.docker.stack.namespace"):
            rows = inspect_stack(view, view, stack, {})
            assert any(row["Service"] == service.spec.name for row in rows)


@pytest.mark.parametrize("release", RELEASES[3:], ids=lambda path: path.name)
def test_messages_can_be_read(release):
    sent = msgspec.json.decode((release / "messages.json").read_bytes())

    def decode(name, kind):
        return msgspec.msgpack.decode(bytes.fromhex(sent[name]), type=kind)

    assert decode("Peer", Peer).ipv4 == ("203.0.113.1",)
    assert decode("WarningsChanged", WarningsChanged).warnings == ("a warning",)
    assert decode("LocalVolume", LocalVolume).swap_obstacle == "an obstacle"


async def test_certificates_and_join_tokens_can_be_read(state: Path) -> None:
    found = IdentityFiles(state).load()
    assert found is not None
    node, credentials = found
    own = tls.verify_credentials(credentials, timeless=True).identity
    assert own == Identity(node.node_id, tls.MANAGER, node.cluster_id)
    [cluster] = (await stored_objects(state)).find(Cluster)
    authority = cluster.root_ca
    assert join_tokens.parse(authority.join_token_worker).digest == join_tokens.digest(
        credentials.root
    )

    key, request = new_csr()
    new = Identity("new", tls.WORKER, node.cluster_id)
    root = authority.certificate.encode()
    certificate = certificates.sign(root, authority.key.encode(), request, new, START)
    signed = Credentials(root=credentials.root, certificate=certificate, key=key)
    assert tls.verify_credentials(signed, timeless=True).identity == new


async def test_a_locked_manager_can_be_unlocked(release: Path, tmp_path: Path) -> None:
    unpack(release / "locked.tar.xz", tmp_path)
    with pytest.raises(Locked):
        IdentityFiles(tmp_path).load()
    guard = key_wrapper_for((release / "unlock-key").read_text().strip())
    view = await stored_objects(tmp_path, guard)
    assert len(view.find(Node)) == 2


@pytest.mark.parametrize("release", RELEASES[1:], ids=lambda path: path.name)  # 0.1.0 made none
async def test_a_backup_can_be_restored(release: Path, state: Path, tmp_path: Path) -> None:
    """The restored manager has what the manager that made the backup had stored."""
    key = (release / "backup-key").read_text().strip()
    with (release / "cluster.backup").open("rb") as file:
        backup = read_backup(file, "cluster.backup", key)
    assert f"release-{backup.summary.release}" == release.name
    member, keyring = Member("new", "m9", "192.0.2.9:2377"), Keyring(tmp_path / "keyring")
    await create_log_from_backup(
        backup, build.node("m9"), member, 1 << 20, tmp_path / "raft", keyring
    )
    disk = FileStorage(tmp_path / "raft", member.id, keyring=keyring)
    after, before = await load_stored_state(disk, SystemClock()), await stored_objects(state)
    for kind in (Service, Secret, Config, Network, ClusterVolume):
        specs = [{one.id: one.spec for one in view.find(kind)} for view in (before, after)]
        assert specs[0] == specs[1] != {}
    for kind in (Stack, VolumeHome, Access, AccessRoot, AcmeAccount, Certificate, RouteMaintenance):
        assert {one.id for one in after.find(kind)} == {one.id for one in before.find(kind)}
    [old], [new] = before.find(Cluster), after.find(Cluster)
    assert (new.root_ca, new.backup_key) == (old.root_ca, old.backup_key)


def test_the_identity_of_a_worker_can_be_read(release: Path, tmp_path: Path) -> None:
    unpack(release / "worker.tar.xz", tmp_path)
    found = IdentityFiles(tmp_path).load()
    assert found is not None
    state, credentials = found
    assert (state.address, len(state.managers)) == ("192.168.231.2:2377", 1)
    assert credentials.key.startswith(b"-----BEGIN PRIVATE KEY-----")


async def test_images_and_the_build_cache_can_be_read(state: Path, has_route: bool) -> None:
    images = ImageService(DaemonConfig(state_dir=state))
    await images.open()
    try:
        proxy = {("node.invalid/haproxy:1",)} if has_route else set()
        tags = {image.repo_tags for image in images.list()} - {("node.invalid/restic:1",)}
        assert tags == {("hello:1",), ("built:1",), *proxy}
        assert "COLOR=blue" in images.get("built:1").config.env
        top, bottom = images.lower_dirs("built:1")
        assert (top / "www/page").read_text() == "a page"
        assert (bottom / "hello").stat().st_mode & 0o777 == 0o755
        steps = [images.get(step.record.id) for step in images.build_cache]
        assert ["COLOR=blue" in step.config.env for step in steps] == [True] * 3
    finally:
        await images.close()


@pytest.fixture
async def engine(state: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    async with opened_engine(state, monkeypatch) as opened:
        yield opened


async def test_containers_and_their_logs_can_be_read(engine: Engine, has_route: bool) -> None:
    states = {container.name: container.state for container in engine.list(all=True)}
    assert {name: state for name, state in states.items() if "." not in name} == {
        "keep": "running",
        "far": "running",
        "told": "running",
        "once": "exited",
        "waiting": "created",
    }
    assert len(states) == (12 if has_route else 11)
    assert [line.data async for line in engine.streams.logs("once")] == [b"hello\n"]


async def test_volumes_can_be_read(engine: Engine, has_route: bool) -> None:
    volumes = {volume["Name"]: volume for volume in engine.volumes.list()}
    assert len(volumes) == (3 if has_route else 2)
    assert volumes["data"]["Labels"] == {"tier": "db"}
    assert (engine.volumes.path("data") / "page").read_text() == "a page"


async def test_forwarded_log_lines_are_not_sent_again(state: Path, engine: Engine) -> None:
    told = engine.find("told")
    ended = Container(told.record, ContainerState(status="exited"))
    directory = state / "containers" / told.id
    logs = ContainerLogs(directory=lambda _: directory, clock=SystemClock(), follow=AsyncMock())
    sent: list[bytes] = []

    def encode(message: Message) -> tuple[bytes, ...]:
        sent.append(message.text)
        return ()

    driver = Driver(Endpoint("tcp"), encode)
    await LogForwarder(container=ended, directory=directory, logs=logs, driver=driver).run()
    assert sent == []
    (directory / MARK).rename(directory / "other")
    await LogForwarder(container=ended, directory=directory, logs=logs, driver=driver).run()
    assert sent == [b"hello"]


def test_sandboxes_and_local_networks_can_be_read(release: Path, state: Path) -> None:
    journal = JsonFileStore(state / "network")
    sandboxes = journal.load_all("sandboxes", SandboxRecord)
    addresses = {one.spec.name: one.legs[0].address for one in sandboxes.values()}
    on_overlay = "10.80.0.7/24" if release in RELEASES[5:] else "10.0.0.7/24"
    assert (addresses["keep"], addresses["far"]) == ("172.17.0.2/16", on_overlay)
    local = LocalNetworkStore(journal).load(sandboxes.values())
    assert [(network.name, network.labels) for network in local] == [("front", {"tier": "front"})]
    configs = ConfigOnlyNetworks(journal)
    configs.load()
    assert [config.spec.name for config in configs.all()] == ["settings"]


def test_overlay_networks_on_a_node_can_be_read(state: Path, has_route: bool) -> None:
    journal = JsonFileStore(state / "network")
    member = journal.get("state", "member", ClusterMembership)
    assert member is not None
    assert (member.index, member.address) == (1, "192.168.231.1")
    table = journal.get("state", "table", NetworkChange)
    assert table is not None
    networks = {item.id: item.name for item in table.puts if isinstance(item, OverlayNetwork)}
    routes = {"shoal-routes"} if has_route else set()
    assert set(networks.values()) == {"back", "shop_default", *routes}
    assert journal.load_all("overlays", OverlayRecord).keys() == networks.keys()


async def test_the_task_database_of_an_agent_can_be_read(state: Path, has_route: bool) -> None:
    journal = TaskDatabase(state / "agent/journal.db")
    entries, facts = await journal.open()
    await journal.close()
    assert facts.keys() == {"boot"}
    assert Counter(entry.status.state for entry in entries) == {
        TaskState.RUNNING: 5 if has_route else 4,
        TaskState.SHUTDOWN: 2,
    }


async def test_cluster_volumes_can_be_unpublished_and_unstaged(state: Path, tmp_path: Path) -> None:
    storage = FakeStorage()
    await unmount_all(shutil.copytree(state / "csi", tmp_path / "csi"), storage)
    assert storage.calls == ["NodeUnpublishVolume", "NodeUnstageVolume"]
    [volume] = (await stored_objects(state)).find(ClusterVolume)
    assert storage.requests["NodeUnpublishVolume"]["volume_id"] == volume.info.volume_id


@pytest.fixture
def project(release: Path, tmp_path: Path) -> Path:
    """Return the state directory of a manager that runs the Compose project `site`."""
    unpack(release / "project.tar.xz", tmp_path)
    return tmp_path / "state"


@pytest.mark.parametrize("release", RELEASES[4:], ids=lambda path: path.name)
async def test_the_variables_of_a_stack_can_be_read(project: Path) -> None:
    [stack] = (await stored_objects(project)).find(Stack)
    variables = {
        (file.path, variable.name, variable.text, variable.is_pinned)
        for file in stack.inputs.files
        for variable in file.variables
    }
    assert variables == {
        ("", "COLOR", "blue", False),
        ("", "SIZE", "large", True),
        ("app.env", "TOKEN", "a token", False),
    }
    assert "${SIZE:-small}" in stack.inputs.template


@pytest.mark.parametrize("release", RELEASES[4:], ids=lambda path: path.name)
async def test_only_a_stack_that_was_stored_with_an_expiry_has_one(
    release: Path, project: Path
) -> None:
    [stack] = (await stored_objects(project)).find(Stack)
    if release not in RELEASES[5:]:
        assert stack.expiry is None
        return
    expiry = stack.expiry
    assert (expiry.at - expiry.created_at).days == 365
    assert 364 * 86400 < expiry.left_s <= 365 * 86400
    assert (expiry.volumes, expiry.is_over) == (("site_uploads",), False)


@pytest.mark.parametrize("release", RELEASES[5:], ids=lambda path: path.name)
async def test_the_origins_of_variables_and_the_options_can_be_read(project: Path) -> None:
    [stack] = (await stored_objects(project)).find(Stack)
    origins = {
        variable.name: (variable.source.partition("/laptop/")[2], variable.stored_by)
        for file in stack.inputs.files
        for variable in file.variables
    }
    assert origins == {
        "COLOR": ("site/.env", "user:root"),
        "SIZE": ("", "user:root"),
        "TOKEN": ("site/app.env", "user:root"),
    }
    assert stack.inputs.options.files == ("compose.yaml",)


@pytest.mark.parametrize("release", RELEASES[4:], ids=lambda path: path.name)
async def test_the_stacks_of_a_project_can_be_inspected(project: Path) -> None:
    view = await stored_objects(project)
    rows = [row for name in stack_names(view) - {""} for row in inspect_stack(view, view, name, {})]
    assert {"variables", "path", "role", "image", "restart"} <= {row["Kind"] for row in rows}


@pytest.mark.parametrize("release", RELEASES[5:], ids=lambda path: path.name)
async def test_the_origins_of_files_can_be_read(project: Path) -> None:
    [stack] = (await stored_objects(project)).find(Stack)
    origins = stack.file_origins
    assert origins.has_git
    assert origins.in_git == ("./app.conf", "./uploads/logo.txt", "./uploads/terms/en.txt")
    [checkout] = origins.checkouts
    assert checkout.sender
    assert origins.senders == {"./uploads/invoice.txt": checkout.sender}


@pytest.mark.parametrize("release", RELEASES[5:], ids=lambda path: path.name)
async def test_the_dns_servers_of_a_node_can_be_read(project: Path) -> None:
    [node] = (await stored_objects(project)).find(Node)
    assert node.description.dns_servers == ("192.168.231.53",)


@pytest.mark.parametrize("release", RELEASES[5:6], ids=lambda path: path.name)
async def test_the_size_of_a_service_can_be_read(project: Path) -> None:
    """Only release 0.6.0 stores sizes."""
    view = await stored_objects(project)
    [size] = view.find(ServiceSize)
    assert view.get(Service, size.id).spec.name == "large"
    assert (size.peak, size.start_peak, size.is_settled) == (64 << 20, 64 << 20, False)


@pytest.mark.parametrize("release", RELEASES[4:], ids=lambda path: path.name)
async def test_incidents_can_be_read(release: Path, project: Path) -> None:
    detail = "exited with code 137" if release in RELEASES[5:] else "task: non-zero exit (137)"
    incidents = (await stored_objects(project)).find(Incident)
    assert {(incident.stack, incident.kind, incident.detail) for incident in incidents} == {
        ("site", IncidentKind.TASK_FAILED, detail),
        ("site", IncidentKind.NO_TASK, ""),
    }


@pytest.mark.parametrize("release", RELEASES[4:], ids=lambda path: path.name)
async def test_the_paths_and_files_of_each_deployment_can_be_read(project: Path) -> None:
    view = await stored_objects(project)
    [stack] = view.find(Stack)
    decisions = decode_mount_decisions(stack.spec.labels)
    assert (decisions["./app.conf"].kind, decisions["./uploads"].source) == ("copy", "site_uploads")
    uploads = {}
    for deployment in view.find(Deployment):
        spec = contents.rollback_spec(view, deployment)
        secrets = {secret.name: secret.data for secret in spec.secrets}
        _, mount = project_mounts.from_spec(spec.services[0].task_template.container_spec)
        archive = project_mounts.unpack([secrets[name] for name in mount.secrets])
        uploads[deployment.number] = {file.path: file.data for file in archive}
    first = {"logo.txt": b"a logo", "terms/en.txt": b"the terms"}
    later = first | {"invoice.txt": b"an invoice"}
    assert uploads == {1: first, 2: later, 3: later}


@pytest.mark.parametrize("release", RELEASES[4:], ids=lambda path: path.name)
def test_marked_files_get_edits_and_the_applications_files_stay(
    release: Path, project: Path
) -> None:
    volume = project / "volumes/site_uploads/_data"
    record = volume.with_name("project-files.json")
    assert record.exists() == (release in RELEASES[5:])
    wrong_marks = [] if release in RELEASES[5:] else ["user.shoal.project"]
    assert os.listxattr(volume / "invoice.txt") == wrong_marks
    edited = [
        project_mounts.ProjectFile("logo.txt", b"a new logo"),
        project_mounts.ProjectFile("photo.txt", b"another photo"),
        project_mounts.ProjectFile("terms/en.txt", b"new terms"),
    ]
    project_file_sync.sync(volume, "", edited, (0, 0), record=record)
    assert {name: (volume / name).read_text() for name in files(volume)} == {
        "logo.txt": "a new logo",
        "terms/en.txt": "new terms",
        "invoice.txt": "an invoice",
        "photo.txt": "a photo",
    }


@pytest.fixture(params=RELEASES[6:], ids=lambda path: path.name)
def tenant(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return the state directory of a manager on which a role has built the stack `books`."""
    unpack(request.param / "tenant.tar.xz", tmp_path)
    return tmp_path / "state"


async def test_a_kept_anonymous_volume_can_be_read(tenant: Path) -> None:
    view = await stored_objects(tenant)
    [service] = view.find(Service, name="books_app")
    [volume] = service.anonymous_volumes
    assert (volume.target, volume.name) == ("/store", "books_app-store")
    assert volume_record(view, volume.name).anonymous_path == "/store"
    task = view.find(Task, service_id=service.id)[-1]
    assert task.keeps_volumes
    assert anonymous_volumes.given_names(task.spec.container_spec) == {"/store": volume.name}


async def test_the_files_that_a_task_has_inherited_can_be_read(
    tenant: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The record names the inode of the layer, which an archive does not keep.
    [record] = [tenant / name for name in files(tenant) if name.endswith(f"/{INHERITED}")]
    assert record.read_text().isdecimal()
    record.write_text(str(record.with_name("upper").stat().st_ino))
    async with opened_engine(tenant, monkeypatch) as engine:
        container = engine.find(record.parent.name)
        assert await engine.handover.has_inherited(container)
        volume = engine.volumes.path(reported_volumes(container)["/store"])
    assert (volume / "ledger").read_text() == "an entry"
    assert (record.parent / "upper/notes").read_text() == "a note"


async def test_the_last_build_and_its_tenant_can_be_read(tenant: Path) -> None:
    view = await stored_objects(tenant)
    [access] = view.find(Access)
    [service] = view.find(Service, name="books_app")
    caller = Caller(name=access.name, via="access", role=access.role, stacks=access.stacks)
    last_builds = LastBuilds(tenant / "builds/last-builds.json")
    last_builds.open()
    images = ImageService(DaemonConfig(state_dir=tenant))
    await images.open()
    try:
        last_builds.forget_removed(images.records())
        steps = {step.key for step in images.build_cache}
        image = load_from_store(images, service.spec.task_template.container_spec.image)
    finally:
        await images.close()
    [cache_mount] = os.listdir(tenant / "builds/mounts")
    assert len(steps) == 4
    assert last_builds.used_keys() == {cache_mount, *steps}
    assert image_owner.is_trusted(image, caller.tenant_key)
    assert not image_owner.is_trusted(image, "")


async def test_the_rights_approvals_and_build_arguments_of_a_role_can_be_read(tenant: Path) -> None:
    view = await stored_objects(tenant)
    [access] = view.find(Access)
    [stack] = view.find(Stack, name="books")
    [approval] = stack.inputs.approvals
    assert approval.env_from == access.env_from == ("staging",)
    assert approval.items == ("options", "variable EDITION")
    assert stack.inputs.build_variables == ("EDITION",)
    assert "build argument EDITION" in stack.inputs.build_digests["app"]


async def test_the_options_of_a_single_route_can_be_read(tenant: Path) -> None:
    [service] = (await stored_objects(tenant)).find(Service, name="portal")
    labels = extensions.parse_labels(service.spec)
    public, admin = (labels.options.of(route.group).settings for route in labels.routes)
    assert (public.allow, public.rate_limit.requests) == ((), 300)
    assert (admin.allow, admin.rate_limit) == (("192.0.2.0/24",), None)


async def test_the_variables_of_a_removed_stack_can_be_read(tenant: Path) -> None:
    [stack] = [stack for stack in (await stored_objects(tenant)).find(Stack) if stack.leftover]
    values = {
        line.name: line.text for file in stack.leftover.inputs.files for line in file.variables
    }
    assert values == {"COLOR": "blue", "TOKEN": "a token"}
    assert stack.leftover.readers == ("user:root",)
