"""Causes each problem, runs the commands of each of its remedies, and sees the problem go."""

import msgspec
import pytest
from msgspec.structs import replace

from common import generic_resources
from common.model.node import Availability, EngineDescription, EnginePlugin
from common.model.task import Platform, Task, TaskState
from manager.diagnosis.placement_advice import ADVISERS
from manager.history.timeline import TimelineEntry
from manager.scheduler.filters import FilterKind
from tests.support import build
from tests.support.cluster.registry import Program
from tests.unit.manager.diagnosis.cluster import Cluster
from tests.unit.manager.diagnosis.situations import (
    CRASH,
    OUT_OF_MEMORY,
    WEB,
    cause,
    cured,
    down,
    image,
    runs,
    said,
    ways,
)
from worker.agent.executor import EngineExecutor
from worker.runtime.shim_client import ShimError

DB = "service create --name db"
DATA = "--mount type=volume,source=data,target=/data"


@pytest.fixture
async def cluster(monkeypatch):
    for name in ("pull", "create", "wait_dependencies"):
        step = getattr(EngineExecutor, name)
        monkeypatch.setattr(EngineExecutor, name, without_volumes_of_plugins(step))
    async with Cluster("m2", "m3") as cluster:
        yield cluster


def without_volumes_of_plugins(step):
    """Let a node start the task anyway, because simulated machines only claim to have plugins."""

    def needs_plugin(mount):
        options = mount.volume_options
        return mount.type == "cluster" or (options and options.driver_config)

    def changed_step(executor, task):
        container = task.spec.container_spec
        if any(map(needs_plugin, container.mounts)):
            spec = replace(task.spec, container_spec=replace(container, mounts=()))
            task = replace(task, spec=spec, volumes=())
        return step(executor, task)

    return changed_step


async def image_is_missing(cluster):
    cluster.registry.remove("denied:1")


async def port_is_taken(cluster):
    def program(task):
        if task.ports[0].published_port:
            raise ShimError("port 80: address already in use", 128)

    cluster.program = program


async def crashes_on_m2(cluster):
    cluster.program = lambda task: CRASH if cluster.host_of(task) == "m2" else None


def put(*objects):
    return lambda cluster: cluster.put(*objects)


def describe(name, **description):
    return lambda cluster: cluster.describe(name, **description)


GPU = replace(
    build.node().description.resources,
    generic_resources=(generic_resources.discrete_resource("gpu", 1),),
)
JSON_ONLY = EngineDescription(plugins=(EnginePlugin(type="Log", name="json-file"),))
ON_M1 = "--constraint node.hostname==m1"
ON_M2 = "--constraint node.hostname==m2"
CLUSTER_VOLUME = "--mount type=cluster,source=data,target=/data"
PLUGGED = describe("m1", csi_info=build.node("m1", zone="a").description.csi_info)

