"""No error names an object of another stack, or tells it from a missing one."""

from common.model.extension_labels import STACK
from tests.unit.node.api.access.conftest import encoded, service, stack
from tests.unit.node.api.access.spec_parts import on, secret

OWN = {"Labels": {STACK: "shop"}}
ROUTE = {"shoal.route": "a.test:80"}


def requests(other):
    """Yield the requests that name an object of the stack `other`."""
    config = {"ConfigID": "", "ConfigName": f"{other}_conf", "File": {"Name": "c"}}
    for spec in (
        service(**secret(f"{other}_key")),
        service(Configs=[config]),
        service(**on(f"{other}_net")),
        service(**on(f"{other}_net", f"{other}_net")),
        service(labels=ROUTE | {"shoal.route.cert": f"{other}_key"}),
        service(labels=ROUTE | {"shoal.route.password": f"{other}_key"}),
        service(labels={"shoal.route": "x=a.test:80", "shoal.route.x.password": f"{other}_key"}),
        service(f"{other}_web"),
    ):
        yield "/services/create", spec
        yield "/shoal/stacks/shop/deployments", {"Stack": stack("shop") | {"Services": [spec]}}
    yield "/services/create", service(f"{other}_web", other)
    for kind, spec in {
        "Secrets": {"Name": f"{other}_key", "Data": encoded("x")},
        "Configs": {"Name": f"{other}_conf", "Data": encoded("x")},
        "Networks": {"Name": f"{other}_net", "Driver": "overlay"},
    }.items():
        yield f"/{kind.lower()}/create", spec | OWN
        yield "/shoal/stacks/shop", {"Name": "shop", kind: [spec]}


async def test_an_object_of_another_stack_gets_the_answer_of_a_missing_one(api):
    for hidden, missing in zip(requests("rival"), requests("rivel"), strict=True):
        status, text = await api.call("deploy", "POST", *hidden)
        assert 400 <= status < 500, hidden
        other = await api.call("deploy", "POST", *missing)
        assert (status, text.replace("rival", "rivel")) == other


async def test_no_conflict_names_the_other_stack(api):
    opened = {"Labels": {STACK: "shop", "shoal.open_to": "rival"}}
    await api.admin("POST", "/networks/create", opened | {"Name": "shop_o", "Driver": "overlay"})
    await api.admin("POST", "/secrets/create", opened | {"Name": "shop_o", "Data": encoded("a:b")})
    labels = {"shoal.route": "*.b.test:80", "shoal.route.password": "shop_o"}
    user = service("rival_x", "rival", labels, **on("shop_o"), **secret("shop_o"))
    await api.admin("POST", "/services/create", user)
    for request in (
        ("DELETE", "/networks/shop_o"),
        ("DELETE", "/secrets/shop_o"),
        ("DELETE", "/shoal/stacks/shop"),
        ("POST", "/secrets/shop_o/versions", opened | {"Data": encoded("no password")}),
        ("POST", "/services/create", service(labels={"shoal.route": "a.b.test:80"})),
        ("POST", "/services/create", service(labels={"shoal.route": "*.b.test:80"})),
    ):
        assert "rival" in (await api.call("admin", *request, stacks=("*",)))[1], request
        status, text = await api.call("deploy", *request)
        assert (400 <= status < 500, "rival" in text) == (True, False), text


async def test_an_error_keeps_the_names_that_everybody_knows(api):
    labels = ROUTE | {"shoal.route.trusted": "10.0.0.0/8"}
    assert "set it on the service shoal-proxy" in (await api.deploy(service(labels=labels)))[1]


async def test_a_service_keeps_what_an_admin_has_given_it_of_another_stack(api):
    labels = ROUTE | {"shoal.route.password": "rival_key"}
    given = service("shop_lent", labels=labels, **on("rival_net"), **secret("rival_key"))
    await api.admin("POST", "/services/create", given)
    scale = {"Mode": {"Replicated": {"Replicas": 2}}}
    assert (await api.update("deploy", "shop_lent", lambda spec: spec.update(scale)))[0] == 200


async def test_a_forwarded_request_without_a_caller_is_refused(api):
    async with api.client.delete("/services/shop_web") as answer:
        assert answer.status == 403
    await api.admin("GET", "/services/shop_web")
