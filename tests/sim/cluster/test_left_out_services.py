"""Tests what a deployment of one service does with the variables and files that others share."""

import pytest

from common.model import project_mounts
from tests.sim.cluster.steps import deploy, deploy_role, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process


@pytest.fixture
async def cluster():
    async with simulated_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("env_file", "entry", "sender"),
    [
        (".env", {"environment": {"URL": "${URL}"}}, {"caller": deploy_role("shop")}),
        ("app.env", {"env_file": "app.env"}, {}),
        (".env", {"env_file": ".env"}, {}),
    ],
)
async def test_a_shared_variable_reaches_only_the_named_services(cluster, env_file, entry, sender):
    file = {name: {"image": f"{name}:1", **entry} for name in ("web", "worker")}

    async def release(words, lines):
        cluster.write({env_file: f"{lines}\nBASE=a\nURL=${{HOST}}:${{PORT:-1}}/${{BASE}}\n"})
        await deploy(cluster, words, file, **sender)

    async def urls_after(command):
        await cluster.shoal(f"stack {command}", **sender)
        return [only_process(cluster, f"shop_{name}").env["URL"] for name in file]

    await release("shop", "HOST=old")
    await release("shop web", "HOST=next")
    await release("shop web", "HOST=new\nPORT=2")
    assert await urls_after("env set shop BASE=b") == ["new:2/b", "old:1/b"]
    decisions = await output_of(cluster, "stack inspect --format json shop")
    assert "worker keeps its earlier HOST, PORT" in decisions
    assert "shoal stack deploy shop worker" in decisions
    assert await urls_after("rollback --keep-env --to 1 shop") == ["new:2/b", "old:1/b"]
    assert await urls_after("env set shop HOST=new") == ["new:2/b", "new:1/b"]
    await release("shop worker", "HOST=new\nPORT=2")
    assert await urls_after("env set shop BASE=c") == ["new:2/c", "new:2/c"]


async def test_a_left_out_service_keeps_its_value_from_the_shell(cluster):
    entry = {"image": "app:1", "environment": {"NAME": "${TAG}-${BASE:-a}"}}
    file = {"web": entry, "worker": entry}
    await deploy(cluster, "shop", file, env={"TAG": "$1"})
    await deploy(cluster, "shop web", file, env={"TAG": "2"})
    await cluster.shoal("stack env set shop BASE=b")
    assert [only_process(cluster, f"shop_{name}").env["NAME"] for name in file] == ["2-b", "$1-b"]


async def test_changed_files_in_nested_paths_of_one_volume_need_both_services(cluster):
    paths = {"web": "./site", "cron": "./site/news"}
    file = {name: {"image": "app:1", "volumes": [f"{paths[name]}:/site"]} for name in paths}
    cluster.write({"site/index.html": "first", "site/news/today.html": "first"})
    await deploy(cluster, "shop", file)
    cluster.write({"site/index.html": "second"})
    await deploy(cluster, "shop web", file)
    cluster.write({"site/news/today.html": "second"})
    assert "add cron to the services" in await deploy(cluster, "shop web", file, code=1)
    assert "add web to the services" in await deploy(cluster, "shop cron", file, code=1)
    await deploy(cluster, "shop web cron", file)


async def test_a_shared_path_that_gains_or_loses_a_part_needs_both_services(cluster, monkeypatch):
    monkeypatch.setattr(project_mounts, "SECRET_BYTES_MAX", 100)
    file = {name: {"image": "app:1", "volumes": ["./conf:/conf:ro"]} for name in ("web", "cron")}
    cluster.write({"conf/rules": "a" * 120})
    await deploy(cluster, "shop", file)
    cluster.write({"conf/rules": "b" * 130})
    await deploy(cluster, "shop web", file)
    for size in (20, 220):
        cluster.write({"conf/rules": "c" * size})
        assert "add cron to the services" in await deploy(cluster, "shop web", file, code=1)
    await deploy(cluster, "shop web cron", file)