# Name -> the steps that cause a problem of `web`, words of its explanation, and the number of its
# ways out that consist of commands.
SITUATIONS = {
    "label with the prefix of constraints": (
        [
            "node update --label-add node.labels.db=mysql m2",
            f"{WEB} --constraint node.labels.db==mysql web:1",
        ],
        "on m2, the label node.labels.db begins with node.labels.",
        1,
    ),
    "label with two equal signs": (
        ["node update --label-add db==mysql m2", f"{WEB} --constraint node.labels.db==mysql web:1"],
        "the nodes have =mysql (m2)",
        1,
    ),
    "other labels": (
        [
            "node update --label-add disc=ssd m3",
            f"{WEB} --constraint 'node.labels.disk in (ssd, nvme)' "
            "--constraint 'node.labels.cores>=8' --constraint node.role==worker web:1",
        ],
        "no node has this label, only disc",
        2,
    ),
    "unknown host": (
        [f"{WEB} --constraint node.hostname==m4 web:1"],
        "the nodes have m1, m2, m3",
        1,
    ),
    "global service for no node": (
        [f"{WEB} --mode global --constraint 'node.labels.gpu exists' web:1"],
        "runs on no node",
        2,
    ),
    "drained": (
        ["node update --availability drain m1", f"{WEB} {ON_M1} web:1"],
        "m1 would fit, but is drained",
        1,
    ),
    "paused and too small": (
        ["node update --availability pause m1", f"{WEB} {ON_M1} --reserve-cpu 5 web:1"],
        "m1 is paused",
        1,
    ),
    "memory and CPUs": (
        [f"{WEB} --replicas 5 --reserve-memory 9G --reserve-cpu 3 web:1"],
        "available: 8192 MiB of 8192 MiB on m1",
        1,
    ),
    "some replicas have no room": (
        [f"{WEB} --replicas 5 --reserve-cpu 3 web:1"],
        "reserves 3 CPUs; available: 1 of 4 on m1",
        1,
    ),
    "global service without room": (
        [f"{DB} {ON_M1} --reserve-cpu 3 db:1", f"{WEB} --mode global --reserve-cpu 2 web:1"],
        "1 of 4 on m1",
        1,
    ),
    "GPUs": (
        [describe("m2", resources=GPU), f"{WEB} --generic-resource gpu=2 web:1"],
        "1 of 1 on m2",
        1,
    ),
    "limit per node": (
        [f"{WEB} --replicas 7 --replicas-max-per-node 1 web:1"],
        "limit of 1 per node",
        2,
    ),
    "host port": (
        [
            runs(Program(ports=(8080,))),
            f"{WEB} --replicas 4 -p mode=host,published=80,target=8080 web:1",
        ],
        "80/tcp on m1 by web",
        2,
    ),
    "log driver": (
        [describe("m1", engine=JSON_ONLY), f"{WEB} {ON_M1} --log-driver syslog web:1"],
        "m1 has no log driver syslog, only json-file",
        1,
    ),
    "near": (
        [f"{DB} --constraint node.hostname==m2 db:1", f"{WEB} {ON_M1} --near db web:1"],
        "near service db, which runs on m2",
        1,
    ),
    "apart from itself": ([f"{WEB} --replicas 4 --apart web web:1"], "apart from service web", 2),
    "apart by the rule of another service": (
        [f"{DB} {ON_M1} --apart web db:1", f"{WEB} {ON_M1} web:1"],
        "which runs on m1",
        1,
    ),
    "paused cluster volume": (
        [
            PLUGGED,
            put(build.volume(availability=Availability.PAUSE)),
            f"{WEB} {CLUSTER_VOLUME} web:1",
        ],
        "volume data has availability pause",
        1,
    ),
    "cluster volume in use": (
        [PLUGGED, put(build.volume()), f"{WEB} {ON_M1} --replicas 2 {CLUSTER_VOLUME} web:1"],
        "sharing none, and is in use by web",
        1,
    ),
    "full network": (
        [
            "network create -d overlay --subnet 10.9.0.0/29 net",
            f"{WEB} --replicas 9 --network net web:1",
        ],
        "no free address in network net",
        2,
    ),
    "missing dependency": (
        [f"{DB} db:1", f"{WEB} --depends-on db:healthy --depends-on cache web:1"],
        "--depends-on db:healthy web",
        1,
    ),
    "dependency whose own dependency fails": (
        [
            runs(CRASH, image("db")),
            f"{DB} db:1",
            "service create --name api --depends-on db:healthy api:1",
            f"{WEB} --depends-on api web:1",
        ],
        "shoal why db",
        1,
    ),
    "grace for a lost node": (
        [f"{WEB} --replicas 3 --loss-grace 1h web:1", down("m2")],
        "a node that is down: m2",
        1,
    ),
    "out of memory": (
        [
            runs(
                OUT_OF_MEMORY,
                lambda task: task.spec.resources.limits.memory_bytes < 100 << 20,
            ),
            f"{WEB} --limit-memory 64M web:1",
        ],
        "its limit of 64 MiB",
        1,
    ),
    "slow start": (
        [
            runs(Program(boot_s=100)),
            f"{WEB} --health-cmd true --health-interval 5s --health-start-period 60s web:1",
            lambda cluster: cluster.wait(72),
        ],
        "120s",
        1,
    ),
    "port of another program": (
        [
            port_is_taken,
            f"{WEB} {ON_M1} -p mode=host,published=80,target=80 web:1",
        ],
        "has the port on m1",
        1,
    ),
    "wrong image": (
        [
            image_is_missing,
            f"{WEB} denied:1",
        ],
        "correct the image's name",
        1,
    ),
    "no attempt left": (
        [runs(CRASH), f"{WEB} --restart-max-attempts 1 web:1", cured],
        "start it again",
        1,
    ),
    "long restart delay": (
        [runs(CRASH), f"{WEB} --restart-delay 1h web:1", cured],
        "restart delay of 3600 s",
        1,
    ),
    "paused update": (
        [
            f"{WEB} --replicas 2 web:1",
            runs(CRASH, image("web:2")),
            "service update --image web:2 web",
            cured,
            lambda cluster: cluster.wait(40),
        ],
        "its update is paused",
        2,
    ),
    "update that its old task blocks": (
        [
            f"{WEB} {ON_M1} --reserve-cpu 3 --update-order start-first web:1",
            "service update --image web:2 web",
        ],
        "its update waits",
        2,
    ),
    "update that waits for a service": (
        [f"{WEB} web:1", "service update --depends-on db --image web:2 web"],
        "its update waits",
        2,
    ),
    "no room at the home of its volume": (
        [f"{WEB} {DATA} web:1", "service update --reserve-cpu 5 web"],
        "available: 4 of 4 on m1 | its files are on m1",
        2,
    ),
    "global service without attempts": (
        [
            runs(CRASH),
            f"{WEB} --mode global --restart-condition none web:1",
            cured,
        ],
        "start it again",
        1,
    ),
    "global service without attempts on one node": (
        [
            crashes_on_m2,
            f"{WEB} --mode global --restart-max-attempts 1 web:1",
            cured,
        ],
        "2 of 3 tasks running | the last task that failed, on m2",
        1,
    ),
    "global update that its old task blocks": (
        [
            f"{WEB} --mode global --reserve-cpu 3 --update-order start-first web:1",
            "service update --image web:2 web",
        ],
        "its update waits",
        2,
    ),
    "global service that lost its label": (
        [
            "node update --label-add db=1 m2",
            f"{WEB} --mode global --constraint node.labels.db==1 {DATA} web:1",
            "node update --label-rm db m2",
        ],
        "--label-add db=1 m2",
        1,
    ),
    "failed job": (
        [
            runs(CRASH),
            f"{WEB} --mode replicated-job --restart-condition none web:1",
            cured,
        ],
        "its last run has failed | the last task that failed, on m",
        1,
    ),
    "job without a node": (
        [f"{WEB} --mode replicated-job --reserve-cpu 5 web:1"],
        "has 1 waiting task",
        1,
    ),
    "label lost by the node with the files": (
        [
            "node update --label-add db=1 m2",
            f"{WEB} --constraint node.labels.db==1 --mount type=bind,source=/srv,target=/srv web:1",
            "node update --label-rm db m2",
        ],
        "--label-add db=1 m2",
        1,
    ),
}


