"""Tests what deployments need beside their specs: the proxy's ports, logins, and named objects."""

import asyncio

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Forbidden
from common.model.access_control import AccessRole, Caller
from common.model.caller_context import acting_as
from common.model.deployment import DeploymentRequest
from common.model.extension_labels import ROUTE, ROUTE_PASSWORD, ROUTE_TRUSTED, STACK
from common.model.image import RegistryAuth
from common.model.node import Availability
from common.model.proxy_network import PROXY
from common.model.secret import SecretSpec
from common.model.service import EndpointSpec
from common.model.stack import StackSpec
from common.model.task import PortConfig, RestartPolicy
from manager.routes import proxy_service
from tests.support import build
from tests.support.deployment_driver import (
    FOREVER,
    cluster,
)
from tests.support.migrating_stack import (
    service,
    site,
    stack,
    web_follows_its_migration,
)

__all__ = ["cluster", "web_follows_its_migration"]

CI = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("s",))


@pytest.mark.long_matrix
@pytest.mark.parametrize("mode", ["ingress", "host"])
@pytest.mark.parametrize("caller", [None, CI])
async def test_a_rollback_takes_port_80_back_from_the_proxy(cluster, caller, mode):
    port = PortConfig(target_port=80, published_port=80, publish_mode=mode)
    nginx = replace(service("nginx", 1), endpoint_spec=EndpointSpec(ports=(port,)))
    with acting_as(caller):
        await cluster.deploy(replace(stack(1), services=(*stack(1).services, nginx)))
        await cluster.deploy(site(2, web="a.test"), rollback_on_failure=True)
        assert (await cluster.roll_back()).state == "succeeded"
    assert proxy_service.find(cluster.store.view()) is None
    assert (await cluster.roll_back(to=2)).state == "succeeded"
    assert proxy_service.find(cluster.store.view()) is not None


@pytest.mark.parametrize("has_settings", [False, True])
async def test_a_rollback_leaves_a_proxy_with_other_routes_or_settings(cluster, has_settings):
    await cluster.deploy(site(1, web=""))
    await cluster.deploy(site(2, web="a.test"))
    services = cluster.api.services
    proxy = services.get(PROXY)
    if has_settings:
        spec = replace(proxy.spec, labels={ROUTE_TRUSTED: "192.0.2.0/24"})
        await services.update(PROXY, proxy.version.index, spec)
    else:
        await services.create(build.service("blog", labels={ROUTE: "b.test:80"}).spec)
    with pytest.raises(Conflict, match="first remove all routes"):
        await cluster.roll_back()
    assert services.get(PROXY).id == proxy.id


async def test_a_removed_service_comes_back_with_the_last_login_for_its_repository(cluster):
    for version, image in enumerate(("mail", "mail", "other.test/mail"), 1):
        specs = (*stack(version).services, replace(service(image, version), name="s_mail"))
        logins = {"s_mail": RegistryAuth(username="ci", password=str(version))}
        await cluster.deploy(replace(stack(version), services=specs, credentials=logins))
    await cluster.deploy(stack(4))
    await cluster.roll_back(to=1)
    assert [one.auth.password for one in cluster.api.services.get("s_mail").credentials] == ["2"]


async def test_a_role_cannot_replace_what_a_held_service_of_an_admin_will_get(cluster):
    secrets, (db, migrate, web) = cluster.api.secrets, stack(2).services
    await cluster.deploy(stack(1))
    await secrets.create(SecretSpec(name="login", data=b"a:b"))
    web = replace(web, labels=web.labels | {ROUTE: "a.test:80", ROUTE_PASSWORD: "login"})
    cluster.job_s = FOREVER
    await cluster.start(replace(stack(2), services=(db, migrate, web)))
    own = SecretSpec(data=b"c:d", labels={STACK: "s"})
    with acting_as(CI):
        with pytest.raises(Forbidden, match="secret s_key"):
            await secrets.rotate("s_key", own)
        with pytest.raises(Forbidden, match="secret s_login"):
            await secrets.create(replace(own, name="s_login"))
        await secrets.create(replace(own, name="s_other"))
        # Its own deployment ends that of the admin.
        proposal = cluster.api.deployments.prepare(DeploymentRequest(stack=stack(3)))
        await cluster.api.planner.plan(lambda tx: cluster.api.deployments.dry_run(tx, proposal))
        await cluster.start(stack(3))
        await secrets.rotate("s_key", own)


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("image", "ports", "is_started"),
    [("postgres", [], True), ("nginx", [PortConfig(target_port=80)], True), ("seed", [], False)],
)
async def test_a_deployment_starts_a_server_that_has_ended_with_exit_code_0(
    cluster, image, ports, is_started
):
    policy = RestartPolicy(condition="on-failure")
    one = build.service("s_one", image=f"{image}:1", ports=ports, restart=policy)
    spec = StackSpec(name="s", services=(one.spec,))
    await cluster.deploy(spec)
    [task] = cluster.tasks(image)
    await cluster.exit(task, 0)
    await asyncio.sleep(30)
    assert (await cluster.deploy(spec)).state == "succeeded"
    assert bool(cluster.tasks(image)) is is_started


async def test_a_deployment_names_a_paused_node_that_keeps_the_old_global_task(cluster):
    def agents(version):
        agent = build.service("s_agent", image=f"agent:{version}", global_=True)
        return StackSpec(name="s", services=(agent.spec,))

    await cluster.add_workers("w1")
    await cluster.deploy(agents(1))
    await cluster.update_node("w1", availability=Availability.PAUSE)
    assert (await cluster.deploy(agents(1))).state == "succeeded"
    assert "node w1 is paused" in (await cluster.deploy(agents(2))).error
    await cluster.update_node("w1", availability=Availability.ACTIVE)
    await asyncio.sleep(60)
    assert (cluster.serving("agent"), cluster.problems()) == (["agent:2"] * 2, [])
