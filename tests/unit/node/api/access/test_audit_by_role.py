"""Tests what the audit log records about restricted callers, and what it shows them."""

import datetime as dt
import json
import ssl
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from aiohttp.test_utils import TestClient, TestServer

from common.errors import Forbidden
from common.model.extension_labels import STACK
from common.model.proxy_network import NETWORK_ID
from manager.access import certificates
from manager.audit.storage import append_from_node
from node.api.app import make_app
from tests.unit.node.api.access.conftest import PASSWORD, service
from tests.unit.node.api.access.spec_parts import on, secret


async def test_a_role_sees_the_records_of_its_stacks_and_learns_nothing_of_others(api):
    sent = []
    api.daemon.swarm.member = SimpleNamespace(audit=SimpleNamespace(add=sent.append))
    rival = await api.admin("GET", "/services/rival_web")
    bind = [{"Type": "bind", "Source": "/", "Target": "/host"}]
    assert (await api.deploy(service()))[0] == 201
    assert (await api.call("view", "DELETE", "/services/shop_web"))[0] == 403
    assert (await api.call("deploy", "DELETE", "/services/rival_web"))[0] == 404
    assert (await api.deploy(service(rival["ID"], Mounts=bind)))[0] == 403
    await api.store.update(lambda tx: append_from_node(tx, "n1", sent))

    refused = await api.admin("GET", "/shoal/audit?refused=true")
    assert [(one["Who"], one["Action"], one["Name"], one["Stack"]) for one in refused] == [
        ("ci", "remove", "shop_web", "shop"),
        ("ci", "remove", "rival_web", ""),
        ("ci", "create", rival["ID"], "shop"),
    ]
    _, text = await api.call("view", "GET", "/shoal/audit")
    assert {"shop_web", "shop_new"} <= {one["Name"] for one in json.loads(text)}
    assert "rival" not in text
    assert PASSWORD not in text
    assert (await api.call("discover", "GET", "/shoal/audit"))[0] == 403


def listed(path, **filters):
    return f"{path}?filters={quote(json.dumps({key: [one] for key, one in filters.items()}))}"


@pytest.fixture
def sent(api):
    records = []
    api.daemon.swarm.member = SimpleNamespace(audit=SimpleNamespace(add=records.append))
    return records


async def test_each_attempt_on_another_stack_is_recorded_for_admins_only(api, sent):
    attempts = [
        ("GET", "/services/rival_web", None, "rival_web"),
        ("GET", "/services/rival_web/logs?stdout=1", None, "rival_web"),
        ("GET", "/secrets/rival_key", None, "rival_key"),
        ("GET", "/networks/rival_net", None, "rival_net"),
        ("GET", "/containers/rival_web.1.rivaltask/json", None, "rival_web.1.rivaltask"),
        ("GET", "/shoal/stacks/rival/deployments", None, "rival"),
        ("GET", "/shoal/problems?service=rival_web", None, "rival_web"),
        ("GET", listed("/services", name="rival_web"), None, "rival_web"),
        ("GET", listed("/tasks", service="rival_web"), None, "rival_web"),
        ("GET", listed("/tasks", label=f"{STACK}=rival"), None, "rival"),
        ("DELETE", "/volumes/rival_data?force=1", None, "rival_data"),
        ("POST", "/services/create", service(**secret("rival_key")), "shop_new"),
        ("POST", "/services/create?dryRun=1", service(**on("rival_net")), "shop_new"),
    ]
    for method, path, body, name in attempts:
        sent.clear()
        await api.call("deploy", method, path, body)
        found = [(one.who, one.refused, one.name.lstrip("/"), one.stack) for one in sent]
        assert found == [("ci", True, name, "")], path


async def test_the_look_ups_of_commands_are_not_recorded(api, sent):
    paths = [
        "/containers/shop_web/json", "/images/shop_web/json", "/networks/shop_web",
        "/volumes/shop_web", "/plugins/shop_web/json", "/tasks/shop_web", "/services/shop_later",
        "/secrets/shop_later", "/shoal/stacks/shop/deployments/99", "/services/shoal-proxy",
        f"/networks/{NETWORK_ID}",
    ]  # fmt: skip
    for path in paths:
        assert (await api.call("deploy", "GET", path))[0] == 404, path
    for path in (listed("/services", name="shoal-proxy"), listed("/tasks", label=f"{STACK}=shop")):
        assert (await api.call("deploy", "GET", path))[0] == 200
    assert (await api.call("deploy", "DELETE", "/services/shop_gone"))[0] == 404
    assert (await api.deploy(service(**secret("shop_typo"))))[0] == 400
    assert sent == []


async def test_a_revoked_certificate_is_recorded_with_its_name(api, sent, tmp_path):
    now = dt.datetime.now(dt.UTC)
    root, end = certificates.create_root_ca(now), now + dt.timedelta(days=1)
    signer = root.certificate, root.key
    issued = {
        ssl.PROTOCOL_TLS_SERVER: certificates.issue_server_cert(*signer, ["127.0.0.1"], now, end),
        ssl.PROTOCOL_TLS_CLIENT: certificates.issue_client_cert(*signer, "ann", now, end),
    }
    server, client = map(ssl.SSLContext, issued)
    for context, one in zip((server, client), issued.values(), strict=True):
        (tmp_path / "pem").write_bytes(one.certificate + one.key)
        context.load_cert_chain(tmp_path / "pem")
        context.load_verify_locations(cadata=root.certificate.decode())
        context.verify_mode = ssl.CERT_REQUIRED

    def authenticate(*_):
        raise Forbidden("this certificate was revoked")

    api.daemon.access = SimpleNamespace(authenticate=authenticate)
    port = TestServer(make_app(api.daemon))
    await port.start_server(ssl=server)
    async with TestClient(port) as ann, ann.get("/services", ssl=client) as answer:
        assert answer.status == 403
    assert [(one.who, one.via, one.refused) for one in sent] == [("ann", "access", True)]


@pytest.mark.parametrize(
    "path", ["/containers/shop_web.1.shoptask/exec", "/shoal/backups/run", "/shoal/backups/check"]
)
async def test_requests_that_name_no_stack_are_recorded_with_it(api, sent, path):
    assert (await api.call("view", "POST", path, {"Cmd": ["sh"]}))[0] == 403
    assert [one.stack for one in sent] == ["shop"]


async def test_a_request_with_a_short_id_is_recorded_for_its_object(api, sent):
    id = (await api.admin("GET", "/services/shop_web"))["ID"]
    await api.call("view", "POST", f"/services/{id[:12]}/exec", {"Cmd": ["sh"]})
    assert [(one.name, one.id, one.stack) for one in sent] == [("shop_web", id, "shop")]