def have_booted(cluster):
    return all(
        task.status.state is not TaskState.STARTING for task in cluster.store.view().all(Task)
    )


@pytest.mark.long_matrix
@pytest.mark.parametrize("name", SITUATIONS)
async def test_each_way_out_ends_the_problem(cluster, name):
    steps, words, count = SITUATIONS[name]
    await cause(cluster, steps)
    [problem] = await cluster.problems("web")
    assert words in said(problem)
    assert len(ways(problem)) == count, said(problem)
    for number, way in enumerate(ways(problem)):
        if number:
            await cluster.begin()
            await cause(cluster, steps)
        await cluster.run(*(line.replace("IMAGE", "web:1") for line in way))
        await cluster.simulation.until(lambda: have_booted(cluster))
        assert await cluster.problems("web") == [], way


def test_each_filter_of_the_scheduler_has_a_remedy():
    assert set(ADVISERS) == set(FilterKind)


ARM = Platform(os="linux", architecture="arm64")
# What has to be done on a machine: the steps, words of the remedy, and the machine's new report
ON_MACHINES = {
    "down": (
        [down("m2"), f"{WEB} {ON_M2} web:1"],
        "m2 would fit, but is down | start m2;",
        lambda cluster: cluster.power("m2", on=True),
    ),
    "rights": (
        [f"{WEB} --privileged on web:1"],
        'on m1, set service_rights = ["privileged"]',
        describe("m1", service_rights=("privileged",)),
    ),
    "platform": (
        [put(build.service("web", platforms=[ARM]))],
        "is for linux/arm64; m1 is linux/x86_64",
        describe("m3", platform=ARM),
    ),
    "plugin": (
        [f"{WEB} {DATA},volume-driver=nas web:1"],
        "start the plugin nas on m1",
        describe(
            "m1", engine=EngineDescription(plugins=(EnginePlugin(type="Volume", name="nas"),))
        ),
    ),
    "encryption": (
        ["network create -d overlay -o encrypted net", f"{WEB} --network net web:1"],
        "on m1, run: modprobe wireguard",
        describe("m1", tunnel_key="key"),
    ),
    "storage plugin": (
        [put(build.volume()), f"{WEB} {CLUSTER_VOLUME} web:1"],
        "start the plugin fake on m1",
        PLUGGED,
    ),
    "network configuration": (
        [
            "network create -d macvlan --scope swarm --config-from lan net",
            f"{WEB} --network net web:1",
        ],
        "network create --config-only --subnet SUBNET lan",
        describe("m1", network_configs=("lan",)),
    ),
}


