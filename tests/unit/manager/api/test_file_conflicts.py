"""Follows a conflict from a node's report to the flag, and the flag's choice back to the spec."""

import msgspec
import pytest
from msgspec.structs import replace

from cli.project_paths.conflict_choices import apply_conflict_choices
from common.compose.swarm_ignored_keys import DeployedStack
from common.errors import Invalid
from common.model import project_mounts
from common.model.project_mounts import (
    ConflictChoice,
    ProjectFile,
    ProjectMount,
    from_conflict_report,
    pack,
    to_conflict_report,
    unpack,
)
from common.model.secret import SecretSpec
from common.model.service import Service
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, FileTarget, SecretReference, TaskState, TaskStatus
from manager.deployments import file_conflicts
from tests.support import build

MOUNT = ProjectMount(kind="volume", target="/config", source="./config", secrets=("s_conf",))
FILE = ProjectFile("users.yml", b"1")
CHOICE = ConflictChoice("users.yml", "project", "1")


def stack(*choices, file=FILE):
    target = FileTarget(name=f"{project_mounts.ARCHIVES}s_conf")
    container = ContainerSpec(
        image="web:1",
        labels={project_mounts.LABEL: project_mounts.to_label([replace(MOUNT, choices=choices)])},
        secrets=(SecretReference(secret_id="", secret_name="s_conf", file=target),),
    )
    service = build.service("s_web", task=build.task_spec(container_spec=container))
    secret = SecretSpec(name="s_conf", data=pack([file])[0])
    return StackSpec(name="s", services=(service.spec,), secrets=(secret,))


async def run(world, spec, *kept, state=TaskState.RUNNING):
    await world.api.stacks.deploy(spec)
    [service] = world.store.view().all(Service)
    status = TaskStatus(state=state, kept_files=kept)
    await world.put(
        build.node("n", id="n"), replace(build.task(service), node_id="n", status=status)
    )


def carried(world, spec, is_rollback=False):
    spec = file_conflicts.carry_choices(world.store.view(), spec, is_rollback=is_rollback)
    return project_mounts.from_spec(spec.services[0].task_template.container_spec)[0]


@pytest.mark.parametrize("state", [TaskState.RUNNING, TaskState.FAILED])
async def test_a_conflict_is_shown_with_its_flag(world, state):
    await run(world, stack(), "/config/users.yml", state=state)
    [warning] = file_conflicts.warnings(world.store.view(), "s")
    assert "--conflict ./config/users.yml=project" in warning
    assert carried(world, stack(CHOICE)).choices == (CHOICE,)


async def test_a_choice_replaces_tasks_only_once(world):
    await run(world, stack(CHOICE))
    again = replace(CHOICE, id="2")
    assert carried(world, stack()).choices == (CHOICE,)
    assert carried(world, stack(again)).choices == (CHOICE,)
    edited = replace(FILE, data=b"2")
    assert carried(world, stack(file=edited)).choices == ()
    assert carried(world, stack(again, file=edited)).choices == (again,)
    assert carried(world, stack(again, file=edited), is_rollback=True).choices == ()


@pytest.mark.parametrize(
    "file",
    [
        ProjectFile("a/b", b"", link="../c"),
        replace(FILE, owner=(9, 9)),
        ProjectFile("", None, 0o700),
    ],
)
def test_earlier_releases_get_no_archive_that_they_would_misread(file):
    assert unpack(pack([file])) == (file,)
    with pytest.raises(msgspec.DecodeError):
        msgspec.msgpack.decode(pack([file])[0])


def test_a_plain_archive_keeps_its_bytes():
    assert pack([ProjectFile("a", b"1")]) == (b"\x91\x93\xa1a\xc4\x011\xcd\x01\xa4",)


@pytest.mark.parametrize("target", ["b/../..", "b/../c", "a\0", "/" * 1025])
def test_a_link_has_a_plain_target(target):
    with pytest.raises(Invalid, match="use a link within"):
        pack([ProjectFile("a/link", b"", link=target)])


def test_conflicts_without_room_in_the_report_are_counted():
    report = to_conflict_report({"/config": [f"file-{number}" for number in range(500)]})
    *named, rest = from_conflict_report(report, [MOUNT])
    assert len(named) > 100
    assert len(named) + rest.unnamed == 500
    assert file_conflicts.flag_value(rest, "volume") == "./config=volume"


def choices_of(*flags, checks_losses=True):
    single = ProjectMount(kind="volume", target="/single", source="./config/a.yml")
    labels = {project_mounts.LABEL: project_mounts.to_label([MOUNT, single])}
    spec = {"Services": [{"TaskTemplate": {"ContainerSpec": {"Labels": labels}}}]}
    apply_conflict_choices(spec, DeployedStack(checks_losses=checks_losses), flags)
    mounts = project_mounts.from_label(labels[project_mounts.LABEL])
    return [{choice.path: choice.side for choice in mount.choices} for mount in mounts]


def test_the_flag_reaches_each_mount_that_has_the_file():
    assert choices_of("config/b=c=volume") == [{"b=c": "volume"}, {}]
    assert choices_of("./config/=volume") == [{"": "volume"}, {"": "volume"}]
    assert choices_of("./config/a.yml=project", "./config=volume") == [
        {"": "volume", "a.yml": "project"},
        {"": "project"},
    ]


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (["./config/a"], "write PATH=project or PATH=volume"),
        (["./other/a=project"], "in no volume of the project; these are: ./config"),
        (["./config/a=project", "config/a=volume"], "both sides"),
    ],
)
def test_a_bad_flag_is_refused(flags, error):
    with pytest.raises(Invalid, match=error):
        choices_of(*flags)


def test_an_earlier_leader_gets_no_choice():
    with pytest.raises(Invalid, match=r"needs release 0\.6\.0 on the managers"):
        choices_of("./config=volume", checks_losses=False)
