"""The faults and the planned work, each with its promises. The lab's tests play them, too."""

import contextlib
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial

from bench.faults import operations, promises, visitors
from bench.faults.promises import Promise
from bench.faults.site import JOB, POLL_S, SOLO, Site, state
from bench.faults.visitors import Record
from lab.api import wait_until
from lab.namespaces import LabError
from lab.routes import Client

HICCUP_S = 10.0
_AWAY_S = 16.0
_PATH_LOST_S = 32.0  # long enough for a successor of `solo` to start
_AFTERWARDS_S = 2.0


@dataclass(frozen=True, kw_only=True)
class Row:
    title: str
    act: Callable[[Site, Record], None]
    kinds: Sequence[str]  # of requests
    outcomes: Sequence[Promise]
    limits: Sequence[Promise] = ()
    nodes: Sequence[str] = ("m1", "m3")  # where visitors enter
    set_up: Callable[[Site], None] | None = None
    home_leads: bool = False
    has_websockets: bool = False
    on_swarm: bool = False


def prepare(site: Site, row: Row) -> None:
    site.restore(home_leads=row.home_leads)
    if "blog" in row.kinds and "blog_server" not in site.services_by_task().values():
        with site.place_at_home():
            site.deploy("blog")
    if row.set_up is not None:
        row.set_up(site)
    if site.has_visitors:
        # The WebSockets lead to `solo`, which the last row may have restarted.
        site.wait_answers(sorted({*row.kinds, *(("solo", "port") if row.has_websockets else ())}))


def play(site: Site, row: Row) -> Record:
    """Play a row that has been prepared, while visitors use the site."""
    before = site.services_by_task()
    [solo] = site.wanted(SOLO)
    machines = [site.cluster.machine(name) for name in row.nodes if site.has_visitors]
    record = Record(original=solo["Status"]["ContainerStatus"]["ContainerID"][:12])
    with contextlib.ExitStack() as stack:
        if machines and row.has_websockets:
            stack.enter_context(visitors.hold_websockets(site.cluster, machines[0], record))
        record.origin = time.monotonic() + 1  # so that requests are under way when the fault begins
        stack.enter_context(visitors.send_requests(site.cluster, machines, row.kinds, record))
        time.sleep(1)
        try:
            row.act(site, record)
            _wait_answers(record, row.kinds if machines else ())
        except LabError as error:
            record.errors.append(str(error))
        record.mark("over")
        time.sleep(_AFTERWARDS_S)
    for machine in site.cluster.machines:
        if machine.init is not None:
            machine.heal()
    wait_until(lambda: bool(site.cluster.leader() and site.tasks(SOLO)), "there is a quorum", 60)
    after = site.services_by_task()
    record.replaced = sorted(name for task, name in after.items() if task not in before)
    return record


def broken(record: Record, promised: Sequence[Promise]) -> list[str]:
    """Return what went wrong. A row that was not played to its end cannot be judged further."""
    return record.errors or [text for promise in promised for text in promise(record)]


def _wait_answers(record: Record, kinds: Sequence[str]) -> None:
    """Wait until each kind of request has been answered at each node from now on."""
    since = record.now()

    def all_answer() -> bool:
        due = {(kind, one.node) for kind in kinds for one in record.requests}
        new = [one for one in record.requests if one.began > since and not one.failed]
        return due <= {(one.kind, one.node) for one in new}

    wait_until(all_answer, f"answers to {', '.join(kinds)}", 40, POLL_S)


def _finish_job(site: Site, record: Record) -> None:
    def has_ended() -> bool:
        for task in site.tasks(JOB):
            if state(task) == "running":
                site.hurry(task)
        record.job_states = sorted(map(state, site.tasks(JOB)))
        return {"complete", "failed", "shutdown"}.issuperset(record.job_states)

    wait_until(has_ended, "the job ends", 60, POLL_S)


def hiccup(fault: str, *, leader: bool, seconds: float = HICCUP_S) -> Row:
    """Return the row in which a node is "frozen" or "cut off" for a short time."""

    def act(site: Site, record: Record) -> None:
        home = site.home
        begin, end = (home.freeze, home.thaw) if fault == "frozen" else (home.cut, home.heal)
        begin()
        time.sleep(max(0, seconds - record.now()))
        end()
        record.mark("back")
        site.wait_node(home, "ready")
        time.sleep(_AFTERWARDS_S)
        if site.has_visitors:  # under a new leader, Swarm's job does not end
            _finish_job(site, record)

    return Row(
        title=f"{'the leader' if leader else 'a node'} is {fault} for {seconds:g} s",
        act=act,
        kinds=("page", "pool", "new", "solo", "port"),
        outcomes=(
            promises.no_request_fails,
            promises.last_tasks_stay,
            promises.job_runs_once,
            promises.websockets_stay,
        ),
        home_leads=leader,
        has_websockets=True,
        on_swarm=True,
    )