@pytest.mark.long_matrix
@pytest.mark.parametrize("name", ON_MACHINES)
async def test_the_machine_that_has_to_change_is_named(cluster, name):
    steps, words, change = ON_MACHINES[name]
    await cause(cluster, steps)
    [problem] = await cluster.problems("web")
    assert words in said(problem)
    assert (problem["Severity"], "--constraint-rm" in problem["Remedy"]) == ("error", False)
    await change(cluster)
    assert await cluster.problems("web") == []


async def test_mistyped_labels_are_reported_at_once_and_until_they_are_corrected(cluster):
    done = await cluster.run("node update --label-add node.labels.db=1 --label-add a==b m2")
    assert "To correct it: shoal node update --label-add a=b m2" in done.stderr
    [problem] = await cluster.problems()
    assert (problem["Name"], problem["Severity"], len(problem["Reasons"])) == ("m2", "warning", 2)
    assert (await cluster.run(*ways(problem)[0])).stderr == ""
    assert cluster.node("m2").spec.labels == {"db": "1", "a": "b"}
    assert await cluster.problems() == []


async def test_no_remedy_changes_a_label_that_keeps_a_task_on_its_node(cluster):
    await cluster.run(
        "node update --label-add zone=a --label-add node.labels.db=1 m1",
        f"{DB} --constraint node.labels.zone==a --constraint node.labels.node.labels.db==1 db:1",
        f"{WEB} --constraint node.labels.zone==b web:1",
    )
    [problem] = await cluster.problems()
    assert ways(problem)[0] == ["node update --label-add zone=b m2"]


@pytest.mark.parametrize("mode", ["replicated", "global"])
async def test_a_node_is_to_be_removed_only_if_no_files_go_with_it(cluster, mode):
    await cluster.run(f"{WEB} --mode {mode} {ON_M2} {DATA} web:1")
    for name in ("m2", "m3"):
        await cluster.power(name, on=False)
    found = {problem["Name"]: problem for problem in await cluster.problems()}
    assert found["m2"]["Reasons"] == ["heartbeat failure", "it has the only files of data"]
    assert ways(found["m2"]) == []
    assert "--constraint-rm" not in found["web"]["Remedy"]
    await cluster.run(*ways(found["m3"])[0], "volume homes")
    assert "m3" not in [problem["Name"] for problem in await cluster.problems()]


async def test_a_lost_volume_is_named_while_its_service_waits_for_another(cluster):
    await cluster.run(f"{DB} {ON_M2} db:1", f"{WEB} {ON_M2} {DATA} --depends-on db:healthy web:1")
    await cluster.power("m2", on=False)
    texts = [one["Text"] for one in await cluster.problems() if one["Name"] == "web"]
    assert "waits for m2, which is down and has its volume data" in texts


async def test_a_starting_database_and_those_that_wait_for_it_are_no_errors(cluster):
    cluster.registry.push("db:1", Program(boot_s=60), Healthcheck={"Test": ["CMD", "check"]})
    await cause(cluster, [f"{DB} db:1", f"{WEB} --depends-on db:healthy web:1"])
    found = {problem["Name"]: problem for problem in await cluster.problems()}
    assert [problem["Severity"] for problem in found.values()] == ["warning", "warning"]
    assert "starting on m1: it counts as running when its health check" in said(found["db"])
    assert found["web"]["Remedy"] == "wait until db is ready"


