"""The parts of `make advice-finder` that need no lab, and who runs each kind of advice."""

import sys
from collections import Counter

import pytest

from tests.support.finders.advice_finder import judge, kinds, reading, runs
from tests.support.finders.advice_finder.__main__ import main
from tests.support.finders.advice_finder.case import (
    MACHINE_TROUBLES,
    SEEDS_PER_LAB,
    STACK_TROUBLES,
    TRAITS,
    draw,
    parse,
)
from tests.support.finders.advice_finder.runs import Result, by_lab
from tests.support.paths import ROOT

CASES = {f"seed {seed}": draw(seed) for seed in range(200)}
# A kind of advice -> a case that runs it. The finder prints what it has run.
SEEDS = {
    "node recover": "backup dead",
    "route maintenance": "maintenance",
    "service logs": "unattended errors",
    "service logs --tail": "unattended crash",
    "stack rollback": "crash",
    "volume forget": "dead",
    "why": "db-crashes",
}
_DIAGNOSIS = "unit/manager/diagnosis/"
_RARE = f"{_DIAGNOSIS}test_rare_remedies.py::test_"
_ON_A_LAB = "integration/monitoring/test_remedies.py::test_"
_MOVES = "integration/volumes/test_volume_move.py::test_"
# A test -> the kinds of advice whose commands it runs
TESTS = {
    "sim/cluster/test_new_nodes.py::test_the_advice_for_renumbered_managers_ends_the_outage": (
        "swarm init --force-new-cluster",
    ),
    f"{_DIAGNOSIS}test_remedies.py::test_each_way_out_ends_the_problem": (
        "network create --driver",
        "node activate",
        "node update",
        "node update --label-add",
        "service rollback",
        "service update",
        "service update --depends-on",
        "service update --force",
        "service update --health-start-period",
        "service update --image",
        "service update --limit-memory",
        "service update --log-driver",
        "service update --loss-grace",
        "service update --network-rm --network-add",
        "service update --publish-rm --publish-add",
        "service update --replicas",
        "service update --replicas-max-per-node",
        "service update --update-order",
    ),
    f"{_DIAGNOSIS}test_remedies.py::test_a_node_is_to_be_removed_only_if_no_files_go_with_it": (
        "node rm --force",
        "volume homes",
    ),
    f"{_DIAGNOSIS}test_remedies.py::test_replicas_on_one_node_are_a_warning": (
        "service rebalance",
    ),
    f"{_DIAGNOSIS}test_groups.py::test_an_update_waits_for_a_lost_member_until_the_label_is_off": (
        "service update --label-add",
    ),
    f"{_DIAGNOSIS}test_job_problems.py::test_each_way_out_ends_the_problem_of_a_job": (
        "service update --schedule-overlap",
    ),
    "sim/test_crashing_releases.py::test_two_broken_updates_are_both_taken_back": (
        "service rollback --to",
    ),
    f"{_RARE}the_command_ends_its_problem": (
        "certificate disable",
        "service update --label-rm",
        "service update --no-healthcheck",
        "service update --restart-condition --force",
        "service update --§-order",
    ),
    f"{_RARE}a_port_that_is_not_needed_is_removed": ("service update --publish-rm",),
    f"{_ON_A_LAB}the_files_of_a_drained_node_move": ("volume move",),
    f"{_ON_A_LAB}a_node_gets_the_configuration_of_a_network": (
        "network create --config-only --subnet",
    ),
    f"{_ON_A_LAB}a_manager_that_is_gone_for_good_is_demoted_and_removed": ("node demote",),
    f"{_MOVES}a_volume_moves_with_its_service": ("volume rm --node", "volume set-home"),
    f"{_MOVES}volumes_are_backed_up_and_restored": ("service update --backup-by",),
    "integration/monitoring/test_alerts.py::test_a_lasting_error_is_posted": (
        "alert rm",
        "alert test",
    ),
    "integration/backups/test_restore_failures.py::test_bad_days_change_nothing": (
        "backup check",
        "backup run",
    ),
    "integration/backups/test_stack_restores.py::test_a_file_and_a_stack_come_back": (
        "backup restore",
    ),
    "unit/cli/commands/cluster/test_backup_commands.py::test_restore_sends_its_flags": (
        "backup restore --version",
        "backup restore --version --to",
    ),
    "integration/backups/test_released_kit.py::test_the_stack_comes_back_with_its_data": (
        "node add --new-cluster --restore",
    ),
    "integration/backups/test_lost_machine.py::test_a_partition_leaves_one_writer": (
        "volume forget --from",
    ),
    "integration/cluster/test_recovery.py::test_the_last_of_three_machines_can_force": (
        "node promote",
        "swarm init --force-new-cluster --dry-run",
    ),
    "integration/cluster/test_changing_machines.py::test_a_clone_stays_out": (
        "swarm leave --force",
    ),
    "integration/cluster/test_node_add.py::test_a_closed_port_is_named_with_its_direction": (
        "node add --manager",
    ),
    "integration/daemon/test_cli_containers.py::test_prune_removes_unused": (
        "system df --verbose",
    ),
    "integration/images/test_pull_in_a_cluster.py::test_all_nodes_pull_a_private_image": (
        "service update --with-registry-auth",
    ),
    "integration/routes/test_cdn.py::test_each_remedy_works": ("certificate renew",),
    "integration/routes/test_certificates.py::test_users_see_the_certificate_but_no_key": (
        "certificate ls",
    ),
    "integration/routes/test_certificates.py::test_no_order_without_the_terms": (
        "certificate enable",
    ),
    "integration/routes/test_routes.py::test_the_options_of_routes_work_together": (
        "secret update",
    ),
    "integration/small/test_disk_pressure.py::test_a_volume_keeps_its_files_and_is_read_only": (
        "stack run --entrypoint",
    ),
    "integration/small/test_disk_pressure.py::test_releases_go_on_when_the_disk_cannot_keep": (
        "stack rollback --to",
    ),
    "integration/test_first_day.py::test_six_steps_lead_from_a_compose_file": ("stack deploy",),
    "compat/test_access.py::test_revoking_ends_open_streams_on_all_managers": ("access rm",),
    "compat/test_docker_cli.py::test_a_service_can_use_a_cluster_volume": (
        "service ps",
        "volume create --driver --type",
        "volume update --availability",
    ),
    "sim/test_volume_finder.py::test_a_drawn_sequence_keeps_the_promise": (
        "service rm",
        "service scale",
        "service update --detach",
        "volume cancel",
        "volume move --from",
    ),
    "unit/cli/commands/networks/test_certificate_commands.py::test_enable_switches_the_probe": (
        "certificate enable --no-probe",
    ),
    "unit/cli/commands/volumes/test_volume_move.py::test_ctrl_c_only_ends_the_wait": (
        "volume wait",
    ),
    "sim/cluster/test_stopped_stacks.py::"
    "test_stop_and_start_keep_order_files_replicas_and_addresses": ("stack start",),
    "sim/cluster/test_overlapping_tasks.py::test_why_shows_how_to_read_what_was": ("run --rm",),
    "integration/test_trial_cluster.py::test_the_cluster_behaves": ("dev start", "ps"),
    "integration/test_trial_cluster.py::test_data_and_ports": ("dev stop", "dev up --machines"),
    "integration/test_trial_cluster.py::test_an_ordinary_user": ("dev up --config",),
    "unit/cli/commands/monitoring/test_top.py::test_top_restores_the_terminal": ("top",),
    "unit/cli/host_check/test_check.py::test_exit_code_is_1_if_there_is_an_error": ("check",),
    "upgrade/test_node_upgrade.py::test_a_single_manager_passes_each_release": ("node upgrade",),
}


