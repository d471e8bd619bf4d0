"""Runs the finder on some seeds, and on the sequences with which it has found faults.

`make project-finder STEPS='…'` shows what happens in one of them.
"""

import pytest

from manager.deployments import data_losses, file_conflicts, variable_origins
from manager.deployments.file_merge import FileMerge
from tests.support.ci_sample import first_in_ci
from tests.support.finders.project_finder.draw import sequence
from tests.support.finders.project_finder.runs import run

CASES = {
    "a rollback after a download": (
        "start; deploy ann; app write uploads/invoice.txt; download ann uploads; deploy ann +yes; "
        "rollback ann +yes"
    ),
    "a failed release that adds a file without git": (
        "start; deploy ann; write ann config/extra/more.ini; deploy ann fail guard"
    ),
    "a rollback by number after env set": "start; deploy ann; set ann TOKEN; rollback ann to=1",
    "CI's own variable from a new directory": (
        "start git job-directories; copy-env ci ann; deploy ci; env ci TOKEN; deploy ci"
    ),
    "a generated page": (
        "start git; write ann site/new.html; deploy ann; write ann site/new.html; deploy ann; "
        "clean ann; deploy ann"
    ),
    "a yes whose deployment has failed beside the old task": (
        "start git start-first; deploy ann; write ann uploads/photo.jpg; deploy ann fail +yes; "
        "deploy ann"
    ),
    "an automatic rollback past an earlier failure": (
        "start git; deploy ann; app write data/rows; rename bob data; deploy bob +yes; "
        "rename ann data; deploy ci fail +yes; pull bob; deploy bob fail guard"
    ),
    "a new line in an env file that was taken over": (
        "start git; deploy ann; set ann DEBUG; env bob DEBUG; deploy bob +yes; env bob TOKEN; "
        "deploy bob"
    ),
    "a clone after a download": (
        "start git readme; deploy ann; app write uploads/invoice.txt; download ann uploads; "
        "deploy ann +yes; deploy ci +yes"
    ),
    "a failed deployment after a download": (
        "start; deploy ann; app write config/users.yml; download bob config; deploy bob fail guard"
    ),
    "a local log beside a deployed key": (
        "start git; write ann config/signing.key; deploy ann; run ann config/server.log; "
        "deploy ann +keep"
    ),
    "a clone without a deployed key": "start git; write ann site/tls.key; deploy ann; deploy ci",
    "a leftover": "start git; deploy ann; run bob uploads/invoice.txt; deploy bob",
    "a file that the application has deleted": (
        "start git; deploy ann; app delete config/users.yml; edit ann config/app.ini; deploy ann"
    ),
    "a conflict": (
        "start git; deploy ann; app write config/users.yml; edit ann config/users.yml; deploy ann; "
        "restart ann; choose ann project"
    ),
    "a choice while an older task runs": (
        "start git start-first; deploy ann; app write config/users.yml; edit ann config/users.yml; "
        "deploy ann fail; choose ann project"
    ),
    "a developer's env file": "start one-env; deploy ann; dev-env bob; deploy bob",
    "forgotten options": (
        "start env-file override profile; deploy ann; dev-env ann; "
        "deploy ann no-env-file no-override no-profile"
    ),
    "a rollback after env set": (
        "start; deploy ann; release ann; deploy ann; set ann TOKEN; rollback ann +keep"
    ),
    "two renames": (
        "start data-path; deploy ann; app write data/rows; rename ann db data; deploy ann +keep"
    ),
    "a removal beside a rename": (
        "start git; deploy ann; remove ann config/users.yml; rename ann config; deploy ann +keep"
    ),
    "a rename after its failure": (
        "start; deploy ann; app write uploads/invoice.txt; rename ann uploads; "
        "deploy ann fail guard +yes; deploy ann"
    ),
    "a rename after its failure beside the old task": (
        "start git start-first; deploy ann; app write uploads/invoice.txt; rename ann uploads; "
        "deploy ann fail +yes; deploy ann"
    ),
    "a rename again after its rollback": (
        "start; deploy ann; app write uploads/invoice.txt; rename ann uploads; deploy ann +yes; "
        "app write uploads/invoice.txt; rename ann /uploads; rollback ann; deploy ann"
    ),
    "a new file from CI without git": (
        "start git export readme; deploy ann; edit bob uploads/invoice.txt; deploy ci"
    ),
    "the last file of a directory": (
        "start git readme; deploy ann; remove ann uploads/README; deploy ann"
    ),
    "a guarded deployment from CI removes a user of changed files": (
        "start; deploy ann; edit ann site/a.css; rename ann web config; deploy ci guard +yes"
    ),
    "the shell after env unset": "start; deploy ann; unset ann API_KEY; deploy ann shell=API_KEY",
    "--keep-env beside --env-file": (
        "start env-file; deploy ann; env bob MASTER; deploy bob +keep +yes"
    ),
    "the application deletes its file of a conflict": (
        "start git; deploy ann; app write uploads/photo.jpg; edit bob uploads/photo.jpg; "
        "deploy bob; app delete uploads/photo.jpg; deploy bob; choose bob volume; restart bob"
    ),
    "CI without git replaces a file that has never arrived": (
        "start git export; deploy ann; app write config/extra/more.ini; "
        "edit ann config/extra/more.ini; write bob config/extra/more.ini; deploy bob +yes; "
        "deploy ci"
    ),
    "a failed release has the text that the application has written": (
        "start; deploy ann; edit bob config/app.ini; deploy ci; upload ann config/app.ini; "
        "deploy ann fail guard"
    ),
    "a path gets its former name and volume back": (
        "start; deploy ann; app write config/users.yml; rename ann config; deploy ann +yes; "
        "deploy bob +yes"
    ),
    "a key that was added between a rename and the rename back": (
        "start git; deploy ann; app write config/users.yml; rename ann config; "
        "write ann config/signing.key; deploy ann +yes; rename ann config; deploy ann +yes"
    ),
    "CI without git renames a path back": (
        "start git export ci-admin; deploy ann; rename ann config; deploy ann +yes; "
        "rename ann config; edit ann config/app.ini; deploy ci +yes"
    ),
    "--keep-env beside the --env-file that CI has chosen": (
        "start env-file; copy-env ci ann; deploy ci; env bob API_KEY; deploy bob +keep"
    ),
    "a rename with an ignored leftover": (
        "start git ignore; deploy ann; app write uploads/invoice.txt; run ann uploads/photo.jpg; "
        "rename ann uploads; deploy ann +yes"
    ),
    "env set for an unused line of .env": (
        "start; deploy ann; dev-env ann; deploy ann; set ann DEBUG"
    ),
    "a yes to a variable beside a colleague's key": (
        "start git; write ann site/tls.key; deploy ann; env bob TOKEN; deploy bob +yes"
    ),
    "a renamed directory that the checkout lacks": (
        "start git; write ann uploads/README; deploy ann; app write uploads/invoice.txt; "
        "remove ann uploads/README; rename ann uploads; deploy ann +keep"
    ),
    "a line of env_file: that a colleague has added again": (
        "start one-env; deploy ann; env ci DEBUG; deploy ci +yes; copy-env bob ann; "
        "deploy bob +yes; dev-env ann; deploy ann"
    ),
    "--keep-env takes a rollback past a database's new volume": (
        "start; deploy ann; rename ann data; deploy ann +yes; app write data/rows; set ann DEBUG; "
        "rollback ann +keep"
    ),
    "a rollback to a deployment whose file has left git since": (
        "start git; deploy ann; untrack ann config/users.yml; deploy ann; deploy bob fail guard; "
        "pull bob; deploy bob"
    ),
    "the volume's side of a file that has deployed content": (
        "start; deploy ann; upload ann config/app.ini; edit ann config/app.ini; choose ann volume"
    ),
    "an edit beside a local log in a path that is mounted again": (
        "start; deploy ann; app write config/users.yml; rename ann config; deploy ann +yes; "
        "run ann config/server.log; edit ann config/users.yml; rename ann config; deploy ann +yes"
    ),
    "a local run's key in a path that is mounted again": (
        "start; deploy ann; app write config/users.yml; rename ann config; deploy ann +yes; "
        "run ann config/server.log config/signing.key; rename ann config; deploy ann +yes"
    ),
}


@pytest.mark.long_matrix
@pytest.mark.parametrize("name", CASES)
def test_a_sequence_that_has_failed_keeps_the_rules(name):
    result = run(CASES[name].split("; "))
    assert result.broken is None, "\n".join(result.log)


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", range(2))
def test_a_random_sequence_keeps_the_rules(seed):
    result = run(sequence(seed))
    assert result.broken is None, "\n".join(result.log)


@pytest.mark.parametrize(
    ("module", "guard", "name", "finding"),
    first_in_ci(
        (data_losses, "find", "two renames", "data behind without a yes"),
        (variable_origins, "find_losses", "a developer's env file", "another's value"),
        (file_conflicts, "of_service", "a conflict", "does not show an edit"),
        (FileMerge, "_is_only_absent", "a clone without a deployed key", "stops needlessly"),
        (FileMerge, "_may_remove", "a generated page", "stops needlessly"),
        (variable_origins, "_is_from", "CI's own variable from a new directory", "needlessly"),
    ),
)
def test_the_finder_notices_a_missing_guard(monkeypatch, module, guard, name, finding):
    monkeypatch.setattr(module, guard, lambda *_, **__: [])
    assert finding in run(CASES[name].split("; ")).kind
