"""Tests what the audit log records about restricted callers, and what it shows them."""

import json
from types import SimpleNamespace

from manager.audit.pages import append_reported
from tests.unit.node.api.access.conftest import PASSWORD, service


async def test_a_role_sees_the_records_of_its_stacks_and_learns_nothing_of_others(api):
    sent = []
    api.daemon.swarm.member = SimpleNamespace(audit=SimpleNamespace(add=sent.append))
    rival = await api.admin("GET", "/services/rival_web")
    bind = [{"Type": "bind", "Source": "/", "Target": "/host"}]
    assert (await api.deploy(service()))[0] == 201
    assert (await api.call("view", "DELETE", "/services/shop_web"))[0] == 403
    assert (await api.call("deploy", "DELETE", "/services/rival_web"))[0] == 404
    assert (await api.deploy(service(rival["ID"], Mounts=bind)))[0] == 403
    await api.store.update(lambda tx: append_reported(tx, "n1", sent))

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
