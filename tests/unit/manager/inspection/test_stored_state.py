"""Fails if a stack stores something that `stack inspect` neither shows, nor leaves out on purpose.

For a new field, kind of object or label, add a decision to manager/inspection/ and name its kind
in SHOWN. Or say in LEFT_OUT why nobody needs it in order to predict a deployment.
"""

import ast
import datetime as dt
import re
import typing

import msgspec
from msgspec.structs import replace

from common.compose.renamed_volumes import VolumeRename, encode_renames
from common.compose.stack_labels import MountDecision, encode_mount_decisions
from common.model.base import Annotations, Object
from common.model.deployment import Deployment
from common.model.image import RegistryAuth
from common.model.project_mounts import ProjectMount
from common.model.service import (
    AnonymousVolume,
    PullCredentials,
    RouteMaintenance,
    Service,
    ServiceBaseline,
)
from common.model.stack import FileOrigins, Stack, StackExpiry
from common.model.stack_inputs import (
    ContentOptions,
    EnvFile,
    EnvVariable,
    HeldVariable,
    StackInputs,
)
from common.model.volume import VolumeRecord
from manager.deployments.contents import DeploymentContents
from manager.store.tables import KINDS
from tests.support.paths import ROOT
from tests.unit.import_graph import sources
from tests.unit.manager.inspection.project import POSTGRES

# Stored objects, and what is packed into their fields and labels
ROOTS = (
    Stack, Service, ServiceBaseline, RouteMaintenance, Deployment, VolumeRecord,
    DeploymentContents, MountDecision, VolumeRename, ProjectMount,
)  # fmt: skip

# The kind of decision -> what it shows. The fields of a struct in such a field count, too.
SHOWN = {
    "option": """StackInputs.options ContentOptions.files ContentOptions.env_files
        ContentOptions.profiles ContentOptions.build_all ContentOptions.keeps_other_services
        ContentOptions.earlier EarlierFiles.services EarlierFiles.files EarlierFiles.env_files""",
    "variables": """Stack.inputs StackInputs.files StackInputs.project_files StackInputs.shell
        EnvFile.path EnvFile.variables EnvVariable.name EnvVariable.is_pinned EnvVariable.source
        EnvVariable.stored_by""",
    "fixed variable": "StackInputs.fixed",
    "held variables": "StackInputs.held HeldVariable.service HeldVariable.name",
    "build variables": "StackInputs.build_variables",
    "not approved": "StackInputs.untrusted StackInputs.untrusted_paths ContentOptions.is_untrusted",
    "rights of the file": "StackInputs.limited_to",
    "path": """shoal.paths MountDecision.kind MountDecision.source MountDecision.subpath
        MountDecision.node MountDecision.is_file MountDecision.choice MountDecision.stated""",
    "mounted files": """Stack.file_origins FileOrigins.has_git FileOrigins.in_git
        FileOrigins.inherited FileOrigins.senders""",
    "rename": "x-shoal.renamed_volumes VolumeRename.old VolumeRename.source VolumeRename.subpath",
    "key": "x-shoal.untranslated",
    "Docker's socket": "shoal.docker_socket",
    "networks": "x-shoal.attachable",
    "expiry": "Stack.expiry StackExpiry.at StackExpiry.volumes",
    "maintenance": "RouteMaintenance.host RouteMaintenance.stack RouteMaintenance.allow",
    "notes": "Deployment.notes",
    "stateful": "Service.image_env shoal.program",
    "image": "shoal.sources x-shoal.pull_policy x-shoal.pulled_at",
    "replicas": """Service.autoscale AutoscaleStatus.replicas AutoscaleStatus.message
        DeploymentContents.unnumbered DeploymentContents.keep_scale""",
    "writes beside": "shoal.volumes.with",
    "home": "VolumeRecord.home",
    "data version": """VolumeRecord.databases DatabaseFiles.service DatabaseFiles.program
        DatabaseFiles.version DatabaseFiles.distribution""",
    "anonymous volume": """Service.anonymous_volumes AnonymousVolume.target AnonymousVolume.name
        AnonymousVolume.is_mounted AnonymousVolume.is_unwritten VolumeRecord.anonymous_path
        shoal.anonymous""",
    "host name": "Service.hostname",
    "must answer": "ServiceBaseline.answers",
    "registry login": "Service.credentials PullCredentials.repository",
    "last run": "Service.run_skipped",
    "stopped": "Service.stopped_at",
}