@pytest.mark.parametrize(
    ("flags", "words"),
    [("", "stops first, within 60 s"), ("-p mode=host,published=80,target=80", "is stopping")],
)
async def test_waiting_for_the_earlier_task_is_no_error(cluster, flags, words):
    await cluster.run(f"{WEB} {ON_M1} {flags} web:1")
    cluster.ignore_stop_signals()
    await cluster.run("service update --force web", rest_s=5)
    [problem] = await cluster.problems()
    assert (problem["Severity"], ways(problem)) == ("warning", [])
    assert words in said(problem)


async def test_a_service_that_a_long_diagnosis_leaves_out_gets_its_advice_by_name(
    cluster, monkeypatch
):
    monkeypatch.setattr("manager.diagnosis.placement_analyzer.CHECKS_MAX", 1)
    await cluster.run(f"{DB} --reserve-cpu 5 db:1", f"{WEB} --reserve-cpu 5 web:1")
    [left_out] = [one for one in await cluster.problems() if "shoal why" in one["Remedy"]]
    [problem] = await cluster.problems(left_out["Name"])
    assert "--reserve-cpu 4" in problem["Remedy"]


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("flags", "warns"),
    [
        ("", True),
        ("--mount type=bind,source=/etc,target=/etc/web,readonly", True),
        ("--mount type=bind,source=/srv,target=/srv", False),
        (DATA, False),
        (ON_M1, False),
        ("--label shoal.strategy=pack", False),
    ],
)
async def test_replicas_on_one_node_are_a_warning_if_they_can_be_spread(cluster, flags, warns):
    await cluster.run(*(f"node update --availability pause {name}" for name in ("m2", "m3")))
    await cluster.run(f"{WEB} --replicas 2 {flags} web:1")
    assert "all its replicas" not in str(await cluster.problems("web"))
    await cluster.run("node activate m2", "why --check")
    if warns:
        [problem] = await cluster.problems("web")
        assert problem["Text"] == "all its replicas run on m1"
        await cluster.run(problem["Remedy"].partition("shoal ")[2] + " --detach")
    assert "all its replicas" not in str(await cluster.problems("web"))


async def test_why_takes_a_service_a_stack_or_a_node(cluster):
    stack = "--label com.docker.stack.namespace=shop"
    await cluster.run(
        f"service create --name shop_db {stack} --constraint node.hostname==m3 db:1",
        f"service create --name shop_web {stack} --reserve-cpu 9 {ON_M1} web:1",
        f"{WEB} --depends-on nothing web:1",
    )
    await cluster.power("m3", on=False)

    async def names(subject):
        return sorted(problem["Name"] for problem in await cluster.problems(subject))

    assert await names("shop") == ["shop_db", "shop_web"]
    assert await names("m3") == ["m3", "shop_db"]
    assert await names("web") == ["web"]
    assert (await cluster.run("why m2")).stdout.startswith("m2 has no problems.\n")
    entry = {"At": cluster.now, "FirstAt": cluster.now, "Index": 1, "Severity": "error"}
    entry |= {"Kind": "service", "ID": "x", "Name": "api", "Text": "a task failed"}
    entry["NodeID"] = cluster.node("m2").id
    cluster.simulation.manager.history.timeline.load([msgspec.convert(entry, TimelineEntry)])
    assert (await cluster.run("why m2")).stdout.endswith("api: a task failed\n")
    assert "api" not in (await cluster.run("why shop")).stdout
    unknown = await cluster.attempt("why nix")
    assert "no service, stack or node nix" in unknown.stderr


async def test_a_global_service_lacks_no_task_on_a_drained_node(cluster):
    await cause(cluster, SITUATIONS["global service without attempts on one node"][0])
    await cluster.run("node update --availability drain m2")
    assert await cluster.problems() == []


async def test_the_way_out_of_a_full_network_keeps_its_protection_and_the_aliases(cluster):
    flags = "--internal --attachable --opt encrypted"
    await cluster.describe("m1", tunnel_key="key")
    await cluster.run(
        f"network create -d overlay {flags} --subnet 10.9.0.0/29 net",
        f"{WEB} --replicas 9 --network name=net,alias=app web:1",
    )
    [problem] = await cluster.problems("web")
    assert ways(problem)[0] == [
        f"network create --driver overlay {flags} net-2",
        "service update --network-rm net --network-add name=net-2,alias=app web",
    ]
    await cluster.run(*ways(problem)[0])
    assert await cluster.problems("web") == []
