"""Right beside each case that a judge of the cluster finder allows, it notices a planted bug."""

import dataclasses
import datetime as dt

import pytest

from cli.commands.cluster import drain_moves
from common.model.task import Task, TaskState
from common.probes import http_probe
from common.reason_codes import NO_CAUSE
from manager.deployments import contents
from manager.deployments.history import list_deployments
from manager.dispatcher.assignments.stop_barrier import StopBarrier
from manager.orchestrator import (
    graceful_drain,
    node_reconnect,
    orchestrator,
    reconcile_state,
    replicated,
    restart,
    update_steps,
    way_back,
)
from manager.orchestrator.presence import serves
from manager.orchestrator.stop_gate import StopGate
from manager.scheduler.nodeset import NodeSet
from manager.verdicts import fronts, progress
from tests.support.fakes.fake_agents import image_of
from tests.support.finders.cluster_finder import kept
from tests.support.finders.cluster_finder.judges import (
    data,
    judge,
    last_replica,
    outages,
    scope,
    truth,
)
from tests.support.finders.cluster_finder.judges.progress import MISSING, UNFINISHED
from tests.support.finders.cluster_finder.judges.progress import findings as progress_findings
from tests.support.finders.cluster_finder.judges.way_back import SERVICE_RETURNS, SPREADS
from tests.support.finders.cluster_finder.judges.way_back import findings as way_back_findings
from tests.support.finders.cluster_finder.recorder import record
from tests.support.scenarios.text_format import parse
from worker.proxy import http_error_grace

