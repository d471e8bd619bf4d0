"""Tests which ports the leader has checked, and what it makes of their faults."""

import datetime as dt
import random

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.alert import AlertCreate
from common.model.service import Endpoint, ReplicatedJob, ServiceMode
from common.model.task import PortConfig, PortStatus, Task, TaskState
from common.protocol.port_checks import CLOSED, STALLED, UNREACHABLE, PortFault, PortReport
from common.waiting import at_most
from manager.alerts.notifier import Notifier
from manager.alerts.webhook import DeliveryResult
from manager.api.alerts import Alerts
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.port_problems import port_problems
from manager.verdicts.port_checks import FIRST_CHECK_S, PortChecks
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

HTTP = PortConfig(target_port=80, published_port=8080)
FAULT = PortFault(task_id="t", port=80, kind=CLOSED)
LOOPBACK = {"listeners": ("127.0.0.1:80",)}
OUTDATED = {"spec": build.task_spec(image="old"), "spec_version": None}


async def cluster(port=HTTP, *, release="0.5.0", route="", is_job=False, **of_task):
    node = build.node("m1", id="m1")
    engine = replace(node.description.engine, engine_version=release)
    node = replace(node, description=replace(node.description, engine=engine))
    web = build.service(ports=[port], labels={"shoal.route": route} if route else {})
    mode = ServiceMode(replicated_job=ReplicatedJob()) if is_job else web.spec.mode
    web = replace(web, endpoint=Endpoint(ports=(port,)), spec=replace(web.spec, mode=mode))
    task = build.task(web, id="t", node=node, **({"state": TaskState.RUNNING} | of_task))
    if port.publish_mode == "host":
        task = replace(task, status=replace(task.status, port_status=PortStatus(ports=(port,))))
    store = memory_store()
    await store.update(lambda tx: [tx.put(one) for one in (node, web, task)])
    return store


@pytest.mark.parametrize(
    ("given", "asked"),
    [
        ({}, [{80}]),
        ({"port": replace(HTTP, publish_mode="host", host_ip="127.0.0.1")}, [{80}]),
        ({"ports": (replace(HTTP, target_port=81),)}, [{80}]),  # corrected since the task's start
        ({"ports": (replace(HTTP, target_port=81),), **OUTDATED}, [{81}]),
        ({"port": replace(HTTP, protocol="udp")}, []),
        ({"is_job": True}, []),
        ({"state": TaskState.STARTING}, []),
        ({"desired": TaskState.SHUTDOWN}, []),
    ],
)
async def test_nodes_check_the_tcp_ports_to_which_visitors_are_sent(given, asked):
    sent = []
    checks = PortChecks(await cluster(**given), lambda _, check: sent.extend(check.targets))
    async with at_most(FIRST_CHECK_S * 1.5):
        await checks.run()
    assert [ports.tcp for ports, _ in sent] == asked


async def test_only_the_connected_node_of_a_task_is_believed():
    checks = PortChecks(await cluster(), lambda *_: False)
    for node_id, kept in (("m2", []), ("m1", [FAULT])):
        checks.on_report(node_id, PortReport(faults=(FAULT,)))
        assert checks.faults() == kept
    async with at_most(FIRST_CHECK_S * 1.5):
        await checks.run()
    assert checks.faults() == []


@pytest.mark.parametrize(
    ("given", "fault", "age_s", "severity", "words"),
    [
        ({}, {}, 100, "warning", "wait until its program has started"),
        ({}, {}, 130, "error", "--publish-rm 80 web"),
        ({}, LOOPBACK, 40, "error", "only at 127.0.0.1:80 (1 task on m1)"),
        ({}, LOOPBACK | {"is_optional": True}, 999, "warning", "listen at 0.0.0.0:80"),
        ({}, {"was_open": True}, 10, "error", "has stopped listening"),
        ({}, {"listeners": ("0.0.0.0:4369",)}, 100, "warning", "wait until"),
        ({"port": replace(HTTP, target_port=9229)}, {"port": 9229}, 999, "warning", "remove it"),
        ({"route": "a.test:80"}, {"listeners": ("10.0.1.5:80",)}, 999, "warning", "10.0.1.5"),
        ({}, {"kind": STALLED}, 999, "error", "hangs"),
        ({"route": "a.test:80"}, {"kind": UNREACHABLE}, 10, "error", "--force web"),
        ({"route": "a.test:81"}, {"was_open": True}, 999, "error", "published port 8080"),
        ({"route": "a.test:80"}, {"was_open": True}, 999, "", ""),
        ({"route": "a.test:81"}, {}, 999, "", ""),
        ({"desired": TaskState.SHUTDOWN}, {}, 999, "", ""),
        ({}, {"port": 81}, 999, "", ""),  # no longer published
        ({}, {"task_id": "hidden from the caller"}, 999, "", ""),
    ],
)
async def test_a_fault_is_judged(given, fault, age_s, severity, words):
    view = (await cluster(**given)).view()
    now = view.get(Task, "t").updated_at + dt.timedelta(seconds=age_s)
    found = [*port_problems(ClusterSnapshot(view, now, port_faults=[replace(FAULT, **fault)]))]
    assert [one.severity for one in found] == severity.split()
    assert words in str(found)


async def test_a_lasting_fault_raises_an_alert():
    store, messages = await cluster(), []

    async def call(alert, text):
        messages.append(text)
        return DeliveryResult("", 0)

    await Alerts(store, IdGenerator(random.Random(1))).add(AlertCreate(url="http://chat.test/a"))
    notifier = Notifier(
        store=store, clock=LoopClock(), managers=list, call=call, port_faults=lambda: [FAULT]
    )
    async with at_most(300):
        await notifier.run(list)
    assert "does not answer at published port 8080" in "".join(messages)