def _leave_and_return(site: Site, record: Record) -> None:
    site.home.cut()
    time.sleep(_AWAY_S)
    site.wait_successor(SOLO, "starting", "running")
    site.home.heal()
    record.mark("back")
    site.wait_node(site.home, "ready")
    time.sleep(promises.RESUME_S)

    def is_decided() -> bool:
        return list(map(state, site.wanted(SOLO))) == ["running"]

    wait_until(is_decided, "solo has one task", 60, POLL_S)


def _lose_power(site: Site, record: Record) -> None:
    site.home.kill()
    site.wait_successor(SOLO, "starting", "running")
    record.mark("replacement")
    site.wait_successor(SOLO, "running")
    record.mark("successor")
    with contextlib.suppress(LabError):  # a promise names those that hang
        wait_until(lambda: None not in record.websockets.values(), "the WebSockets end", 15)


def _lose_path(site: Site, record: Record) -> None:
    site.home.cut_path(site.manager)
    offers_empty_start = False
    while record.now() < _PATH_LOST_S:
        time.sleep(2)
        offers_empty_start |= site.advises("volume", "forget")
    if offers_empty_start:
        raise LabError("`why` offers to start a database empty while it serves")


def _lose_quorum(site: Site, record: Record) -> None:
    pid = site.pid(site.wanted(SOLO)[0], site.home)
    # The task cannot finish closing this connection, so its network namespace outlives it.
    with Client(site.cluster, site.manager.ip, 80).websocket("solo.test"):
        site.manager.cut()
        site.third.cut()
        time.sleep(5)
        site.home.exec("kill", "-KILL", str(pid))
    record.mark("crash")


def _drain(site: Site, record: Record) -> None:
    def drain() -> None:
        site.shoal("node", "drain", "--wait", site.home.name)
        record.mark("drained")
        running = [task for task in site.tasks(SOLO) if state(task) == "running"]
        if all(site.machine_of(task) is site.home for task in running):
            raise LabError("`node drain --wait` ended before the successor of solo ran")

    with ThreadPoolExecutor(1) as thread:
        command = thread.submit(drain)
        time.sleep(8)  # the job ends first, so that only `solo` is left to wait for
        _finish_job(site, record)
        site.wait_successor(SOLO, "running")
        command.result()


def _move_volume(site: Site, record: Record) -> None:
    at_home = site.machine_of(site.wanted("blog_server")[0]) is site.home
    site.shoal("volume", "move", "blog_uploads", (site.third if at_home else site.home).name)


def _release_blog(site: Site, record: Record) -> None:
    site.deploy("blog")


def _deploy_without_node(site: Site, record: Record) -> None:
    site.third.kill()
    site.wait_node(site.third, "down")
    if "warning" not in site.deploy("site", "--timeout=60s").lower():
        raise LabError("the deployment gave no warning")


def _lose_redundancy(site: Site, record: Record) -> None:
    def expect(problem: str, *command: str) -> None:
        try:
            wait_until(lambda: site.advises(*command), f"`why` names {problem}", 5, POLL_S)
        except LabError as error:
            record.errors.append(str(error))

    if site.advises("service", "rebalance") or site.advises("node", "promote"):
        raise LabError("`why` misses redundancy that is there")
    with site.place_at_home():
        site.scale(SOLO, 2)
    expect("replicas on one node", "service", "rebalance")
    for machine, problem in ((site.third, "two managers"), (site.home, "one manager")):
        site.shoal("node", "demote", machine.name)
        site.wait_demoted(machine)
        expect(problem, "node", "promote")


