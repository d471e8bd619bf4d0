"""Checks that settings that every node would refuse are refused at once."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from common.config import DaemonConfig
from common.errors import Invalid, NotSupported
from common.model.node import NodeDescription
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec, LogDriver, ResourceRequirements
from node.api.cluster.spec_validation import check_log_driver
from tests.support import build, seeds
from tests.support.finders import odd_values
from tests.unit.node.api.access.conftest import api as api
from tests.unit.node.api.access.conftest import service
from worker.agent.container_config import container_create_args
from worker.engine.lifecycle import _sandbox_spec
from worker.network.controller import endpoint_planner


def check(spec: ServiceSpec, config: DaemonConfig) -> None:
    check_log_driver(spec.task_template.log_driver, config)


def spec_with_log_driver(driver: str, **options: str) -> ServiceSpec:
    spec = build.service("web").spec
    named = {name.replace("_", "-"): value for name, value in options.items()}
    template = replace(spec.task_template, log_driver=LogDriver(name=driver, options=named))
    return replace(spec, task_template=template)


@pytest.mark.parametrize(
    ("spec", "error", "words"),
    [
        (
            spec_with_log_driver("json-file", max_size="abc"),
            Invalid,
            "log option max-size = 'abc'",
        ),
        (
            spec_with_log_driver("json-file", odd="1"),
            NotSupported,
            "log option 'odd' is not supported",
        ),
        (spec_with_log_driver("gelf"), Invalid, "gelf-address is needed"),
        (spec_with_log_driver("jsonfile"), Invalid, "no log driver named 'jsonfile'"),
    ],
)
def test_invalid_log_options_of_services_are_refused(
    spec: ServiceSpec, error: type[Exception], words: str
) -> None:
    with pytest.raises(error, match=words):
        check(spec, DaemonConfig())


@pytest.mark.parametrize(
    "spec", [spec_with_log_driver("json-file", max_size="10m"), spec_with_log_driver("", odd="1")]
)
def test_valid_log_options_of_services_are_accepted(spec: ServiceSpec) -> None:
    check(spec, DaemonConfig())
    check(build.service("plain").spec, DaemonConfig())


def test_the_settings_of_the_daemon_complete_the_log_options() -> None:
    config = DaemonConfig(log_driver="gelf", log_opts={"gelf-address": "udp://127.0.0.1:12201"})
    check(spec_with_log_driver("gelf", tag="web"), config)


def volume(driver="", **options):
    config = {"DriverConfig": {"Name": driver, "Options": options}}
    return {"Mounts": [{"Source": "data", "Target": "/data", "VolumeOptions": config}]}


async def post(api, path, body):
    return await api.call("admin", "POST", path, body, stacks=("*",))


async def answers(api, **settings):
    """Yield what each entrance says to a dry run with these settings."""
    spec = service("shop_web", **settings)
    stack = {"Name": "shop", "Services": [spec]}
    version = (await api.admin("GET", "/services/shop_web"))["Version"]["Index"]
    yield await post(api, "/services/create?dryRun=1", spec | {"Name": "shop_web2"})
    yield await post(api, f"/services/shop_web/update?dryRun=1&version={version}", spec)
    yield await post(api, "/shoal/stacks/shop?dryRun=1", stack)
    yield await post(api, "/shoal/stacks/shop/deployments?dryRun=1", {"Stack": stack})


BAD_LOG = {"LogDriver": {"Name": "json-file", "Options": {"max-size": "abc"}}}
REFUSED = {
    "max-size": {"task": BAD_LOG},
    "whole machine": {"Sysctls": {"vm.overcommit_memory": "1"}},
    "network=host": {"Sysctls": {"net.a": "1"}, "task": {"Networks": [{"Target": "host"}]}},
    "unknown capability": {"CapabilityAdd": ["NETADMIN"]},
    "Invalid signal": {"StopSignal": "STOPP"},
    "soft limit": {"Ulimits": [{"Name": "nofile", "Soft": 2, "Hard": 1}]},
    "not a host name": {"Hostname": "a b"},
    "ExtraHosts": {"Hosts": ["db.test db"]},
    "an address and a name": {"Hosts": [""]},
    "not an IP address": {"DNSConfig": {"Nameservers": ["dns.test"]}},
    "tmpfs has no Source": {"Mounts": [{"Type": "tmpfs", "Source": "a", "Target": "/a"}]},
    "volume name": {"Mounts": [{"Source": "./data", "Target": "/a"}]},
    "missing required option": volume(type="nfs"),
    "uid or gid": {"Secrets": [{"SecretID": "a", "File": {"Name": "a", "UID": "9" * 12}}]},
}


async def test_every_entrance_refuses_what_no_node_could_run(api):
    for words, settings in REFUSED.items():
        async for status, text in answers(api, **settings):
            assert (status, words in text, "service shop_web" in text) == (400, True, True), text
        assert (await post(api, "/services/create", service("", **settings)))[0] == 400


async def test_what_depends_on_the_node_or_the_image_is_left_to_the_node(api):
    for settings in (
        {"Hostname": '{{index .Node.Labels "rack"}}.x'},
        {"Mounts": [{"Source": "{{.Node.Hostname}}-data", "Target": "/a"}]},
        {"Mounts": [{"Source": "name=a,size=1", "Target": "/a"}]},
        {"CapabilityAdd": ["CAP_CHECKPOINT_RESTORE"], "labels": {"shoal.devices": "/dev/odd"}},
        {"Healthcheck": {"Test": ["true"]}, "Hosts": ["host-gateway node", "::1 six"]},
        {"task": {"LogDriver": {"Options": {"gelf-compression-type": "none"}}}},
        volume("plugin", size="1"),
    ):
        async for status, text in answers(api, **settings):
            assert status == 200, text


async def test_a_stored_service_that_nodes_refuse_can_still_be_changed(api):
    spec = service(StopSignal="STOPP", task=BAD_LOG)
    stored = await api.daemon.manager.api.services.create(msgspec.convert(spec, ServiceSpec))
    spec["Mode"] = {"Replicated": {"Replicas": 0}}
    await api.admin("POST", f"/services/{stored.id}/update?version={stored.version.index}", spec)
    await api.admin("POST", "/shoal/stacks/shop?prune=0", {"Name": "shop", "Services": [spec]})


async def test_the_default_log_driver_of_the_cluster_is_checked(api):
    found = api.daemon.manager.api.cluster.get()
    path = f"/swarm/update?version={found.version.index}"
    status, text = await post(api, path, {"TaskDefaults": BAD_LOG})
    assert (status, "max-size" in text) == (400, True), text


def odd_service(seed):
    rng = random.Random(seed)
    own = odd_values.value(ContainerSpec, rng, 0) | {"Image": "web", "Args": ["sh"]}
    for mount in own.get("Mounts", ()):  # binds and volumes depend on the machine and its plugins
        mount |= {"Type": "tmpfs", "Target": f"/{odd_values.text(rng)}"}
    resources = odd_values.value(ResourceRequirements, rng, 0) if seed % 4 == 0 else None
    return service(f"shop_{seed}", task={"Resources": resources}, **own)


@pytest.mark.real_time
async def test_what_the_manager_accepts_the_engine_accepts(api):
    accepted = 0
    for seed in range(seeds.FIRST, seeds.FIRST + 150):
        spec = odd_service(seed)
        status, text = await post(api, "/services/create", spec)
        assert status != 500, (seed, text)
        if status == 201:
            accepted += 1
            stored = api.daemon.manager.api.services.get(spec["Name"])
            task = build.task(stored, node="n1", spec=stored.spec.task_template)
            body = container_create_args(task, NodeDescription()).body
            id = await api.daemon.engine.create(body, spec["Name"], owner=task.id)
            endpoint_planner.check_sandbox_spec(
                _sandbox_spec(api.daemon.engine._containers.find(id))
            )
    assert accepted > 50
