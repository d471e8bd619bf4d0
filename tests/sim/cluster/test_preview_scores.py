"""Gives a role for previews no way to have production killed for memory by a label."""

from common.model.access_control import Access, AccessRole
from tests.sim.cluster.steps import deploy
from tests.support.cluster.cluster import simulated_cluster

SERVICES = {
    "label": {"image": "app", "deploy": {"labels": {"shoal.stateful": "on"}}},
    "setting": {"image": "app", "oom_score_adj": 1},
    "db": {"image": "postgres:17"},
}


def add_roles(tx):
    for name, env_from in (("pr", ("staging",)), ("shop", ())):
        rights = {"role": AccessRole.DEPLOY, "stacks": (f"{name}-*",), "env_from": env_from}
        tx.put(Access(id=name, name=name, fingerprint=name, expires_at=tx.now, **rights))


async def test_only_the_database_of_a_preview_that_never_expires_keeps_its_score():
    async with simulated_cluster() as cluster:
        await cluster.manager.store.update(add_roles)
        for stack, expected in (("pr-1", [300, 300, 0]), ("shop-eu", [0, 1, 0])):
            await deploy(cluster, stack, SERVICES)
            records = [cluster.running(f"{stack}_{name}")[0].record for name in SERVICES]
            assert [record.host_config.oom_score_adj for record in records] == expected