_MOVE = Row(
    title="a volume moves",
    act=_move_volume,
    kinds=("blog",),
    outcomes=(promises.all_answer_in_the_end,),
    limits=(promises.gap_is_short,),
)
ROWS = {
    "frozen": hiccup("frozen", leader=False),
    "cut": hiccup("cut off", leader=False),
    "leader-frozen": hiccup("frozen", leader=True),
    "leader-cut": hiccup("cut off", leader=True),
    "away": Row(
        title="a node returns while successors start",
        act=_leave_and_return,
        kinds=("page", "new", "solo", "port"),
        outcomes=(promises.original_serves_again, promises.all_answer_in_the_end),
        limits=(promises.tasks_resume_in_time,),
        on_swarm=True,
    ),
    "dies": Row(
        title="a node dies",
        act=_lose_power,
        kinds=("page",),
        outcomes=(promises.websockets_end, promises.all_answer_in_the_end),
        limits=(promises.dead_tasks_are_avoided_in_time, promises.websockets_end_in_time),
        has_websockets=True,
        on_swarm=True,
    ),
    "path": Row(
        title="a node loses its path to the leader",
        act=_lose_path,
        kinds=("page", "local pool", "local new", "solo pool", "port"),
        outcomes=(promises.no_request_fails,),
        nodes=("m3",),
        on_swarm=True,
    ),
    "quorum": Row(
        title="a task crashes without a quorum",
        act=_lose_quorum,
        kinds=("page", "solo", "port"),
        outcomes=(promises.pages_answer_without_quorum, promises.all_answer_in_the_end),
        limits=(promises.dead_tasks_are_avoided_in_time,),
        nodes=("m2",),
    ),
    "drain": Row(
        title="a node is drained",
        act=_drain,
        kinds=("page", "solo", "port"),
        outcomes=(promises.no_request_fails, promises.job_runs_once),
        nodes=("m1", "m2"),
    ),
    "deploy": Row(
        title="a node is away during a deployment",
        act=_deploy_without_node,
        kinds=("page",),
        outcomes=(promises.all_answer_in_the_end,),
        nodes=("m1", "m2"),
    ),
    "move": _MOVE,
    "release": replace(_MOVE, title="a release shares a volume with a worker", act=_release_blog),
    "elections": Row(
        title="the leader dies, and a second election follows",
        act=operations.lose_leader_twice,
        kinds=("page", "solo"),
        outcomes=(promises.all_answer_in_the_end,),
        limits=(promises.successor_starts_in_time,),
        home_leads=True,
    ),
    "drain-hung": Row(
        title="a node is drained while its daemon hangs",
        set_up=operations.deploy_single,
        act=operations.drain_hung_node,
        kinds=("extra",),
        outcomes=(promises.all_answer_in_the_end,),
        limits=(promises.gap_is_short,),
    ),
    "update-dies": Row(
        title="the node of the updated replica dies during an update",
        set_up=operations.deploy_slow_pair,
        act=operations.lose_updated_replica,
        kinds=("extra",),
        outcomes=(promises.all_answer_in_the_end,),
        limits=(promises.gap_is_short,),
        nodes=("m1",),
    ),
    "writer-reboots": Row(
        title="the node of a stop-first writer reboots",
        set_up=operations.deploy_writer,
        act=operations.reboot_writer,
        kinds=("extra",),
        outcomes=(promises.one_writer_at_a_time, promises.all_answer_in_the_end),
    ),
    "writer-cut": Row(
        title="a stop-first writer is updated while it is cut off, within its loss grace",
        set_up=partial(operations.deploy_writer, loss_grace="5m"),
        act=operations.update_cut_off_writer,
        kinds=("extra",),
        outcomes=(promises.one_writer_at_a_time, promises.all_answer_in_the_end),
    ),
    "no-spare": Row(
        title="a start-first update has lost its spare node",
        set_up=operations.deploy_one_per_node,
        act=operations.update_without_spare_node,
        kinds=("extra",),
        outcomes=(promises.no_request_fails,),
        nodes=("m1", "m2"),
    ),
    "broken-fix": Row(
        title="a release hangs, and its fix crashes",
        set_up=operations.deploy_cautious_trio,
        act=operations.push_broken_fix,
        kinds=("extra",),
        outcomes=(promises.no_request_fails,),
    ),
    "failed-drain": Row(
        title="a node is drained after an update that fits nowhere",
        set_up=operations.deploy_plain_single,
        act=operations.drain_after_failed_update,
        kinds=("extra",),
        outcomes=(promises.no_request_fails,),
    ),
    "crash-hung": Row(
        title="the only replica crashes while the daemon of an emptier node hangs",
        set_up=operations.deploy_beside_empty_node,
        act=operations.crash_beside_hung_node,
        kinds=("extra",),
        outcomes=(promises.all_answer_in_the_end,),
        limits=(promises.crashed_task_is_replaced_in_time,),
        nodes=("m1",),
    ),
    "redundancy": Row(
        title="redundancy is lost",
        act=_lose_redundancy,
        kinds=("page",),
        outcomes=(promises.no_request_fails,),
    ),
}
