"""The cluster finder is silent about what works, and each judge notices a planted bug."""

from dataclasses import replace

import pytest

from common.reason_codes import NO_CAUSE
from manager.api import stack_variables
from manager.deployments import partial_rollbacks, pinned_versions
from manager.dispatcher.liveness import liveness
from manager.orchestrator import (
    dependencies,
    orchestrator,
    reconcile_state,
    replicated,
    restart,
    stop_gate,
    update_steps,
)
from manager.scheduler import nodeset
from tests.support.cluster.command import Result
from tests.support.finders.cluster_finder import kept
from tests.support.finders.cluster_finder.__main__ import main
from tests.support.finders.cluster_finder.generator import generate
from tests.support.finders.cluster_finder.judges import (
    data,
    detours,
    judge,
    last_replica,
    outages,
    progress,
    scope,
    truth,
    way_back,
)
from tests.support.finders.cluster_finder.recorder import record
from tests.support.scenarios.terminal import Terminal
from tests.support.scenarios.text_format import parse
from worker.agent.task_manager import TaskManager

STACK = """machines m1
file compose.yaml
    services:
      web: {image: web:1, environment: {KEY: $KEY}, secrets: [key], volumes: ["uploads:/data"]}
      api: {image: api:1, environment: {KEY: $KEY}, secrets: [key]}
      vpn: {image: vpn:1}
      agent: {image: agent:1, network_mode: "service:vpn"}
    secrets: {key: {file: ./key}}
    volumes: {uploads: {}}
put .env: KEY=first
put key: first
watch shop_api /run/secrets/key
shoal stack deploy shop
"""
WEB = """machines m1 w1
shoal service create --name web --publish 8080:80 --update-order start-first web:1
"""
REBOOT = """machines m1 w1 w2
shoal service create --name web --update-order stop-first --constraint node.role==worker --label shoal.volumes=anywhere --mount type=bind,src=/mnt/shared,dst=/data web:slow
shut-down w1
+20s start w1
"""  # noqa: E501
NO_SPARE_NODE = """machines m1 w1 w2
shoal service create --name web --replicas 2 --replicas-max-per-node 1 --update-order start-first web:1
cut-off w2
+15s shoal service update --detach --image web:2 web
+40s reconnect w2
"""  # noqa: E501
LAST_NODE = """machines m1 w1 w2
shoal service create --name web --publish 8080:80 --replicas-max-per-node 1 --update-order start-first --constraint node.role==worker web:1-slow
shut-down w2
+5s shoal service update --detach --image web:2-slow web
+40s start w2
"""  # noqa: E501
SILENT_NODE = """machines m1 w1 w2
shoal service create --name web --replicas 2 --publish 8080:80 --constraint node.role==worker web:1-slow
power-off w1
+2s shoal service scale web=1
+8s start w1
"""  # noqa: E501
ERROR_PAGES = """machines m1
shoal service create --name web --update-order {} --label shoal.route=web.example.com:80 web:1
shoal service update --image web:2-500 web
shoal service update --update-failure-action rollback --image web:3-crashes web
"""
# The role may not use the bind mount, so it can change only api.
BEYOND_THE_ROLE = """machines m1
file compose.yaml
    services:
      web: {{image: web:1, environment: {{KEY: $KEY}}, volumes: ["/mnt/shared:/data"]}}
      api: {{image: api:1}}
put .env: KEY=first
shoal stack deploy shop
set compose.yaml: services.api.image = api:2
{}
shoal stack env set shop KEY=second
"""
BY_ROLE = "as ci: shoal stack deploy shop api\n"
FIX_OF_ERRORS = """machines m1 w1
shoal service create --name web --publish 8080:80 --update-order start-first --replicas-max-per-node 1 {}
shoal service update --detach {} web
"""  # noqa: E501
UPLOADS = "type=volume,src=uploads,dst=/data"


def return_to_any_spec(patch):
    patch.setattr("manager.orchestrator.way_back.revisions.is_proven", lambda _: True)


def forget_pinned_secrets(patch):
    patch.setattr(pinned_versions, "pin_old_versions", lambda view, copy: copy)


def start_beside_a_stopping_task(patch):
    patch.setattr(reconcile_state, "is_stopping", lambda *_: False)


def overlook_a_lack_of_room(patch):
    patch.setattr(orchestrator, "_lets_old_stop", lambda *_, **__: False)
    patch.setattr(orchestrator, "_fits_differently", lambda *_: False)


def overlook_silence(patch):
    patch.setattr(liveness, "SILENT_BEATS", 100)


def place_on_silent_nodes(patch):
    none = property(lambda _: frozenset(), lambda *_: None)
    patch.setattr(nodeset.NodeSet, "silent", none, raising=False)


