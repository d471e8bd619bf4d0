"""Sends each request of the cluster's port as each kind of caller, to each kind of node."""

import datetime as dt
from pathlib import Path

import aiohttp

from common.crypto import tls
from common.crypto.csr import new_csr
from common.crypto.tls import MANAGER, WORKER, Credentials, Identity
from common.model import audit
from common.model.node import Role
from common.protocol import api_socket, manager_addresses, usage_history
from manager.ca import certificates, revocation
from node.membership.addresses import clone_detection
from node.membership.peer_api import image_replication
from tests.integration.cluster.manager_group import cluster, form_cluster
from tests.support.formation import Machine, machines, until
from tests.support.formats.format_examples import paths

MANAGERS = {"manager"}
NODES = {*MANAGERS, "worker", "demoted"}
OUTDATED = {"expired worker", "expired manager", "early manager"}
ANYBODY = {*NODES, *OUTDATED, "stranger", "foreign manager", "removed worker", "removed manager"}

AT_ALL_NODES = {
    "GET /layers/{digest}": NODES,
    "POST /images/offer": NODES,
    "GET /volumes/{move}": NODES,
    f"POST {clone_detection.PATH}": NODES,
    f"POST {manager_addresses.PATH}": MANAGERS,
    f"GET {usage_history.PATH}": MANAGERS,
}
AT_MANAGERS = {
    "GET /ca/root": ANYBODY,
    "POST /ca/issue": ANYBODY,
    "POST /ca/renew": NODES | OUTDATED,
    "POST /ca/confirm": NODES,
    "POST /ca/abandon": NODES,
    "POST /ca/withdraw": ANYBODY,
    "POST /raft/leave": NODES,
    "POST /node/leave": NODES,
    "POST /node/pause": NODES,
    "POST /node/overlay": NODES,
    f"POST {audit.PATH}": NODES,
    "GET /session": NODES,
    f"GET {api_socket.PATH}": NODES,
    "GET /ping": MANAGERS,
    "POST /raft/join": MANAGERS,
    "POST /raft/read-index": MANAGERS,
    "GET /raft/stream": MANAGERS,
    f"POST {image_replication.PATH}": MANAGERS,
    f"POST {image_replication.NAME_PATH}": MANAGERS,
}
FORWARDED = {"GET /forward/info": MANAGERS, "DELETE /forward/services/web": MANAGERS}
# Refusals of two handlers, which a caller only gets after its certificate was accepted
LATER_REFUSALS = ("only a copy of this node", "task ")


async def callers_of(made: list[Machine]) -> dict[str, Credentials | None]:
    """Form a cluster of a leader, a follower, a worker and a former manager."""
    leader, follower, worker, demoted = made
    await form_cluster([leader, follower, demoted])
    found, now = cluster(leader), dt.datetime.now(dt.UTC)
    await worker.join(found.root_ca.join_token_worker, leader)
    await leader.set_role(demoted.swarm.node_id, Role.WORKER)
    await leader.store.update(
        lambda tx: tx.put(
            revocation.revoke_removed_node(tx.get(type(found), found.id), "gone", now)
        )
    )

    def knows(machine: Machine) -> bool:
        revoked = machine.swarm.member.state.revoked
        return bool(revoked.removed and revoked.demoted)

    await until("all know", lambda: all(map(knows, made[:3])) and not demoted.swarm.is_manager)
    await until("it has no log", lambda: not demoted.swarm.member.state.raft_id)

    def issue(node_id: str, role: str, days: int = -1, cluster_id: str = found.id) -> Credentials:
        root, (key, request) = found.root_ca.certificate.encode(), new_csr()
        identity, at = Identity(node_id, role, cluster_id), now + dt.timedelta(days=days)
        signed = certificates.sign(root, found.root_ca.key.encode(), request, identity, at)
        return Credentials(root=root, certificate=signed, key=key)

    return {
        "stranger": None,
        "manager": issue(follower.swarm.node_id, MANAGER),
        "worker": issue(worker.swarm.node_id, WORKER),
        "demoted": issue(demoted.swarm.node_id, MANAGER),
        "expired worker": issue(worker.swarm.node_id, WORKER, days=-91),
        "expired manager": issue(follower.swarm.node_id, MANAGER, days=-91),
        "early manager": issue(follower.swarm.node_id, MANAGER, days=1),
        "foreign manager": issue(follower.swarm.node_id, MANAGER, cluster_id="another"),
        "removed worker": issue("gone", WORKER),
        "removed manager": issue("gone", MANAGER),
    }


async def admitted(
    machine: Machine, callers: dict[str, Credentials | None], headers: dict[str, str]
) -> dict[str, set[str]]:
    """Return who gets past the guard of each route. The body is no JSON, so nothing changes."""
    found: dict[str, set[str]] = {}
    for name, credentials in callers.items():
        context = tls.client_context(machine.swarm.member.trust.root, credentials)
        context.check_hostname = False
        async with aiohttp.ClientSession(headers=headers) as session:
            for route in AT_ALL_NODES | AT_MANAGERS | FORWARDED:
                method, path = route.format(digest="x", move="x", task="x").split()
                url, body = f"https://{machine.address}{path}", b"{" if method == "POST" else None
                async with session.request(method, url, data=body, ssl=context) as answer:
                    text = await answer.text(errors="replace")
                assert answer.status != 500, (name, route, text)
                is_refused = answer.status in (403, 410) or "this node is not a manager" in text
                if not is_refused or any(words in text for words in LATER_REFUSALS):
                    found.setdefault(route, set()).add(name)
    return found


def test_no_route_is_left_out() -> None:
    assert set(paths()) == set(AT_ALL_NODES | AT_MANAGERS)


async def test_each_route_admits_only_its_callers(tmp_path: Path) -> None:
    async with machines(tmp_path, 4) as made:
        callers, everything = await callers_of(made), AT_ALL_NODES | AT_MANAGERS | FORWARDED
        leader, follower, worker, demoted = made
        assert await admitted(leader, callers, {}) == everything
        assert await admitted(follower, callers, {}) == everything
        assert await admitted(worker, callers, {}) == AT_ALL_NODES
        # A node never revokes its own certificates.
        own = {route: names | {"demoted"} for route, names in AT_ALL_NODES.items()}
        assert await admitted(demoted, callers, {}) == own


async def test_only_managers_can_send_requests_in_the_name_of_another_node(tmp_path: Path) -> None:
    async with machines(tmp_path, 4) as made:
        callers = await callers_of(made)
        leader, _, worker, _ = made
        everything = dict.fromkeys(AT_ALL_NODES | AT_MANAGERS | FORWARDED, MANAGERS)
        named = {"X-Shoal-Identity": f"{leader.swarm.node_id} {MANAGER}"}
        assert await admitted(leader, callers, named) == everything
        assert await admitted(worker, callers, named) == AT_ALL_NODES  # it ignores the header
        del everything["POST /raft/join"]
        named = {"X-Shoal-Identity": f"{worker.swarm.node_id} {WORKER}"}
        assert await admitted(leader, {"manager": callers["manager"]}, named) == everything