SHARED = "--label shoal.volumes=anywhere --mount type=bind,src=/mnt/shared,dst=/data"
ON_W1 = """machines m1 w1 w2
shoal service create --name web --publish 8080:80 --constraint node.hostname==w1 web:1-slow
"""
GROWING_UPDATE = "shoal service update --replicas 2 --image web:2-slow web"
# The task serves again when w2 thaws, because no manager can renew the table of w2.
STALE_TABLE = f"""{ON_W1}
freeze w2
+0s cut-off w2
+0s {GROWING_UPDATE}
+1s freeze m1
+1s cut-off m1
+2s reconnect w2
+2s thaw w2
+4s thaw m1
+4s reconnect m1
"""
# Here it serves again because its own node is back. Nobody has ordered a stop yet.
BACK_AT_A_THAW = f"""{ON_W1}
freeze w2
+1s cut-off w1
+4s reconnect w1
+4s thaw w2
{GROWING_UPDATE}
"""
BATCHES = """machines m1
shoal service create --name web --replicas 4 {} --update-order stop-first --update-parallelism 2 web:1
shoal service update --image web:2-500 web
"""  # noqa: E501
UNDONE_SCALING = """machines m1
shoal service create --name web --publish 8080:80 web:1-slow
shoal service scale --detach web=2
+2s shoal service scale web=1
"""
DRAIN = """machines m1 w1
shoal service create --name web --publish 8080:80 --update-order stop-first {} web:1-slow
shoal service scale --detach web=2
+2s shoal node drain m1
"""
UPDATE_AT_HOME = f"""machines m1
shoal service create --name web --publish 8080:80 --update-order start-first {SHARED} web:1
shoal service update --image web:2 web
"""
EDIT_IN_THE_QUEUE = """machines m1
file compose.yaml
    services:
      api: {image: api:1}
      web: {image: web:1, depends_on: [api]}
shoal stack deploy shop
set compose.yaml: services.api.image = api:2
+0s shoal stack deploy shop api
+2s shoal stack deploy shop web
+3s set compose.yaml: services.web.image = web:2-big
+4s for 1s: shoal stack deploy shop web
"""
SAME_RELEASE_TWICE = """machines m1
shoal service create --name web web:1
shoal service update --image web:2-big web
+1s shoal service update --image web:2-big --label-add try=2 web
"""
WRITER_ON_W1 = f"""machines m1 w1
shoal node update --availability pause m1
shoal service create --name web --update-order stop-first {{}} {SHARED} web:1
shoal node update --availability active m1
"""
CUT_OFF_MANAGER = WRITER_ON_W1.format("--loss-grace 3m") + "cut-off m1\n+40s reconnect m1"
CUT_OFF_BYSTANDER = f"""machines m1 w1
shoal service create --name web --update-order stop-first {SHARED} web:slow
join w2
cut-off w2
+2s shoal node drain m1
+20s reconnect w2
"""
ERRORS_BESIDE_A_HANG = """machines m1 w1
file compose.yaml
    services:
      api:
        image: api:1
        ports: ["8081:80"]
        deploy:
          update_config: {order: start-first}
          placement: {constraints: [node.role==manager]}
shoal stack deploy shop
freeze w1
+5s set compose.yaml: services.api.image = api:2-500
+5s shoal stack deploy --rollback-on-failure shop
+120s thaw w1
"""
UPDATE_AT_A_SECOND_HOME = f"""machines m1 w1
shoal service create --name web --publish 8080:80 --update-order start-first {SHARED} web:1
shoal node drain --wait m1
shoal service update --image web:2 web
"""
DRAIN_WITH_A_MOVE = """machines m1 w1
file compose.yaml
    services:
      web: {image: web:1, volumes: ["uploads:/data"]}
    volumes: {uploads: {}}
shoal stack deploy shop
write shop_web /data/orders: v2
shoal node drain --move-volumes m1
+6s shoal node activate m1
"""
ROLLBACK_TO_A_QUEUED_ONE = """machines m1
file compose.yaml
    services:
      api: {image: api:1}
      web: {image: web:1}
shoal stack deploy shop
set compose.yaml: services.api.image = api:2
+0s shoal stack deploy shop api
+2s set compose.yaml: services.web.image = web:2
+2s shoal stack deploy shop web
+4s set compose.yaml: services.web.image = web:3
+4s shoal stack deploy shop web
set compose.yaml: services.web.image = web:4
shoal stack deploy shop web
shoal stack rollback shop
"""
CRASH_OF_A_FRONT = """machines m1
file compose.yaml
    services:
      web: {image: web:1, deploy: {update_config: {order: start-first}}}
      nginx:
        image: nginx:1
        depends_on: [web]
        deploy: {replicas: 2, labels: {shoal.route: "shop.example.com:80"}}
shoal stack deploy shop
crash shop_nginx.1
+15s set compose.yaml: services.web.image = web:2-500
+15s shoal stack deploy --rollback-on-failure shop
"""
REBOOT_BESIDE_ERRORS = """machines m1 w1
file compose.yaml
    services:
      web:
        image: web:1
        deploy: {mode: global, labels: {shoal.route: "web.example.com:80"}, update_config: {order: stop-first}}
shoal stack deploy shop
set compose.yaml: services.web.image = web:2-500
+0s shoal stack deploy --rollback-on-failure shop
+2s shut-down w1
+12s start w1
"""  # noqa: E501
FIX_OF_ERRORS = """machines m1 w1
shoal service create --name web --publish 8080:80 {} web:1-500
shoal service update --detach --image web:2 web
"""
ROLLBACK_OF_A_FIX = """machines m1
shoal service create --name web --label shoal.route=web.example.com:80 --update-order start-first web:1
shoal service update --image web:2-{} web
shoal service update --image web:3 web
shoal service rollback web
"""  # noqa: E501
LATE_REBOOT_BESIDE_ERRORS = (
    REBOOT_BESIDE_ERRORS.replace("+2s shut", "+20s shut")
    .replace("+12s", "+30s")
    .replace(' labels: {shoal.route: "web.example.com:80"},', "")
    .replace("web:1\n", 'web:1\n        ports: ["8080:80"]\n')
)


def open_the_gate(patch):
    patch.setattr(StopGate, "obstacle", lambda *_: NO_CAUSE)


