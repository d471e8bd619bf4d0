"""Tests that no flag of `service update` is ignored in silence, and no count hides a failure."""

import json

import pytest

from cli.commands.services.service_create_update import update
from tests.support.cluster.registry import Program
from tests.unit.manager.diagnosis.cluster import Cluster
from tests.unit.manager.diagnosis.situations import (
    CRASH,
    workers,
)

# Flag -> what it adds, what removes that, and a near miss
VALUES = {
    "label": ("tier=a", "tier", "tier=a"),
    "container-label": ("tier=", "tier", "teir"),
    "env": ("MODE=a", "MODE", "mode"),
    "sysctl": ("net.core.somaxconn=9", "net.core.somaxconn", "net.core"),
    "group": ("audio", "audio", "aud"),
    "ulimit": ("nofile=9", "nofile", "nofile=9"),
    "publish": ("8080:80", "80", "8080"),
    "host": ("db:10.0.0.1", "db", "db:10.0.0.2"),
    "dns": ("10.0.0.53", "10.0.0.53", "10.0.0.5"),
    "dns-search": ("shop.test", "shop.test", "shop"),
    "dns-option": ("ndots:2", "ndots:2", "ndots"),
    "mount": ("src=data,dst=/data", "/data", "data"),
    "constraint": ("node.role==worker", "'node.role == worker'", "node.role"),
    "placement-pref": ("spread=node.labels.a", "spread=node.labels.a", "node.labels.a"),
    "generic-resource": ("gpu=1", "gpu", "gpu=1"),
    "network": ("front", "front", "back"),
    "secret": ("front", "front", "fornt"),
    "config": ("front", "front", "back"),
}


@pytest.fixture
async def cluster(tmp_path):
    async with Cluster() as made:
        (tmp_path / "text").write_text("text")
        made.ids = {}
        for name in ("back", "front"):
            for kind in ("secret", "config"):
                created = await made.run(f"{kind} create {name} {tmp_path / 'text'}", rest_s=0)
                made.ids[kind] = created.stdout.strip()
            made.ids["network"] = (
                await made.run(f"network create -d overlay {name}", rest_s=0)
            ).stdout.strip()
        await made.run("service create --name web web:1")
        yield made


async def spec(cluster):
    return json.loads((await cluster.run("service inspect web")).stdout)[0]["Spec"]


async def test_each_removal_works_or_says_that_nothing_matched(cluster):
    flags = {option.opts[0] for option in update.params if option.name.endswith("_rm")}
    assert flags == {f"--{name}-rm" for name in VALUES}

    def line(ending, column):
        given = (f"--{name}-{ending} {values[column]}" for name, values in VALUES.items())
        return f"service update {' '.join(given)} web"

    empty = await spec(cluster)
    await cluster.run(line("add", 0))
    full = await spec(cluster)
    said = (await cluster.run(line("rm", 2))).stderr
    assert await spec(cluster) == full
    assert not [name for name in VALUES if f"--{name}-rm {VALUES[name][2]} removes" not in said]
    assert "removes nothing" not in (await cluster.run(line("rm", 1))).stderr
    container = (await spec(cluster))["TaskTemplate"]["ContainerSpec"]
    assert container | {"DNSConfig": {}} == empty["TaskTemplate"]["ContainerSpec"] | {
        "DNSConfig": {}
    }
    assert (await cluster.run(line("rm", 1))).stderr.count("removes nothing") == len(VALUES)


@pytest.mark.long_matrix
@pytest.mark.parametrize("kind", ["secret", "config", "network"])
async def test_an_object_is_added_and_removed_by_name_id_or_prefix(cluster, kind):
    refs = ("front", cluster.ids[kind], cluster.ids[kind][:12])
    for added, removed in zip(refs * 2, (*refs[1:], refs[0], refs[2], *refs[:2]), strict=True):
        await cluster.run(f"service update --{kind}-add {added} web")
        assert cluster.ids[kind] in str(await spec(cluster))
        assert not (await cluster.run(f"service update --{kind}-rm {removed} web")).stderr
        assert cluster.ids[kind] not in str(await spec(cluster))
    assert (await cluster.attempt(f"service update --{kind}-add fornt web")).exit_code == 1


async def test_a_secret_is_rotated_by_its_id_but_not_removed_by_a_short_name(cluster):
    id = cluster.ids["secret"]
    await cluster.run("service update --secret-add front web")
    assert (
        "removes nothing" in (await cluster.run(f"service update --secret-rm {id[:4]} web")).stderr
    )
    await cluster.run(f"service update --secret-rm {id} --secret-add src=back,target=front web")
    [file] = (await spec(cluster))["TaskTemplate"]["ContainerSpec"]["Secrets"]
    assert (file["SecretName"], file["File"]["Name"]) == ("back", "front")


@pytest.mark.parametrize("rollback", ["service rollback web", "service update --rollback web"])
async def test_a_rollback_that_undoes_only_a_scaling_names_the_way_further_back(cluster, rollback):
    await cluster.run("service update --image web:2 web")
    assert not (await cluster.run(rollback)).stderr
    await cluster.run("service update --image web:bad web", "service scale -d web=2")
    note = (await cluster.run(rollback)).stderr
    assert "undoes only the last change" in note
    await cluster.run(note.rpartition(": shoal ")[2])
    assert (await spec(cluster))["TaskTemplate"]["ContainerSpec"]["Image"] == "web:1"


@pytest.mark.long_matrix
@pytest.mark.parametrize("failure", [CRASH, Program(start_error="no such file")])
@pytest.mark.parametrize("mode", ["global-job", "replicated-job --replicas 3"])
@pytest.mark.parametrize("restarts", ["--restart-condition none", "--restart-max-attempts 1"])
async def test_a_failed_task_stays_in_the_total_of_its_job(cluster, mode, restarts, failure):
    def program(task):
        fails = task.slot == 1 if task.slot else cluster.host_of(task) == "m1"
        return failure if fails else None

    cluster.program = program
    if mode == "global-job":
        await workers(cluster)
    stack = "--label com.docker.stack.namespace=shop"
    await cluster.run(f"service create --name shop_job {stack} --mode {mode} {restarts} job:1")
    for line in ("service ls", "stack services shop"):
        assert "(2/3 completed)" in (await cluster.run(line)).stdout


@pytest.mark.parametrize("value", ["''", ".", "a/b", "'a b?'"])
async def test_the_removal_of_an_odd_name_does_not_stop_the_update(cluster, value):
    """A script that rotates secrets has an empty name in its first run."""
    done = await cluster.run(f"service update --secret-rm {value} --secret-add front web")
    assert "removes nothing" in done.stderr
    assert cluster.ids["secret"] in str(await spec(cluster))
