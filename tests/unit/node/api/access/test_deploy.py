"""The role `deploy` changes its own stack, and reaches neither a host nor another stack."""

import base64
import json
import random

import pytest
from msgspec.structs import replace

from common.errors import Forbidden
from common.model.extension_labels import STACK
from common.model.node import NodeDescription
from common.model.service import Service
from tests.support import build
from tests.unit.node.api.access.conftest import encoded, service, stack
from tests.unit.node.api.access.spec_parts import AS_BIND, BIND, on, secret, spec_of, volume
from worker.agent import container_config
from worker.runtime import capabilities

NODE = NodeDescription(service_rights=("devices", "privileged"))
DIGEST = "sha256:" + "a" * 64


def time_zone(**more):
    mount = {"Type": "bind", "Source": "/etc/localtime", "Target": "/etc/localtime"}
    return {"Mounts": [mount | {"ReadOnly": True} | more]}


# Parts of a spec, each with words of its refusal
ESCAPES = [
    (BIND, "bind mount of /"),
    (volume("shop_x", DriverConfig=AS_BIND), "options for volume shop_x"),
    (volume("shop_host"), "has a driver or options"),
    (volume("rival_data"), "not one of stack shop"),
    (volume("shop_lent"), "not one of stack shop"),
    (volume("shop_loose"), "not one of stack shop"),
    (volume("later_data"), "begin its name with shop_"),
    (volume("pgdata"), "begin its name with shop_"),
    ({"labels": {"shoal.api": "admin"}}, "the role admin"),
    ({"labels": {"shoal.api": "discover"}}, "a role for all stacks"),
    ({"labels": {"shoal.api": "view", "shoal.api.stacks": "rival"}}, "a role for stack rival"),
    ({"task": {"LogDriver": {"Options": {"syslog-address": "unix:///x"}}}}, "syslog-address"),
    (volume("shop_x", Labels={STACK: "rival"}), "for stack rival"),
    (volume('{{"rival"}}_data'), "begin its name with shop_"),
    (volume('shop_{{"host"}}'), "has a driver or options"),
    ({"CapabilityAdd": ["CAP_SYS_ADMIN"]}, "CapabilityAdd"),
    ({"CapabilityAdd": ["ALL"]}, "capability ALL"),
    ({"Ulimits": [{"Name": "rtprio", "Soft": 0, "Hard": 9}]}, "ulimit rtprio"),
    (volume("shop_x", Labels={"shoal.later": "on"}), "VolumeOptions.Labels.shoal.later"),
    (time_zone(ReadOnly=False), "not read-only"),
    (time_zone(Source="/etc/localtime/../shadow"), "bind mount of /etc/localtime/"),
    (time_zone(BindOptions={"CreateMountpoint": True}), "BindOptions.CreateMountpoint"),
    ({"Privileges": {"Seccomp": {"Mode": "unconfined"}}}, "Privileges.Seccomp"),
    ({"Privileges": {"AppArmor": {"Mode": "disabled"}}}, "Privileges.AppArmor"),
    ({"OomScoreAdj": -1000}, "OomScoreAdj"),
    ({"Labels": {STACK: "rival"}}, "container label"),
    ({"Image": "abc123"}, "by its id"),
    ({"Image": f"shoal.invalid/rival_web:latest@{DIGEST}"}, "No such image"),
    ({"Image": f"shoal.invalid/shop_new:latest@{DIGEST}"}, "No such image"),
    ({"labels": {"shoal.privileged": "on"}}, "shoal.privileged"),
    ({"labels": {"shoal.devices": "/dev/sda"}}, "shoal.devices"),
    ({"labels": {"shoal.apart": "rival_web"}}, "not found"),
    ({"labels": {"shoal.route": "rival.test/admin:80"}}, "in use by another service"),
    ({"labels": {"shoal.route": "a.test:80", "shoal.route.redirect": "rival.test"}}, "in use by"),
    ({"labels": {"shoal.route": "a.test:80", "shoal.route.password": "rival_key"}}, "not found"),
    ({"labels": {"shoal.route": "x=rival.test/admin:80"}}, "in use by another service"),
    ({"labels": {"shoal.route": "x=a.test:80", "shoal.route.x.redirect": "rival.test"}}, "in use"),
    ({"labels": {"shoal.route": "x=a.test:80", "shoal.route.x.cert": "rival_key"}}, "not found"),
    ({"task": {"LogDriver": {"Name": "syslog"}}}, "log driver syslog"),
    (on("host"), "network host"),
    (on("bridge"), "network bridge"),
    (on("rival_net"), "network rival_net not found"),
    (secret("rival_key"), "rival_key not found"),
    ({"name": "rival_db"}, "looks like one of another stack"),
    ({"name": "shoal-x"}, "begin the name differently"),
    ({"stack": "rival"}, "may only deploy stack shop"),
    ({"stack": ""}, "may only deploy stack shop"),
]
HARMLESS = [
    volume("shop_data"), volume("shop_fresh"), volume("shop_db-{{.Task.Slot}}"), volume(""),
    {"labels": {"shoal.api": "deploy"}}, {"task": {"LogDriver": {"Options": {"max-size": "1m"}}}},
    on("shop_net"), secret("shop_key"), {"Env": ["A=b"], "User": "0"},
    {"Mounts": [{"Type": "tmpfs", "Target": "/tmp"}]}, {"Sysctls": {"net.core.somaxconn": "1024"}},
    {"Privileges": {"CredentialSpec": None, "SELinuxContext": None, "NoNewPrivileges": False}},
    {"labels": {
        "shoal.route": "a.test/a:80,*.a.test:80", "shoal.route.redirect": "b.test",
        "shoal.route.strip": "on", "shoal.route.password": "key", "shoal.route.timeout": "1h",
    }},
    {"labels": {
        "shoal.route": "c.test:80,x=c.test/x:80", "shoal.route.password": "key",
        "shoal.route.x.password": "off", "shoal.route.x.protocol": "grpc",
    }},
    {"CapabilityDrop": ["ALL"], "CapabilityAdd": ["CAP_NET_BIND_SERVICE", "chown"]},
    time_zone(), {"Sysctls": {"kernel.shmmax": "1000000", "fs.mqueue.msg_max": "20"}},
    {"task": {"LogDriver": {"Options": {"labels": "tier", "env": "ZONE"}}}},
    {"task": {"LogDriver": {"Name": "journald", "Options": {"tag": "{{.Name}}"}}}},
    {"Ulimits": [{"Name": "nofile", "Soft": 9, "Hard": 9}, {"Name": "nice", "Soft": 0, "Hard": 0}]},
    {"labels": {"shoal.depends_on": "web"}}, {"CapabilityDrop": ["ALL"]},
]  # fmt: skip


