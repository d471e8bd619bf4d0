"""Forms a cluster of managers that run no containers."""

from common.model.cluster import Cluster
from tests.support.formation import Machine, until


def cluster(machine: Machine) -> Cluster:
    return machine.store.view().find(Cluster)[0]


def voters(machine: Machine) -> int:
    member = machine.swarm.member
    assert member is not None
    assert member.manager is not None
    return sum(not one.learner for one in member.manager.raft.status.members)


async def form_cluster(made: list[Machine]) -> None:
    """Make one cluster, in which all of `made` are managers. The first one creates it."""
    await made[0].init()
    token = cluster(made[0]).root_ca.join_token_manager
    for number, machine in enumerate(made[1:], 2):
        await machine.join(token, made[0])
        assert voters(machine) == number  # the new manager votes as soon as `join` has returned
    await until("all vote", lambda: all(voters(machine) == len(made) for machine in made))