def remove_the_oldest_replicas(patch):
    def oldest(slots, replicas, *_, **__):
        return sorted(slots, key=lambda slot: slot.key)[: len(slots) - replicas]

    open_the_gate(patch)
    patch.setattr(replicated, "surplus_slots", oldest)


def update_serving_replicas_first(patch):
    def serving_first(context, slots):
        return sorted(slots, key=lambda slot: not serves(context, slot))

    open_the_gate(patch)
    patch.setattr(update_steps, "in_update_order", serving_first)


def await_no_batch(patch):
    open_the_gate(patch)
    patch.setattr(update_steps, "is_busy", lambda *_: False)
    patch.setattr(update_steps._Gaps, "is_out_of_turn", lambda *_: False)


def overlook_error_pages(patch):
    patch.setattr(http_error_grace, "not_ready_cause", lambda *_, **__: NO_CAUSE)


def stop_first_in_updates(patch):
    patch.setattr(update_steps, "is_start_first", lambda *_: False)


def start_first_in_drains(patch):
    patch.setattr(graceful_drain, "_may_run_twice", lambda *_: True)
    patch.setattr(graceful_drain, "_can_move", lambda *_: True)


def take_a_long_pull_for_success(patch):
    def evaluate(view, service, tasks, everything, now):
        pulls = (task for task in tasks if task.status.state is TaskState.PREPARING)
        if now and any(now - task.created_at > dt.timedelta(seconds=3) for task in pulls):
            return progress.ServiceProgress("converged", progress.ProgressState.READY)
        return really_evaluate(view, service, tasks, everything, now)

    really_evaluate = progress._evaluate_long_running
    patch.setattr(progress, "_evaluate_long_running", evaluate)


def overlook_the_loss_grace(patch):
    patch.setattr(reconcile_state, "eviction_time", lambda *_: None)


def bear_errors_for_longer(patch):
    patch.setattr(http_probe, "ERROR_S", http_probe.ERROR_S + 40)


def await_hung_nodes_for_a_minute(patch):
    patch.setattr(StopBarrier.__init__, "__defaults__", (60,))


def move_no_volumes(patch):
    patch.setattr(drain_moves, "carry_out", lambda *_: None)


def restore_the_first_deployment(patch):
    def rollback_spec(view, deployment):
        return really_get(view, list_deployments(view, deployment.stack)[-1])

    really_get = contents.rollback_spec
    patch.setattr(contents, "rollback_spec", rollback_spec)


def overlook_fronts_that_have_crashed(patch):
    def routed_dependents(view, service):
        tasks = (task for task in view.find(Task) if task.status.state is TaskState.FAILED)
        crashed = {task.service_id for task in tasks}
        return [front for front in really_find(view, service) if front.id not in crashed]

    really_find = fronts.routed_dependents
    patch.setattr(fronts, "routed_dependents", routed_dependents)


def hold_updates_after_a_shutdown(seconds):
    def plant(patch):
        def replace_next(context, task_plan, *rest):
            if any(reconcile_state.is_on_down_node(context, task) for task in task_plan.tasks()):
                ends.append(context.now + dt.timedelta(seconds=seconds))
            if ends and context.now < ends[0]:
                task_plan.schedule_wakeup(ends[0])
                return NO_CAUSE
            return really_replace(context, task_plan, *rest)

        ends = []
        really_replace = update_steps._replace_next
        patch.setattr(update_steps, "_replace_next", replace_next)

    return plant


def go_back_a_minute_late(patch):
    def plan(context, task_plan, view):
        spec = context.service.spec.task_template
        if any("unhealthy" in image_of(task) and task.spec != spec for task in task_plan.tasks()):
            end = context.service.updated_at + dt.timedelta(minutes=1)
            if context.now < end:
                task_plan.schedule_wakeup(end)
                return context.service
        return really_plan(context, task_plan, view)

    really_plan = orchestrator._plan
    patch.setattr(orchestrator, "_plan", plan)