async def test_each_escape_is_refused_for_a_new_service_an_update_and_a_stack(api):
    old = spec_of(api, "shop_web")
    for part, words in ESCAPES:
        spec = service(**part)
        answers = [await api.deploy(spec)]
        if "name" not in part:
            spec = service("shop_web", **part)
            answers.append(
                await api.update("deploy", "shop_web", lambda s, new=spec: s.update(new))
            )
        if not part.keys() & {"stack", "Labels"}:  # a stack sets these labels itself
            body = stack("shop") | {"Services": [service(**part)]}
            answers.append(await api.call("deploy", "POST", "/shoal/stacks/shop", body))
        for status, text in answers:
            assert status in (400, 403, 404, 409), (part, text)
            assert words in text, (part, text)
        assert spec_of(api, "shop_web") == old
        assert api.store.view().count(Service) == 4


async def test_harmless_specs_are_accepted(api):
    for part in HARMLESS:
        status, text = await api.deploy(service(**part))
        assert status == 201, (part, text)
        assert (await api.call("deploy", "DELETE", "/services/shop_new"))[0] == 200


@pytest.mark.parametrize("seed", range(3))
async def test_no_accepted_spec_gives_a_container_anything_of_the_host_or_of_others(api, seed):
    """The oracle is the container that an agent would create."""
    rng, accepted = random.Random(seed), 0
    parts = HARMLESS * 5 + [part for part, _ in ESCAPES]
    for number in range(60):
        chosen = {"name": f"shop_s{number}"}
        for part in rng.sample(parts, rng.randint(1, 4)):
            chosen |= part
        status, text = await api.deploy(service(**chosen))
        assert status < 500, text
        if status == 201:
            accepted += 1
            spec = spec_of(api, chosen["name"])
            task = replace(build.task(Service(id="s", spec=spec)), service_annotations=spec)
            host = container_config.container_create_args(task, NODE).body.host_config
            assert not any((host.privileged, host.devices, host.binds)), chosen
            granted = capabilities.container_capabilities(host.cap_add or (), host.cap_drop or ())
            assert set(granted) <= set(capabilities.DEFAULT), chosen
            assert not any("unconfined" in one for one in host.security_opt or ()), chosen
            assert host.network_mode not in ("host", "bridge"), chosen
            for mount in host.mounts or ():
                if (mount.source, mount.read_only) == ("/etc/localtime", True):
                    continue
                assert mount.type in ("volume", "tmpfs"), chosen
                if mount.source:
                    assert mount.source in ("shop_data", "shop_fresh", "shop_db-1")
                    assert mount.volume_options.labels[STACK] == "shop"
                    assert mount.volume_options.driver_config is None
    assert accepted > 10