# The reason -> what it is for. A struct in such a field is left out as a whole.
LEFT_OUT = {
    "it is a secret, or would confirm a guessed one": """EnvVariable.text PullCredentials.auth
        RouteMaintenance.token StackInputs.build_digests MountDecision.consent
        StackInputs.overruled HeldVariable.text HeldVariable.is_unset""",
    "`stack config` prints the file": """Stack.source StackInputs.template StackInputs.directory
        StackInputs.scopes""",
    "its name, and its labels, which are listed one by one": "Stack.spec",
    "the file states it": """x-shoal.no_network x-shoal.restart_with x-shoal.container_name
        x-shoal.aliases""",
    "it is only in requests": "EnvFile.sources",
    "the stack is removed by then; `stack env ls` lists the variables": """Stack.leftover
        Stack.displaced StackExpiry.is_over Deployment.is_suspended""",
    "`not approved` has its result for the caller": "StackInputs.approvals",
    "it only helps to count the time that `expiry` shows": """StackExpiry.created_at
        StackExpiry.left_s""",
    "it is about single files, which are secrets; `stack plan` names each that is at stake": """
        FileOrigins.checkouts MountDecision.ignored ProjectMount.removed""",
    "it only carries out what `path` or `rename` shows": """shoal.project_mounts MountDecision.parts
        ProjectMount.kind ProjectMount.target ProjectMount.source ProjectMount.read_only
        ProjectMount.secrets ProjectMount.is_extended VolumeRename.is_file""",
    "a volume obeys a choice of --conflict once": "ProjectMount.choices",
    "it only ties a shown value to its files or its replica": """DatabaseFiles.subpath
        DatabaseFiles.directory DatabaseFiles.is_configured DatabaseFiles.generation
        AnonymousVolume.slot HeldVariable.path shoal.renewed""",
    "`service inspect` and `service history` show it": """Service.spec Service.previous_spec
        Service.spec_version Service.previous_spec_version Service.endpoint Service.update_status
        Service.job_status Service.revision Service.revisions AutoscaleStatus.at
        AutoscaleStatus.replicas_before""",
    "it is the state of work in progress": """Service.pending_delete Service.volume_move
        Service.prepared_run""",
    "it is the record of one deployment, for `stack history` and rollbacks": """Deployment.stack
        Deployment.number Deployment.state Deployment.packed Deployment.files Deployment.images
        Deployment.steps Deployment.by Deployment.via Deployment.limited_to Deployment.message
        Deployment.request_id Deployment.rollback_on_failure Deployment.no_compare
        Deployment.rollback_to Deployment.rolled_back_by Deployment.finished_at
        Deployment.failed_at Deployment.error Deployment.failed_task DeploymentContents.stack
        Deployment.left_out DeploymentContents.parts DeploymentContents.author
        Deployment.readers DeploymentContents.at_removal DeploymentContents.image_env_at_removal
        DeploymentContents.carried DeploymentContents.began_at DeploymentContents.is_partial""",
    "it is about a volume's copies, which outlive the stack: see `volume homes`": """
        VolumeRecord.copies VolumeRecord.key VolumeRecord.generation VolumeRecord.latest
        VolumeRecord.is_shared VolumeRecord.together VolumeRecord.moved_from VolumeRecord.owner""",
    "it has a command of its own": """Task Network Secret Config ClusterVolume Certificate Alert
        Incident AuditPage BackupStatus VolumeOutcome""",
    "it belongs to the cluster or a node": """Cluster Node Access AccessRoot AcmeAccount BackupPlan
        ContainerAttachment shoal.upgrade x-shoal.finish_for""",
    "only earlier releases write it": "VolumeHome ServiceSize",
    "it is on a helper job or a container": "shoal.backup.of shoal.run.of shoal.health.late",
    "users set it on a cluster volume": "shoal.volume_id",
    "it is no label": "shoal.invalid shoal.sock shoal.yes",
}


def names(table):
    return [name for text in table.values() for name in text.split()]


def structs_in(annotation):
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
        yield annotation
    for argument in typing.get_args(annotation):
        yield from structs_in(argument)


def fields_of(struct):
    for field in msgspec.structs.fields(struct):
        if not (issubclass(struct, Object) and field.name in Object.__struct_fields__):
            name = f"{struct.__name__}.{field.name}"
            yield name
            for inner in structs_in(field.type) if name not in names(LEFT_OUT) else ():
                yield from fields_of(inner)