def test_each_kind_of_advice_has_a_seed_or_a_test_that_runs_it():
    tested = {kind for some in TESTS.values() for kind in some}
    assert kinds.all_kinds() - tested - SEEDS.keys() == set()


@pytest.mark.parametrize("test", TESTS)
def test_a_named_test_exists(test):
    path, _, beginning = test.partition("::")
    assert f"def {beginning}" in (ROOT / "tests" / path).read_text()


@pytest.mark.parametrize("kind", SEEDS)
def test_a_named_case_is_part_of_a_seed(kind):
    assert any({*SEEDS[kind].split()} <= {*str(case).split()} for case in CASES.values())


def test_a_command_is_of_the_kind_with_most_of_its_flags():
    known = {"service update", "service update --force", "node recover", "top"}
    commands = [("service", "update", "--force", "a"), ("node", "recover", "--yes", "m3")]
    assert kinds.kinds_of(commands, known) == {"service update --force", "node recover"}


def test_the_seeds_have_each_trouble_need_few_labs_and_can_be_repeated():
    assert all(parse(str(case)) == case for case in CASES.values())
    assert all(1 <= len(case.troubles) + bool(case.machine) <= 2 for case in CASES.values())
    words = {word for case in CASES.values() for word in str(case).split()}
    assert words == {*TRAITS, *STACK_TROUBLES, *MACHINE_TROUBLES}
    assert len(list(by_lab(CASES))) == len(CASES) // SEEDS_PER_LAB


