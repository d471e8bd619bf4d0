"""The templates of a service, and those of a stack, share one budget of steps and characters."""

import threading
import tracemalloc
from types import SimpleNamespace as Plain

import pytest
from msgspec.structs import replace

from common.errors import Invalid
from common.model import task_template
from common.model.mounts import Mount
from common.model.node import NodeDescription
from common.model.task import ContainerSpec, TaskSpec
from tests.support import build
from tests.support.finders import fuzz
from tests.unit.node.api.access.conftest import encoded, service
from worker.agent import container_config
from worker.engine.logs import driver_options
from worker.prune_protection import resources_used_by_tasks

MEGA = '{{$a := printf "%999s" ""}}' + "{{$a = print $a $a}}" * 10
LOOP = '{{range printf "%999s" ""}}{{end}}'
HEAVY = {
    "copies": ["A=" + MEGA + "{{$b := print $a 1}}" * 2000],
    "variables": ["A=" + MEGA + "".join(f"{{{{$b{n} := print $a 1}}}}" for n in range(150))],
    "separator": ["A=" + MEGA + "{{join $a" + ' ""' * 99 + "}}"],
    "comparisons": ["A=" + MEGA + "{{if lt $a $a}}{{end}}" * 2000],
    "results": [f'A{n}={{{{printf "%999s" ""}}}}' for n in range(5000)],
    "loops": [f"A{n}={LOOP}" for n in range(100)],
    "words": ["A={{if 0}}" + "{{1}}" * 90_000 + "{{end}}"],
    "pipeline": ['A={{range printf "%999s" ""}}{{1' + " | not" * 5000 + "}}{{end}}"],
    "comments": ["A={{" + "/**/" * 100_000 + "}}"],
}


@pytest.fixture(autouse=True)
def _capped():
    with fuzz.guarded():
        yield


def task_with(**container):
    spec = TaskSpec(container_spec=ContainerSpec(image="web:1", **container))
    return replace(build.task(build.service("web")), spec=spec)


@pytest.mark.long_matrix
@pytest.mark.parametrize("case", HEAVY)
def test_a_node_stops_heavy_templates_with_little_memory(case):
    task = task_with(env=tuple(HEAVY[case]))
    tracemalloc.start()
    try:
        with pytest.raises(Invalid, match="more than"):
            container_config.container_create_args(task, NodeDescription())
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


async def test_a_manager_refuses_them_also_in_a_dry_run(api):
    for case, env in HEAVY.items():
        for query in ("", "?dryRun=1"):
            spec = service(Env=env)
            status, text = await api.call("deploy", "POST", f"/services/create{query}", spec)
            assert (status, "more than" in text) == (400, True), (case, text)


@pytest.mark.real_time
async def test_a_stack_has_one_budget_and_is_checked_apart_from_the_loop(api, monkeypatch):
    threads, check = set(), task_template.check

    def noted(*given, **more):
        threads.add(threading.current_thread())
        check(*given, **more)

    monkeypatch.setattr(task_template, "check", noted)
    services = [service(f"shop_s{n}", Env=["A=" + LOOP * 9]) for n in range(40)]
    config = {"Data": encoded(LOOP * 100), "Templating": {"Name": "golang"}}
    configs = [config | {"Name": f"shop_c{n}"} for n in range(5)]
    assert (await api.deploy(services[0]))[0] == 201
    for parts in ({"Services": services}, {"Configs": configs}):
        body = {"Stack": {"Name": "shop"} | parts}
        status, text = await api.call("deploy", "POST", "/shoal/stacks/shop/deployments", body)
        assert (status, "for all templates of the stack" in text) == (400, True), text
    assert threads
    assert threading.current_thread() not in threads


def test_a_source_that_is_heavy_only_on_a_node_stops_nothing_else():
    source = '{{if ne .Node.Hostname "1"}}' + LOOP + "{{end}}"
    heavy = task_with(mounts=(Mount(type="volume", source=source, target="/v"),))
    other = task_with(mounts=(Mount(type="volume", source="data", target="/v"),))
    with pytest.raises(Invalid, match="for the source of a mount"):
        container_config.container_create_args(heavy, NodeDescription())
    assert resources_used_by_tasks([heavy, other], NodeDescription()).volumes == {"data"}


def test_a_prune_keeps_the_other_volumes_of_a_task_with_a_heavy_source():
    sources = ("first", LOOP, "plain", "of-{{.Node.Hostname}}")
    task = task_with(mounts=tuple(Mount(type="volume", source=s, target="/v") for s in sources))
    assert resources_used_by_tasks([task], NodeDescription(hostname="m1")).volumes == {
        "first",
        "plain",
        "of-m1",
    }


async def test_ordinary_templates_fit(api):
    env = [f"A{n}={{{{.Service.Name}}}}-{{{{.Task.Slot}}}}" for n in range(500)]
    assert (await api.deploy(service(Env=env)))[0] == 201


def test_the_expression_of_a_log_option_cannot_stop_a_node():
    def chosen(pattern, *env):
        host = Plain(log_config=Plain(config={"env-regex": pattern}))
        return driver_options.label_env_attributes(
            Plain(host_config=host, config=Plain(labels={}, env=env))
        )

    assert chosen("^(a+)+$", "a" * 60 + "b=1", "aa=2") == {"aa": "2"}
    assert chosen("(a*)*b", *(f"{'a' * 60}{n}b=1" for n in range(5000))) == {}