def update_all_at_once(patch):
    rules_of = update_steps.rules_of
    patch.setattr(update_steps, "rules_of", lambda one: replace(rules_of(one), parallelism=0))
    patch.setattr(update_steps, "parallelism", lambda _: 0)
    patch.setattr(stop_gate.StopGate, "obstacle", lambda *_: NO_CAUSE)


def leave_a_crashed_replica_for_last(patch):
    in_order = update_steps.in_update_order
    patch.setattr(restart, "may_restart", lambda *_: False)
    patch.setattr(update_steps, "in_update_order", lambda *given: in_order(*given)[::-1])


def make_room_with_the_last_replica(patch):
    patch.setattr(stop_gate.StopGate, "has_other_replica", lambda *_: True)


def keep_any_slot(patch):
    patch.setattr(replicated, "_keep_lowest_slots", lambda *_: None)


def stop_owners_first(patch):
    patch.setattr(TaskManager, "may_have_process", False)


def forget_removed_stacks(patch):
    patch.setattr("manager.deployments.removed_stacks._has_volumes", lambda *_: False)


def stop_first_in_drains(patch):
    patch.setattr("manager.orchestrator.graceful_drain._may_run_twice", lambda *_: False)


def go_back_only_to_successes(patch):
    patch.setattr(partial_rollbacks, "target_among_failures", lambda *_: 0)


def await_migrations_in_restarts(patch):
    patch.setattr(dependencies, "_has_passed", lambda *_: False)


def limit_each_stored_file(patch):
    patch.setattr(stack_variables, "_file_limits", lambda view, name, inputs: (name,))


def replace_no_task(patch):
    patch.setattr(update_steps, "_replace_next", lambda *_: update_steps.NO_CAUSE)


def kept_text(name):
    return (kept.DIRECTORY / f"{name}.txt").read_text()


def only_exit_with(code, output=""):
    """Let each command do nothing, except those that create services."""

    def plant(patch):
        async def run(terminal, line, machine_name):
            if line == "stack deploy shop" or line.startswith("service create"):
                return await really_run(terminal, line, machine_name)
            return Result(code, output, "", output)

        really_run = Terminal.type
        patch.setattr(Terminal, "type", run)

    plant.__name__ = f"only_exit_with_{code}"
    return plant


PLANTED = [
    (ERROR_PAGES.format("start-first"), return_to_any_spec, {way_back.SERVICE_RETURNS}),
    (WEB + "shoal node drain --wait m1", stop_first_in_drains, {last_replica.SUCCESSOR}),
    (WEB + "shoal node drain --wait m1", only_exit_with(0), {truth.UNDONE}),
    (WEB + "shoal service scale web=3", only_exit_with(0), {truth.UNDONE}),
    (STACK + "shoal stack stop shop", only_exit_with(0), {truth.UNDONE}),
    (STACK + "shoal stack deploy shop web", only_exit_with(1), {progress.FAILS}),
    (
        STACK
        + "edit compose.yaml: web:1 -> web:2\nshoal stack deploy shop\nshoal stack rollback shop",
        only_exit_with(0, "Deployment 3 of shop runs with the specs of 1."),
        {truth.ROLLED_BACK},
    ),
    (
        STACK + "put key: second\nshoal stack deploy shop web\nshoal stack env set shop KEY=v2",
        forget_pinned_secrets,
        {scope.ENV_SET},
    ),
    (
        STACK + "shoal stack env set shop KEY=v2\nshoal stack down shop\nshoal stack up shop",
        forget_removed_stacks,
        {data.LOST_KEY, detours.CHANGED},
    ),
    (STACK + "shoal service update --env-add A=1 shop_vpn", stop_owners_first, {data.ESCAPE}),
    (
        kept_text("two-pipelines-after-a-failed-first-deployment"),
        go_back_only_to_successes,
        {scope.CANCELLED},
    ),
    (kept_text("no-deps-after-a-failed-migration"), await_migrations_in_restarts, {progress.FAILS}),
    (kept_text("scale-down-while-the-lowest-slot-is-lost"), keep_any_slot, {progress.HIGH_SLOT}),
    (REBOOT, start_beside_a_stopping_task, {data.TWO_WRITERS}),
    (SILENT_NODE, overlook_silence, {outages.LATE}),
    (
        kept_text("shutdown-beside-a-node-that-has-just-hung").replace("+4s shut", "+7s shut"),
        place_on_silent_nodes,
        {outages.LATE},
    ),
    (
        kept_text("global-batch-just-after-a-shutdown").replace("m1 w1 w2", "m1 w1 w2 w3"),
        update_all_at_once,
        {last_replica.BATCH},
    ),
    (
        kept_text("global-replica-crashes-on-a-paused-node").replace("pause w1", "pause m1"),
        leave_a_crashed_replica_for_last,
        {outages.LATE},
    ),
    (LAST_NODE, make_room_with_the_last_replica, {outages.LATE}),
    (NO_SPARE_NODE, overlook_a_lack_of_room, {f"{progress.WAKE_UP}: Orchestrator"}),
    *(
        (BEYOND_THE_ROLE.format(steps), limit_each_stored_file, {progress.FAILS})
        for steps in (
            "as ci: shoal stack restart shop api",
            "set compose.yaml: services.web.image = web:2\nas ci: shoal stack deploy shop",
            BY_ROLE + "shoal stack deploy shop",
        )
    ),
    *(
        (text, replace_no_task, {progress.MISSING})
        for text in (
            FIX_OF_ERRORS.format("web:1-500", f"--image web:2 --mount-add {UPLOADS}"),
            FIX_OF_ERRORS.format("wiki:1-500", "--image wiki:2"),
            kept_text("errors-keep-their-room-at-the-home").replace("wiki:1-500", "web:1-500"),
        )
    ),
]