def keep_no_task_on_an_unheard_node(patch):
    def old_tasks_to_keep(context, slot):
        is_down = any(reconcile_state.is_on_down_node(context, task) for task in slot.active)
        is_silent = any(task.node_id in context.silent_nodes() for task in slot.active)
        return [] if is_down or is_silent else really_keep(context, slot)

    really_keep = update_steps._old_tasks_to_keep
    patch.setattr(update_steps, "_old_tasks_to_keep", old_tasks_to_keep)


def stop_the_tasks_of_a_returning_node(patch):
    patch.setattr(node_reconnect, "_may_begin_again", lambda *_: False)


def replace_no_task(patch):
    patch.setattr(update_steps, "_replace_next", lambda *_: NO_CAUSE)


def place_tasks_on_silent_nodes(patch):
    nobody = property(lambda _: frozenset(), lambda *_: None)
    patch.setattr(NodeSet, "silent", nobody, raising=False)


def return_to_the_previous_spec(patch):
    patch.setattr(way_back, "rollback_target", lambda service, _: service.spec)


def kept_text(name):
    return (kept.DIRECTORY / f"{name}.txt").read_text()


def start_no_old_task_beside_an_attempt(patch):
    patch.setattr(restart, "may_start_both", lambda service: False)


def await_no_comparison(patch):
    patch.setattr(update_steps, "_awaits_comparison", lambda context, slot: False)


def bear_errors_after_a_shutdown(patch):
    def is_misplaced(context, task):
        if not context.service.update_status:  # each play begins without the delay
            patch.setattr(http_probe, "ERROR_S", usual_s)
        elif any(map(reconcile_state.node_is_down, map(context.node, nodes))):
            patch.setattr(http_probe, "ERROR_S", usual_s + 55)
        nodes.add(task.node_id)
        return really_ask(context, task)

    nodes, usual_s, really_ask = set(), http_probe.ERROR_S, graceful_drain.is_misplaced
    patch.setattr(graceful_drain, "is_misplaced", is_misplaced)