async def test_a_first_route_creates_the_proxy_and_a_stack_can_be_removed(api):
    await api.admin("DELETE", "/shoal/stacks/rival")
    assert (await api.call("deploy", "DELETE", "/shoal/stacks/shop"))[0] == 200
    await api.admin("DELETE", "/services/shoal-proxy")
    assert (await api.call("deploy", "POST", "/shoal/stacks/shop", stack("shop")))[0] == 200
    assert spec_of(api, "shoal-proxy") is not None
    assert (await api.call("deploy", "DELETE", "/services/shoal-proxy"))[0] == 404


async def test_an_admins_service_in_the_stack_can_be_scaled_but_not_taken_over(api):
    await api.admin("POST", "/services/create", service("shop_agent", **BIND, **secret("shop_key")))

    def image(spec):
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = "evil:1"

    def scale(spec):
        spec["Mode"] = {"Replicated": {"Replicas": 2}}

    def unbind(spec):
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = []

    assert (await api.update("deploy", "shop_agent", image))[0] == 403
    version = {"Name": "shop_key", "Labels": {STACK: "shop"}, "Data": encoded("new")}
    assert (await api.call("deploy", "POST", "/secrets/shop_key/versions", version))[0] == 403
    assert (await api.update("deploy", "shop_agent", scale))[0] == 200
    assert (await api.update("deploy", "shop_agent", unbind))[0] == 403
    assert (await api.update("admin", "shop_agent", unbind))[0] == 200
    assert (await api.update("deploy", "shop_agent", len, "&rollback=previous"))[0] == 403


@pytest.mark.parametrize("query", ["dryRun=1", "dryRun=1&checkOnly=1"])
async def test_the_plan_of_a_rollback_does_not_show_that_another_stack_exists(api, query):
    status, text = await api.call("deploy", "POST", f"/shoal/stacks/rival/rollback?{query}", {})
    unknown = await api.call("deploy", "POST", f"/shoal/stacks/other/rollback?{query}", {})
    assert status >= 400
    assert (status, text.replace("rival", "other")) == unknown


async def test_exec_needs_a_container_that_the_caller_could_have_deployed(api):
    path, command = "/services/shop_web/exec", {"Cmd": ["sh"]}
    assert (await api.call("deploy", "POST", path, command))[0] == 201
    assert (await api.call("deploy", "POST", path, command | {"Privileged": True}))[0] == 403
    foreign = await api.admin("POST", "/services/rival_web/exec", command)
    assert (await api.call("deploy", "GET", f"/shoal/exec/{foreign['Id']}/json"))[0] == 404
    assert (await api.call("deploy", "POST", f"/shoal/exec/{foreign['Id']}/start", {}))[0] == 404
    await api.update(
        "admin", "shop_web", lambda spec: spec["Labels"].update({"shoal.privileged": "on"})
    )
    for path in ("/services/shop_web/exec", "/containers/shop_web.1.shoptask/exec"):
        status, text = await api.call("deploy", "POST", path, command)
        assert (status, "shoal.privileged" in text) == (403, True)


async def test_objects_that_are_open_to_a_stack_can_be_used_but_not_changed(api):
    labels = {STACK: "rival", "shoal.open_to": "blog, shop"}
    await api.admin(
        "POST", "/networks/create", {"Name": "front", "Driver": "overlay", "Labels": labels}
    )
    assert (await api.deploy(service(**on("front"))))[0] == 201
    await api.admin("DELETE", "/services/shop_new")
    assert (await api.call("deploy", "DELETE", "/networks/front"))[0] == 403


@pytest.mark.parametrize(
    "more", [{"Driver": "bridge"}, {"Driver": "macvlan", "Scope": "swarm"}, {"Labels": {}}]
)
async def test_networks_are_overlays_of_the_stack(api, more):
    spec = {"Name": "shop_back", "Driver": "overlay", "Labels": {STACK: "shop"}} | more
    assert (await api.call("deploy", "POST", "/networks/create", spec))[0] in (400, 403)
    assert "shop_back" not in json.dumps(await api.admin("GET", "/networks"))