def written_labels():
    """Return Shoal's labels in the product, except those that the manual offers to users."""
    texts = {
        node.value
        for package in ("cli", "common", "manager", "node")
        for path in sources(package)
        if "shoal" in (source := path.read_text())  # parsing all files is slow
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
    labels = {text for text in texts if re.fullmatch(r"(x-)?shoal(\.[a-z_]+)+", text)}
    page = (ROOT / "docs/reference/service-labels.md").read_text()
    offered = set(re.findall(r"`(shoal[a-z_.]+)", "".join(re.findall(r"^\|.*?\|", page, re.M))))
    return {label for label in labels - offered if not label.startswith("shoal.route.")}


def test_all_that_a_stack_stores_is_shown_or_left_out_with_a_reason():
    stored = {name for root in ROOTS for name in fields_of(root)}
    stored |= {kind.type.__name__ for kind in KINDS if kind.type not in ROOTS}
    stored |= written_labels()
    listed = names(SHOWN) + names(LEFT_OUT)
    assert stored - set(listed) == set(), __doc__
    assert sorted(listed) == sorted(stored), "remove what is no longer stored, or listed twice"


def store_everything(project):
    """Deploy a stack that has each kind of state. Return the fields whose text is their name."""
    marked = set()

    def mark(name):
        marked.add(name)
        return name

    def marks(name):
        return (mark(name),)

    web = {"image": "web:1", "volumes": ["new:/files"]}
    proxy = {"image": "web:1", "volumes": ["/var/run/docker.sock:/var/run/docker.sock"]}
    project.write(
        {
            "app": POSTGRES,
            "web": web,
            "queue": web | {"environment": ["ROLE=worker"]},
            "proxy": proxy,
        }
    )
    project.deploy("--docker-socket", "m1")
    project.follow("shoal service scale s_web=2")
    project.start_task()
    now = dt.datetime.now(dt.UTC)
    variable = EnvVariable(
        name=mark("EnvVariable.name"),
        text="",
        source=mark("EnvVariable.source"),
        stored_by=f"access:{mark('EnvVariable.stored_by')}",
    )
    plain = (EnvVariable(name="A", text=""),)
    inputs = StackInputs(
        files=(
            EnvFile(path="", variables=(variable, *plain)),
            EnvFile(path=mark("EnvFile.path"), variables=plain),
        ),
        project_files=marks("StackInputs.project_files"),
        shell={mark("StackInputs.shell"): ""},
        fixed={"A": mark("StackInputs.fixed")},
        held=(
            HeldVariable(
                service=mark("HeldVariable.service"), path="", name=mark("HeldVariable.name")
            ),
        ),
        limited_to=marks("StackInputs.limited_to"),
        untrusted=marks("StackInputs.untrusted"),
        untrusted_paths=marks("StackInputs.untrusted_paths"),
        build_variables=marks("StackInputs.build_variables"),
        options=ContentOptions(
            files=marks("ContentOptions.files"),
            env_files=marks("ContentOptions.env_files"),
            profiles=marks("ContentOptions.profiles"),
        ),
    )
    paths = {
        "./a": MountDecision(
            kind="bind", source=mark("MountDecision.source"), node=mark("MountDecision.node")
        ),
        "./b": MountDecision(kind="volume", source="b", subpath=mark("MountDecision.subpath")),
    }
    rename = VolumeRename(
        **{key: mark(f"VolumeRename.{key}") for key in ("old", "source", "subpath")}
    )
    labels = {
        "shoal.paths": encode_mount_decisions(paths),
        "x-shoal.renamed_volumes": encode_renames({"new": rename}),
        "x-shoal.untranslated": mark("x-shoal.untranslated"),
    }
    view = project.team.store.view()
    [stack] = view.find(Stack, name="s")
    [deployment] = view.find(Deployment, stack="s")
    volume = AnonymousVolume(
        target=mark("AnonymousVolume.target"), name=mark("AnonymousVolume.name"), slot=1
    )
    service = project.service()
    login = PullCredentials(repository=mark("PullCredentials.repository"), auth=RegistryAuth())
    objects = [
        replace(
            stack,
            spec=replace(stack.spec, labels=stack.spec.labels | labels),
            inputs=inputs,
            file_origins=FileOrigins(in_git=("./a/file",)),
            expiry=StackExpiry(created_at=now, at=now, volumes=marks("StackExpiry.volumes")),
        ),
        replace(deployment, notes=("digest",)),
        replace(
            service,
            anonymous_volumes=(volume,),
            hostname=mark("Service.hostname"),
            credentials=(login,),
            run_skipped=True,
            stopped_at=dt.datetime(2027, 1, 1, tzinfo=dt.UTC),
        ),
        ServiceBaseline(id=service.id, answers={mark("ServiceBaseline.answers"): now}),
        RouteMaintenance(
            id="m",
            stack="s",
            host=mark("RouteMaintenance.host"),
            allow=marks("RouteMaintenance.allow"),
        ),
    ]
    project.team.update(lambda tx: [tx.put(each) for each in objects])
    return marked


def test_what_is_called_shown_is_printed(project):
    marked = store_everything(project)
    rows = project.rows()
    assert SHOWN.keys() - {row["Kind"] for row in rows} == set()
    assert marked <= set(names(SHOWN))
    for kind, fields in SHOWN.items():
        printed = str([row for row in rows if row["Kind"] == kind])
        assert {
            name for name in marked.intersection(fields.split()) if name not in printed
        } == set()


def test_a_new_field_is_noticed():
    class Newer(Annotations, frozen=True, kw_only=True):
        stack: Stack | None = None

    assert {"Newer.stack", "StackExpiry.at", "EnvVariable.text"} <= set(fields_of(Newer))