PLANTED = {
    "scaling": (UNDONE_SCALING, remove_the_oldest_replicas, last_replica.SCALING),
    "update": (ON_W1 + GROWING_UPDATE, open_the_gate, last_replica.UPDATE),
    "global-update": (
        kept_text("global-update-during-a-reboot"),
        update_serving_replicas_first,
        last_replica.GLOBAL_UPDATE,
    ),
    # outages._has_stopped_container
    "prepared-container-has-started": (
        kept_text("start-of-a-prepared-container-on-a-hung-node")
        + "\nfreeze w1\n+10s shoal service scale shop_web=3\n+30s thaw w1\n",
        place_tasks_on_silent_nodes,
        outages.HUNG_NODE,
    ),
    # last_replica._withdrawn_s
    "stale-table": (STALE_TABLE, open_the_gate, last_replica.UPDATE),
    "back-at-a-thaw": (BACK_AT_A_THAW, open_the_gate, last_replica.UPDATE),
    # last_replica._seems_served
    "no-batch-is-healthy": (
        BATCHES.format("--publish 8080:80"),
        await_no_batch,
        last_replica.BATCH,
    ),
    "a-route-shows-the-errors": (
        BATCHES.format("--label shoal.route=web.example.com:80"),
        overlook_error_pages,
        last_replica.BATCH,
    ),
    # last_replica._has_home
    "drain-without-files": (DRAIN.format(""), open_the_gate, last_replica.NODE_CHANGE),
    "files-of-two-replicas": (DRAIN.format(SHARED), open_the_gate, last_replica.NODE_CHANGE),
    "update-at-home": (UPDATE_AT_HOME, stop_first_in_updates, last_replica.SUCCESSOR),
    "update-at-a-second-home": (
        UPDATE_AT_A_SECOND_HOME,
        stop_first_in_updates,
        last_replica.SUCCESSOR,
    ),
    # truth._of_drain
    "no-move-follows": (
        DRAIN_WITH_A_MOVE + "+8s shoal node drain w1",
        move_no_volumes,
        truth.NOT_MOVED,
    ),
    "another-move-follows": (
        DRAIN_WITH_A_MOVE + "+8s shoal node drain --move-volumes w1",
        move_no_volumes,
        truth.NOT_MOVED,
    ),
    # truth._releases_of_deployment
    "release-from-before-the-queue": (
        ROLLBACK_TO_A_QUEUED_ONE,
        restore_the_first_deployment,
        truth.ROLLED_BACK,
    ),
    # truth._is_followed
    "no-command-follows": (EDIT_IN_THE_QUEUE, take_a_long_pull_for_success, truth.EXIT_CODE),
    # data._silences
    "within-the-loss-grace": (CUT_OFF_MANAGER, overlook_the_loss_grace, data.TWO_WRITERS),
    "another-node-is-cut-off": (CUT_OFF_BYSTANDER, start_first_in_drains, data.TWO_WRITERS),
    # outages._cost_s
    "crash-beside-an-attempt-without-files": (
        kept_text("old-task-crashes-beside-an-attempt-on-shared-files").replace(
            "        volumes: ['/mnt/shared:/data']\n", ""
        ),
        start_no_old_task_beside_an_attempt,
        outages.LATE,
    ),
    # outages._hangs_alone_at_home
    "a-hanging-release-outlasts-its-verdict": (
        kept_text("hanging-release-while-the-home-is-off"),
        go_back_a_minute_late,
        outages.LATE,
    ),
    "the-old-task-has-kept-running": (
        kept_text("hanging-release-while-the-home-is-down"),
        stop_the_tasks_of_a_returning_node,
        outages.LATE,
    ),
    "the-home-is-not-yet-down": (
        kept_text("hanging-release-while-the-home-is-down").replace("+22s", "+2s"),
        keep_no_task_on_an_unheard_node,
        outages.LATE,
    ),
    "the-old-task-is-not-yet-given-up": (
        kept_text("hanging-release-while-the-home-is-off")
        .replace("+22s", "+8s")
        .replace("+40s", "+30s"),
        keep_no_task_on_an_unheard_node,
        outages.LATE,
    ),
    # outages._errors_s
    "errors-after-a-reboot": (
        kept_text("reboot-during-a-release-with-errors"),
        bear_errors_for_longer,
        outages.LATE,
    ),
    "errors-after-a-crash": (
        kept_text("old-task-crashes-beside-a-release-with-errors"),
        bear_errors_for_longer,
        outages.LATE,
    ),
    "the-attempt-does-not-wait": (
        kept_text("node-is-lost-with-both-tasks-of-a-release-with-errors"),
        await_no_comparison,
        outages.LATE,
    ),
    "errors-beside-a-hang": (ERRORS_BESIDE_A_HANG, await_hung_nodes_for_a_minute, outages.LATE),
    "errors-outlast-their-verdict": (
        REBOOT_BESIDE_ERRORS,
        hold_updates_after_a_shutdown(85),
        outages.LATE,
    ),
    "no-old-task-was-left": (LATE_REBOOT_BESIDE_ERRORS, bear_errors_after_a_shutdown, outages.LATE),
    # outages._takes_front
    "the-front-is-back": (
        CRASH_OF_A_FRONT.replace("replicas: 2", "replicas: 1"),
        overlook_fronts_that_have_crashed,
        outages.LATE,
    ),
    "another-front-serves": (CRASH_OF_A_FRONT, overlook_fronts_that_have_crashed, outages.LATE),
    # progress._of_service
    "errors-without-a-limit": (
        FIX_OF_ERRORS.format("--update-order start-first"),
        replace_no_task,
        MISSING,
    ),
    "errors-that-stop-first": (
        FIX_OF_ERRORS.format("--update-order stop-first --replicas 2 --replicas-max-per-node 1"),
        replace_no_task,
        MISSING,
    ),
    "errors-beside-a-free-node": (
        FIX_OF_ERRORS.format("--update-order start-first --replicas-max-per-node 1"),
        replace_no_task,
        MISSING,
    ),
    # way_back._returns
    "the-same-image-has-worked": (
        ROLLBACK_OF_A_FIX.format("unhealthy").replace("web:3", "web:1 --env-add A=1"),
        return_to_the_previous_spec,
        SERVICE_RETURNS,
    ),
    "an-earlier-release-has-worked": (
        ROLLBACK_OF_A_FIX.format("unhealthy"),
        return_to_the_previous_spec,
        SERVICE_RETURNS,
    ),
    # way_back._has_kept_visitors
    "errors-that-were-held-back": (
        ROLLBACK_OF_A_FIX.format("500"),
        return_to_the_previous_spec,
        SERVICE_RETURNS,
    ),
}