async def test_an_image_that_another_stack_has_pulled_needs_its_registry(api, monkeypatch):
    def login(password):
        text = json.dumps({"username": "u", "password": password})
        return {"X-Registry-Auth": base64.urlsafe_b64encode(text.encode()).decode()}

    async def resolve(_, auth):
        if auth is None or auth.password != "right":
            raise Forbidden("pull access denied")

    monkeypatch.setattr(api.daemon.images, "resolve", resolve)
    private = {"Image": "registry.test/private:1"}
    await api.admin(
        "POST", "/services/create", service("rival_x", "rival", **private), headers=login("x")
    )
    for headers in ({}, login("wrong")):
        status, text = await api.deploy(service(**private), headers=headers)
        assert (status, "pull access denied" in text) == (403, True)
    version = (await api.admin("GET", "/services/shop_web"))["Version"]["Index"]
    for path, spec in (
        ("/services/create?dryRun=1", service(**private)),
        (f"/services/shop_web/update?dryRun=1&version={version}", service("shop_web", **private)),
    ):
        assert (await api.call("deploy", "POST", path, spec, headers=login("wrong")))[0] == 403
        assert (await api.call("deploy", "POST", path, spec, headers=login("right")))[0] == 200
    assert (await api.deploy(service(**private), headers=login("right")))[0] == 201


async def test_the_job_that_backs_up_another_stack_cannot_be_changed(api):
    job = service("restic") | {"Mode": {"ReplicatedJob": {}}}
    await api.admin("POST", "/services/create", job)
    backup = {"shoal.backup": "0 3 * * *", "shoal.backup.by": "restic"}
    await api.update("admin", "rival_web", lambda spec: spec["Labels"].update(backup))
    status, text = await api.update("deploy", "restic", lambda spec: spec["Labels"].update(a="b"))
    assert (status, "backs up another stack" in text) == (403, True)


async def test_a_job_of_the_stack_cannot_stand_in_for_a_foreign_one(api):
    def job(name, stack):
        return service(name, stack) | {"Mode": {"ReplicatedJob": {}}}

    def back_up(spec):
        spec["Labels"].update({"shoal.backup": "0 3 * * *", "shoal.backup.by": "restic"})

    await api.admin("POST", "/services/create", job("restic", "rival"))
    assert (await api.deploy(service("shop_restic")))[0] == 201  # no job, so the label skips it
    assert (await api.update("deploy", "shop_web", back_up))[0] == 404
    await api.admin("DELETE", "/services/shop_restic")
    assert (await api.deploy(job("shop_restic", "shop")))[0] == 201
    assert (await api.update("deploy", "shop_web", back_up))[0] == 200
    assert (await api.call("deploy", "DELETE", "/services/shop_restic"))[0] == 404
    assert (await api.call("deploy", "DELETE", "/shoal/stacks/shop"))[0] == 200


async def test_a_secret_with_a_driver_keeps_its_labels(api):
    spec = {"Name": "shop_vault", "Labels": {STACK: "shop"}, "Driver": {"Name": "vault"}}
    assert (await api.call("deploy", "POST", "/secrets/create", spec))[0] == 403
    await api.admin("POST", "/secrets/create", spec)
    version = (await api.admin("GET", "/secrets/shop_vault"))["Version"]["Index"]
    spec["Labels"]["path"] = "root"
    path = f"/secrets/shop_vault/update?version={version}"
    assert (await api.call("deploy", "POST", path, spec))[0] == 403


async def test_errors_name_no_service_of_another_stack(api):
    port = {"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}}
    await api.admin("POST", "/services/create", service("rival_x", "rival") | port)
    for spec in (service() | port, service(**on("rivl_net")), service(**secret("rivl_key"))):
        status, text = await api.deploy(spec)
        assert status >= 400
        assert "rival" not in text
    subnet = {"Driver": "overlay", "IPAM": {"Config": [{"Subnet": "10.9.0.0/24"}]}}
    await api.admin("POST", "/networks/create", subnet | {"Name": "rival_b"})
    own = subnet | {"Name": "shop_b", "Labels": {STACK: "shop"}}
    status, text = await api.call("deploy", "POST", "/networks/create", own)
    assert (status >= 400, "rival" in text) == (True, False)