def kinds_in(scenario):
    return {finding.kind for finding in judge(scenario).findings}


@pytest.mark.parametrize(
    ("text", "plant", "kinds"), PLANTED, ids=[plant.__name__ for _, plant, _ in PLANTED]
)
def test_a_judge_notices_a_planted_bug(text, plant, kinds, monkeypatch):
    assert kinds_in(parse(text)) == set()
    plant(monkeypatch)
    assert kinds_in(parse(text)) >= kinds


@pytest.mark.parametrize("seed", range(32))
def test_a_seed_shows_only_known_faults(seed):
    assert kinds_in(generate(seed)) <= kept.known_kinds()


def test_error_pages_that_have_had_the_visitors_are_a_way_back():
    assert kinds_in(parse(ERROR_PAGES.format("stop-first"))) == set()


@pytest.mark.parametrize(
    "steps",
    [
        BY_ROLE + "shoal stack deploy shop web",
        "set compose.yaml: services.api.image = api:2-crashes\n"
        + BY_ROLE
        + "set compose.yaml: services.api.image = api:3\nshoal stack deploy shop api",
        BY_ROLE + "set compose.yaml: services.api.image = api:3\nshoal stack deploy shop\n"
        "shoal stack rollback shop",
        BY_ROLE + "set compose.yaml: services.api.image = api:3-crashes\n"
        "shoal stack deploy --detach --rollback-on-failure shop\nwait 60s",
    ],
    ids=["partly-replaced", "failed", "rolled-back-to", "returned-to-after-a-failure"],
)
def test_a_file_of_the_role_excuses_a_refused_env_set(steps):
    history = record(parse(BEYOND_THE_ROLE.format(steps)))
    assert "so its limits apply" in history.commands[-1].output
    assert list(progress.findings(history)) == []


def test_error_pages_keep_their_room_beside_a_named_volume():
    text = FIX_OF_ERRORS.format(f"--mount {UPLOADS} web:1-500", "--image web:2")
    history = record(parse(text))
    assert [run.release for run in history.runs] == ["web:1-500"]
    assert list(progress.findings(history)) == []


def test_commands_overlap_and_each_has_its_own_output():
    step = "shoal service create --name slow web:slow\n+1s shoal service create --name quick web:1"
    history = record(parse(f"machines m1\n{step}\n+2s for 1s: shoal service scale slow=2"))
    slow, quick, interrupted = history.commands
    assert slow.began_s < quick.began_s < quick.ended_s < slow.ended_s
    assert [command.exit_code for command in history.commands] == [0, 0, 130]
    assert interrupted.ended_s == pytest.approx(interrupted.began_s + 1)
    assert "2 of 2 tasks" in slow.output
    assert "of 2" not in quick.output


def test_a_big_release_is_pulled_for_twenty_seconds():
    history = record(parse("machines m1\nshoal service create --name web web:4-big"))
    assert history.runs[0].started_s - history.commands[0].began_s >= 20


def test_a_file_is_played_with_its_timeline_and_its_verdict(tmp_path, monkeypatch, capsys):
    path = tmp_path / "reboot.txt"
    path.write_text(REBOOT)
    assert main([str(path)]) == 0
    assert "web.1 (web:slow) on w1 is stopped" in capsys.readouterr().out
    start_beside_a_stopping_task(monkeypatch)
    assert main([str(path)]) == 1
    assert f"BROKEN {data.TWO_WRITERS}" in capsys.readouterr().out
    assert main([str(tmp_path / "missing.txt")]) == 2
    path.write_text("machines m1\nshoal servce ls")
    assert main([str(path)]) == 2


@pytest.mark.parametrize("options", ["--seeds 60-54", "--kind Truth", "--processes 0"])
def test_a_search_that_would_try_nothing_is_refused(options):
    with pytest.raises(SystemExit, match="2"):
        main(options.split())