@pytest.mark.parametrize(("text", "plant", "kind"), PLANTED.values(), ids=PLANTED)
def test_a_judge_notices_a_planted_bug(text, plant, kind, monkeypatch):
    assert judge(parse(text)).findings == []
    plant(monkeypatch)
    assert kind in {finding.kind for finding in judge(parse(text)).findings}


# progress._may_wait_for_room
STUCK_FRONTS = {
    "its-app-has-room": ("          placement: {max_replicas_per_node: 1}\n", ""),
    "its-app-is-not-updated": ("stack restart shop", "service update --force shop_nginx"),
    "the-app-is-no-dependency": ("        depends_on: [web]\n", ""),
}


@pytest.mark.parametrize(("old", "new"), STUCK_FRONTS.values(), ids=STUCK_FRONTS)
def test_only_a_dependency_that_waits_for_room_excuses_a_stuck_update(old, new, monkeypatch):
    scenario = parse(kept_text("restart-behind-an-update-without-room").replace(old, new))
    assert judge(scenario).findings == []
    replace_no_task(monkeypatch)
    # The app may be stuck too, and a verdict has only the first finding of each kind.
    stuck = (one for one in progress_findings(record(scenario)) if one.kind == UNFINISHED)
    assert "shop_nginx" in {finding.text.split()[0] for finding in stuck}


def test_a_later_command_does_not_excuse_one_whose_own_release_has_not_run(monkeypatch):
    assert judge(parse(SAME_RELEASE_TWICE)).findings == []
    take_a_long_pull_for_success(monkeypatch)
    history = record(parse(SAME_RELEASE_TWICE))
    _, first, later = history.commands
    assert later.began_s < first.ended_s <= later.ended_s
    blamed = (one for one in truth.findings(history) if str(first) in one.text)
    assert [finding.kind for finding in blamed] == [truth.EXIT_CODE]


@pytest.mark.parametrize("change", [{"message": "update in progress"}, {"order": "stop-first"}])
def test_only_a_lack_of_room_excuses_a_release_that_was_taken_back(change):
    history = record(parse(kept_text("release-without-room-beside-another-pipeline")))
    assert list(scope.findings(history)) == []
    history.specs[:] = [dataclasses.replace(spec, **change) for spec in history.specs]
    assert [finding.kind for finding in scope.findings(history)] == [scope.CANCELLED]


@pytest.mark.parametrize(("old", "new"), [("web:2-500", "web:2"), ("web:3-500", "web:3-crashes")])
def test_only_the_same_errors_before_excuse_a_missing_rollback(old, new):
    text = kept_text("errors-after-errors-beside-another-pipeline").replace(old, new)
    assert judge(parse(text)).findings == []
    history = record(parse(text.replace(" --rollback-on-failure", "")))
    assert list(scope.findings(history)) == []
    history.commands[2].request.options["--rollback-on-failure"] = ""
    assert [finding.kind for finding in scope.findings(history)] == [scope.CANCELLED]


