"""The order in which the deployer looks at running deployments."""

import functools

from common.model.deployment import Deployment, DeploymentRequest
from common.model.stack import StackSpec
from common.readiness_verdict import Verdict, VerdictState
from manager.deployments.deployer import TICK, Deployer
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.unit.manager.api.conftest import World


class NoRoutes:
    def verdict(self, key, service_ids):
        return Verdict(VerdictState.READY)

    def forget(self, id):
        pass


async def test_a_busy_leader_takes_up_a_new_deployment_while_others_wait():
    world = World(memory_store())
    stacks = {"a": 1, "b": 1, "c": 0}  # only the last one has no task to wait for
    for name, replicas in stacks.items():
        spec = StackSpec(
            name=name, services=(build.service(f"{name}_web", replicas=replicas).spec,)
        )
        await world.api.deployments.deploy(
            world.api.deployments.prepare(DeploymentRequest(stack=spec))
        )
    deployer = Deployer(world.api.deployments, NoRoutes())
    deployer.load_state(world.store.view())

    now = LoopClock().now()
    for _ in stacks:
        now += 2 * TICK  # so each deployment is due again before the next pass
        await world.store.update(functools.partial(deployer.reconcile, now=now))

    states = {
        deployment.stack: deployment.state for deployment in world.store.view().all(Deployment)
    }
    assert states == {"a": "running", "b": "running", "c": "succeeded"}