def played_labs(monkeypatch, *arguments):
    """Return the cases that the command gives to each lab, without starting one."""

    def play(cases, code):
        labs.append(cases)
        return [Result("", "", set(), set())] * len(cases)

    labs = []
    monkeypatch.setattr(runs, "play", play)
    monkeypatch.setattr(kinds, "all_kinds", set)  # it would read all of the source
    monkeypatch.setattr(sys, "argv", ["advice_finder", *arguments])
    assert main() == 0
    return labs


def test_the_default_run_has_a_fifth_of_the_cases_of_each_kind_of_lab(monkeypatch):
    played = Counter(case.lab for cases in played_labs(monkeypatch) for case in cases)
    drawn = Counter(case.lab for case in CASES.values())
    assert played == {lab: count // 5 for lab, count in drawn.items()}


@pytest.mark.parametrize(("text", "seeds"), [("40", range(40)), ("58-61", range(58, 62))])
def test_given_seeds_are_played_in_a_row(text, seeds, monkeypatch):
    labs = played_labs(monkeypatch, "--seeds", text)
    assert [case for cases in labs for case in cases] == [draw(seed) for seed in seeds]


@pytest.mark.parametrize("text", ["crush", "dead off"])
def test_a_wrong_case_is_refused(text):
    with pytest.raises(ValueError, match=text.split()[0]):
        parse(text)


def test_the_commands_of_an_error_are_read_in_their_order():
    output = (
        "Warning: to see it, run: shoal stack ps shop\nError: deployment 2 of shop failed\n"
        "To go back, run: shoal stack rollback shop\nFor what to do, run: shoal why"
    )
    ways = list(reading.ways_of_error(output))
    assert [way.changes for way in ways] == [(("stack", "rollback", "shop"),), ()]


@pytest.mark.parametrize(
    ("uploads", "advice", "is_lost"),
    [
        ("early late", "start m3", False),
        ("early", "start m3", True),
        ("early", "go on from the backup, without the last minute of writes", False),
        ("late", "go on from the backup, without the last minute of writes", True),
        ("", "start empty: shoal volume forget shop_uploads", False),
        ("", "start empty: shoal volume forget shop_cache", True),
    ],
)
def test_only_what_the_advice_names_may_be_lost(uploads, advice, is_lost):
    page = judge.Page.parse(f"web 2;uploads {uploads};rows early late;worker 2 17")
    assert any(judge.judge_data(page, "shop", ["early", "late"], [advice])) == is_lost


@pytest.mark.parametrize(("good", "faults"), [(1, 0), (2, 1), (3, 2)])
def test_a_good_release_has_to_stay(good, faults):
    page = judge.Page.parse("web 2;uploads;rows;worker 1 17")
    assert len(list(judge.judge_releases(page, good))) == faults


@pytest.mark.parametrize(
    ("output", "is_excused"),
    [
        ("… are restored, but …\nError: shop1_worker: a task failed 7 times", True),
        ("… are restored, but …\r\nError: unverified: route shop1.test fails", True),
        ("… are restored, but …\nError: route shop12.test fails", False),
        ("Error: shop1_db: its volume could not be restored", False),
    ],
)
def test_a_recovery_may_fail_only_for_a_stack_with_a_trouble_of_its_own(output, is_excused):
    assert reading.is_only_about(output, {"shop1"}) == is_excused
