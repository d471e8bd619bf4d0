"""Each field and label that a role can write or see is on a list, and what is on none is closed."""

import json

import msgspec
import pytest
from msgspec.structs import replace

from common.model import extension_labels
from common.model.mounts import Mount, TmpfsOptions
from common.model.network import Network
from common.model.node import Node
from common.model.secret import Config, Secret
from common.model.service import Service, ServiceSpec, UpdateStatus
from common.model.stack import Stack
from common.model.task import ContainerSpec, Task, TaskSpec
from manager.access import field_permissions, label_permissions, spec_allow_list
from tests.unit.node.api.access.conftest import PASSWORD, encoded, stack
from worker.engine.exec import ExecConfig
from worker.runtime import capabilities, sysctls

ROOTS = {
    "WRITTEN": (*field_permissions.PARTS, *field_permissions.REQUESTS),
    "VISIBLE": (Service, Task, Network, Secret, Config, Stack, Node),
}


@pytest.mark.parametrize("name", ROOTS)
def test_each_field_at_each_depth_is_on_one_list(name):
    """If this fails, decide in field_permissions.py whether the new field is open or closed."""
    table, waiting, seen = getattr(field_permissions, name), list(ROOTS[name]), set()
    while waiting:
        seen.add(kind := waiting.pop())
        assert kind in table, f"{kind.__name__} is not in {name}"
        allowed, closed = (names.split() for names in table[kind])
        assert sorted(allowed + closed) == sorted(kind.__struct_fields__), kind.__name__
        for one in msgspec.structs.fields(kind):
            if one.name in allowed:
                waiting += field_permissions.nested_model_types(one.type)
            else:
                assert not one.required, f"{kind.__name__}.{one.name} needs a default"
    assert seen == table.keys()


def test_each_field_of_an_exec_is_known():
    """`authorize_exec` refuses privileged.

    It must refuse a new field that reaches the node, too.
    """
    assert " ".join(ExecConfig.__struct_fields__) == (
        "attach_stdin attach_stdout attach_stderr detach_keys tty env cmd privileged user"
        " working_dir console_size detach container"
    )


def test_each_label_is_on_one_list():
    names = {value for name, value in vars(extension_labels).items() if name.isupper()}
    names -= {extension_labels.PREFIX, extension_labels.STACK}
    assert sorted(names) == sorted([*label_permissions.WRITTEN, *label_permissions.OF_ADMINS])


def test_the_lists_have_only_what_a_container_has_to_itself():
    assert {f"CAP_{name}" for name in spec_allow_list.CAPABILITIES} == set(capabilities.DEFAULT)
    assert all(map(sysctls.sysctl_namespace, spec_allow_list.SYSCTLS))


@pytest.fixture
def unlist(monkeypatch):
    """Take a field off a list, so that it is like one that a later release adds."""

    def run(table, kind, name):
        rest = " ".join(one for one in table[kind].open.split() if one != name)
        monkeypatch.setitem(table, kind, field_permissions.FieldPermissions(rest))
        field_permissions._plan.cache_clear()

    yield run
    field_permissions._plan.cache_clear()


def test_a_nested_field_on_no_list_is_refused_also_if_it_is_false(unlist):
    mount = Mount(type="tmpfs", tmpfs_options=TmpfsOptions(mode=1))
    container = ContainerSpec(mounts=(mount,), init=False)
    spec = ServiceSpec(task_template=TaskSpec(container_spec=container))
    assert list(spec_allow_list.service_violations(spec)) == []
    unlist(field_permissions.WRITTEN, TmpfsOptions, "mode")
    unlist(field_permissions.WRITTEN, ContainerSpec, "init")
    assert list(spec_allow_list.service_violations(spec)) == [
        "TaskTemplate.ContainerSpec.Init",
        "TaskTemplate.ContainerSpec.Mounts.TmpfsOptions.Mode",
    ]


async def test_a_label_on_no_list_is_refused_on_each_kind(api):
    given = {"Name": "shop_x", "Labels": {extension_labels.STACK: "shop", "shoal.later": "on"}}
    for path, body in {
        "/networks/create": given | {"Driver": "overlay"},
        "/secrets/create": given | {"Data": encoded("x")},
        "/configs/create": given | {"Data": encoded("x")},
        "/shoal/stacks/shop/deployments": {"Stack": stack("shop") | {"Labels": given["Labels"]}},
    }.items():
        status, text = await api.call("deploy", "POST", path, body)
        assert (status, "Labels.shoal.later" in text) == (403, True), text


async def test_discover_sees_no_text_that_can_quote_a_command(api):
    def plant(tx):
        [web], task = tx.find(Service, name="shop_web"), tx.get(Task, "shoptask")
        given = web.spec.labels | {extension_labels.BACKUP_BEFORE: f"dump -p{PASSWORD}"}
        paused = UpdateStatus(state="paused", message=PASSWORD)
        tx.put(replace(web, spec=replace(web.spec, labels=given), update_status=paused))
        status = replace(task.status, message=PASSWORD, err=f"unhealthy container: {PASSWORD}")
        of_service = replace(task.service_annotations, labels=given)
        tx.put(replace(task, status=status, waits_for=PASSWORD, service_annotations=of_service))

    await api.store.update(plant)
    for path, times in {"/services/shop_web": 2, "/tasks/shoptask": 4}.items():
        assert (await api.call("view", "GET", path))[1].count(PASSWORD) >= times
        status, text = await api.call("discover", "GET", path)
        assert (status, PASSWORD in text, "shoal.route" in text) == (200, False, True)
    assert json.loads(text)["Status"]["State"] == "running"


@pytest.mark.parametrize(
    ("kind", "source", "is_allowed"),
    [("volume", "shop_new", True), ("volume", "blog_data", False), ("bind", "/srv", False)],
)
async def test_a_role_stores_only_paths_that_it_could_mount(api, kind, source, is_allowed):
    given = {"shoal.paths": f'{{"./data": {{"kind": "{kind}", "source": "{source}"}}}}'}
    body = {"Stack": stack("shop") | {"Labels": given}}
    status, text = await api.call("deploy", "POST", "/shoal/stacks/shop/deployments", body)
    assert status < 300 if is_allowed else (status == 403 and source in text), text
