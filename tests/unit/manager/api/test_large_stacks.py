"""Tests that the work for a stack grows no faster than the stack, and the search for cycles."""

import random

import pytest

from common.errors import Invalid
from common.model.service import Service
from common.model.stack import StackSpec
from common.model.task import PortConfig
from manager.orchestrator import dependencies
from tests.support import build
from tests.support.steps import steps
from tests.unit.manager.api.conftest import World


def service(name: str, *needs: str, port: int = 0) -> Service:
    ports = (PortConfig(target_port=80, published_port=port),) if port else ()
    labels = {"shoal.depends_on": ",".join(needs)} if needs else None
    return build.service(name, ports=ports, labels=labels)


def chain(stack: str, size: int, port: int) -> StackSpec:
    each = (service(f"{stack}{n}", f"{stack}{n - 1}", port=port + n) for n in range(size))
    return StackSpec(name=stack, services=tuple(one.spec for one in each))


async def test_a_stack_takes_steps_in_proportion_to_its_size(world: World) -> None:
    counts = []
    for name, size in (("a", 25), ("b", 200)):
        with steps() as counter:
            await world.api.stacks.deploy(chain(name, size, 10_000 + size))
        counts.append(counter.count / size)
    assert counts[1] < 1.2 * counts[0]


async def test_the_error_for_a_long_cycle_is_short(world: World) -> None:
    ring = tuple(service(f"s{n}", f"s{(n + 1) % 1100}").spec for n in range(1100))
    with pytest.raises(Invalid, match=r"^depends_on: s0 -> s1 .{,80} … -> s1099 -> s0 is a cycle"):
        await world.api.stacks.deploy(StackSpec(name="s", services=ring))


async def test_exactly_the_services_that_reach_themselves_are_refused(world: World) -> None:
    rng = random.Random(1)
    for run in range(150):
        names = [f"r{run}x{n}" for n in range(7)]
        needs = {name: rng.sample(names, rng.choice((0, 1, 1, 2))) for name in names}
        await world.put(*(service(name, *needed) for name, needed in needs.items()))
        reach = {name: set(needed) for name, needed in needs.items()}
        for _ in names:
            reach = {name: set().union(near, *map(reach.get, near)) for name, near in reach.items()}
        view, own = world.store.view(), rng.sample(names, rng.randint(1, 3))
        services = [view.find(Service, name=name)[0] for name in own]
        if any(name in reach[name] for name in own):
            with pytest.raises(Invalid, match="is a cycle"):
                dependencies.check_no_cycles(view, services)
        else:
            dependencies.check_no_cycles(view, services)