@pytest.mark.parametrize(("machine", "asked"), [("m1", {"api:2", "api:3"}), ("w1", {"api:2"})])
def test_only_a_hung_manager_lets_a_deployment_ship_a_later_edit(machine, asked):
    text = kept_text("edit-while-the-manager-hangs")
    text = text.replace("freeze m1", f"freeze {machine}").replace("thaw m1", f"thaw {machine}")
    after_the_thaw = "+21s set compose.yaml: services.api.image = api:4\n+22s shoal service ls\n"
    history = record(parse(text + after_the_thaw))
    assert history.commands[1].releases_of("shop_api") == asked


@pytest.mark.parametrize(("later_s", "has_loss_grace"), [(1, False), (0, True)])
def test_a_task_on_a_silent_node_is_awaited_for_the_whole_loss_grace(later_s, has_loss_grace):
    history = record(parse(kept_text("new-global-task-starts-on-a-lost-node")))
    assert list(last_replica.findings(history)) == []
    history.faults = [one._replace(began_s=one.began_s + later_s) for one in history.faults]
    change = {"has_loss_grace": has_loss_grace}
    history.specs[:] = [dataclasses.replace(spec, **change) for spec in history.specs]
    assert [one.kind for one in last_replica.findings(history)] == [last_replica.GLOBAL_UPDATE]


def test_only_a_manager_may_go_on_writing_while_it_shuts_down():
    history = record(parse(kept_text("shutdown-of-a-promoted-node")))
    assert list(data.findings(history)) == []
    history.commands[1].request.arguments[:] = ["w2"]
    assert [finding.kind for finding in data.findings(history)] == [data.TWO_WRITERS]


def test_a_service_whose_deployed_replicas_have_served_has_a_way_back():
    history = record(parse(kept_text("no-way-back-to-replicas-that-never-fitted")))
    assert list(scope.findings(history)) == []
    history.specs[:] = [dataclasses.replace(spec, replicas=2) for spec in history.specs]
    assert [finding.kind for finding in scope.findings(history)] == [scope.CANCELLED]


def test_only_a_service_of_the_same_deployment_puts_off_the_check_of_a_port():
    history = record(parse(kept_text("errors-while-another-service-fails-over")))
    assert list(outages.findings(history)) == []
    last = history.commands[-1]
    request = dataclasses.replace(last.request, stack="", services=frozenset({"shop_api"}))
    history.commands[-1] = dataclasses.replace(last, request=request)
    assert [finding.kind for finding in outages.findings(history)] == [outages.LATE]


def test_after_an_activation_only_an_update_of_all_replicas_may_stop_the_last_one():
    history = record(parse(kept_text("update-of-all-replicas-after-an-activation")))
    assert list(last_replica.findings(history)) == []
    history.specs[:] = [dataclasses.replace(spec, parallelism=1) for spec in history.specs]
    assert [one.kind for one in last_replica.findings(history)] == [last_replica.UPDATE]


def test_only_a_node_that_is_cut_off_may_restart_a_replaced_task():
    history = record(parse(kept_text("restart-on-a-node-that-is-cut-off")))
    history.overlaps[:] = [one for one in history.overlaps if one.new.machine == "w1"]
    assert list(data.findings(history)) == []
    history.faults = [fault._replace(verb="power-off") for fault in history.faults]
    assert [finding.kind for finding in data.findings(history)] == [data.TWO_WRITERS]


def test_only_a_second_crash_gives_a_replica_to_an_unproven_release():
    history = record(parse(kept_text("second-crash-beside-an-attempt")))
    assert list(way_back_findings(history)) == []
    first = min(history.runs, key=lambda run: run.ended_s)
    first.signal_s = first.ended_s
    assert {finding.kind for finding in way_back_findings(history)} == {SPREADS}
