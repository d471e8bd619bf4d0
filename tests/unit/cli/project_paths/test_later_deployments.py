"""The files of mounted paths from several checkouts, with the real commands and the real API."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.client.errors import ApiError
from cli.deploy import pipeline
from common.model import project_mounts
from common.model.secret import Secret
from common.model.stack import Stack
from tests.support.team import running_team

SQLITE = "SQLite format 3\0rows"
DEPLOY = "stack deploy s"
KINDS = pytest.mark.parametrize("mount", ["./d:/d", "./d:/d:ro"])


@pytest.fixture
def team(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    with running_team(tmp_path, monkeypatch) as made:
        yield made


def compose(*mounts, image="app:1", **keys):
    tree = {"services": {"web": {"image": image, "volumes": mounts}}, **keys}
    return {"compose.yaml": json.dumps(tree)}


def git(*words):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run(["git", *identity, *words], check=True, capture_output=True)


def commit(team, checkout, files):
    team.enter(checkout, files)
    git("init", "-q")
    git("add", "--force", "--", *files)
    git("commit", "-qam", "change", "--allow-empty")


def clone(team, checkout):
    git("clone", "-q", ".", f"../{checkout}")
    team.enter(checkout, {})


def mounts(team):
    return project_mounts.from_spec(team.web.task_template.container_spec)


def entries(team):
    view = team.store.view()
    result = {}
    for mount in mounts(team):
        parts = [view.find(Secret, name=name)[0].spec.data for name in mount.secrets]
        for file in project_mounts.unpack(parts):
            result[str(Path(mount.target, file.path))] = file
    return result


def files(team):
    return {name: file.data.decode() for name, file in entries(team).items() if file.data}


def assert_no_change(team, flags=""):
    before = team.web.task_template
    team.run(f"{DEPLOY} {flags}")
    assert team.web.task_template == before


def deploy_as_0_5_0(team, monkeypatch, flags="", **more):
    """Deploy as the command of that release does, which says nothing about its checkout."""
    resolve = pipeline._resolve_paths

    def as_before(client, project, spec, deployed, choices):
        old = deployed._replace(checks_losses=False, release="")
        return resolve(client, project, spec, old, choices)

    with monkeypatch.context() as patch:
        patch.setattr(pipeline, "_resolve_paths", as_before)
        return team.run(f"{DEPLOY} {flags}", **more)


def forget_origins(team):
    team.change(Stack, lambda stack: replace(stack, file_origins=None))


@KINDS
def test_a_file_that_git_had_goes_unasked_also_after_a_copy_without_git(team, mount):
    commit(team, "ann", compose(mount) | {"d/a": "a", "d/old/b": "b"})
    team.run(DEPLOY)
    shutil.copytree(".", "../export", ignore=shutil.ignore_patterns(".git"))
    team.enter("export", {"d/a": "edited"})
    team.run(DEPLOY)
    assert files(team) == {"/d/a": "edited", "/d/old/b": "b"}
    Path("d/old/b").unlink()
    team.run(DEPLOY)
    assert list(entries(team)) == ["/d/a"]
    assert mounts(team)[0].removed == (() if mount.endswith(":ro") else ("old/b",))
    assert_no_change(team)


@pytest.mark.long_matrix
@KINDS
@pytest.mark.parametrize("tracked", [{"d/a": "a"}, {"d/.gitignore": ""}])
def test_a_clone_without_a_deployed_file_keeps_it_unless_it_accepts_the_loss(team, mount, tracked):
    commit(team, "ann", compose(mount) | tracked)
    team.enter("ann", {"d/photo": "p"})
    team.run(DEPLOY)
    clone(team, "ci")
    assert_no_change(team)
    assert "./d/photo stays deployed" in team.run(DEPLOY)
    assert "./d/photo stays deployed" in team.run("stack plan s")
    assert "./d/photo" not in team.run(f"{DEPLOY} --keep-files")
    team.run("stack env set s A=b")
    assert_no_change(team)
    team.run(f"{DEPLOY} --accept-losses")
    assert "/d/photo" not in files(team)
    assert mounts(team)[0].removed == (() if mount.endswith(":ro") else ("photo",))
    assert_no_change(team)


@KINDS
def test_a_refusal_lists_the_files_that_its_flag_would_delete(team, mount):
    commit(team, "ann", compose(mount) | {"d/a": "a"})
    team.enter("ann", {"d/tls.key": "k"})
    team.run(DEPLOY)
    clone(team, "bob")
    team.enter("bob", {"d/local.ini": "l"})
    assert "./d/tls.key is missing here, and would be deleted" in team.run(DEPLOY, fails=True)
    assert_no_change(team, "--keep-files")


def test_a_file_that_its_sender_may_have_deleted_does_not_just_stay(team):
    commit(team, "ann", compose("./d:/d") | {"d/a": "a", "d/untracked": "u"})
    git("rm", "--cached", "d/untracked")
    git("commit", "-qm", "untrack")
    team.enter("ann", {"d/photo": "p"})
    team.run(DEPLOY)
    Path("d/photo").unlink()
    assert "./d/photo is missing here" in team.run(DEPLOY, fails=True)
    clone(team, "bob")
    assert "./d/untracked is missing here" in team.run(DEPLOY, fails=True)


def test_keep_files_does_not_hold_up_a_removal_in_git(team):
    commit(team, "ann", compose("./d:/d") | {"d/a": "a", "d/b": "b"})
    team.run(DEPLOY)
    git("rm", "d/b")
    team.run(f"{DEPLOY} --keep-files")
    assert files(team) == {"/d/a": "a"}
    assert_no_change(team)


@pytest.mark.parametrize("mount", ["./keys/a.key:/k:ro", "./keys:/k:ro"])
def test_an_ignored_key_is_neither_missed_by_a_clone_nor_replaced_unasked(team, mount):
    commit(team, "ann", compose(mount, "./a.conf:/a") | {".gitignore": "keys\n", "a.conf": "a"})
    team.enter("ann", {"keys/a.key": "live"})
    team.run(DEPLOY)
    team.enter("ann", {"keys/a.key": "from a trial"})
    assert "./keys/a.key is not in git, and would replace" in team.run(DEPLOY, fails=True)
    clone(team, "ci")
    assert_no_change(team)
    git("rm", "a.conf")
    assert "missing here" in team.run(DEPLOY, fails=True)


def test_a_renamed_file_is_offered_its_volume_and_keeps_it_within_its_directory(team):
    team.enter("ann", compose("./d/old.db:/d/old.db") | {"d/old.db": ""})
    team.run(DEPLOY)
    [volume] = team.web.task_template.container_spec.mounts
    Path("d/old.db").unlink()
    team.enter("ann", compose("./d/new.db:/d/new.db"))
    flag = "--rename-volume ./d/old.db=./d/new.db"
    assert flag in team.run(DEPLOY, fails=True)
    team.enter("ann", {"d/new.db": ""})
    team.run(f"{DEPLOY} {flag}")
    Path("d/new.db").unlink()
    team.enter("ann", compose("./d:/d"))
    team.run(DEPLOY)
    sources = {mount.target: mount.source for mount in team.web.task_template.container_spec.mounts}
    assert sources == {"/d": "s_d", "/d/new.db": volume.source}
    assert_no_change(team)


def test_keep_files_keeps_a_missing_single_file(team):
    team.enter("ann", compose("./tls.key:/k:ro") | {"tls.key": "k"})
    team.run(DEPLOY)
    Path("tls.key").unlink()
    assert "--keep-files" in team.run(DEPLOY, fails=True)
    assert_no_change(team, "--keep-files")


@pytest.mark.long_matrix
@pytest.mark.parametrize("has_git", [False, True])
@pytest.mark.parametrize("trace", [{"d/server.db": SQLITE}, {"d/server.log": "started"}])
def test_a_local_run_neither_enters_nor_deletes(team, has_git, trace):
    project = compose("./d:/d") | {"d/server.yaml": "s"}
    if has_git:
        commit(team, "ann", project)
    team.enter("ann", project | {"d/signing.key": "k"})
    team.run(DEPLOY)
    team.enter("ann", trace)
    assert_no_change(team)
    team.enter("ann", {"d/media/test": "t", "d/server.yaml": "edited"})
    if not has_git:
        assert "./d/media/test is not in git" in team.run(DEPLOY, fails=True)
    team.run(DEPLOY if has_git else f"{DEPLOY} --keep-files")
    assert files(team) == {"/d/server.yaml": "edited", "/d/signing.key": "k"}
    assert_no_change(team, "--path ./d=volume")


def test_only_the_database_is_called_one(team):
    team.enter("ann", compose("./d:/d") | {"d/a.db": SQLITE, "d/a.yaml": "a"})
    assert "database is not sent (d/a.db), nor is" in team.run(DEPLOY, fails=True)


@pytest.mark.long_matrix
@KINDS
def test_a_new_file_outside_of_git_needs_a_flag_or_git_add(team, mount):
    commit(team, "ann", compose(mount) | {"d/a": "a"})
    team.run(DEPLOY)
    Path("d/empty").mkdir()
    assert_no_change(team)
    team.enter("ann", {"d/b": "b"})
    said = team.run(DEPLOY, fails=True)
    assert all(text in said for text in ("./d/b is not in git", "git add", "--path ./d=copy"))
    assert_no_change(team, "--keep-files")
    git("add", "d/b")
    team.run(DEPLOY)
    team.enter("ann", {"d/c": "c"})
    team.run(f"{DEPLOY} --path ./d=copy")
    assert files(team) == {"/d/a": "a", "/d/b": "b", "/d/c": "c"}
    team.enter("ann", {"d/e": "e"})
    team.run(DEPLOY, fails=not mount.endswith(":ro"))


@KINDS
def test_without_any_git_edits_and_new_files_are_deployed(team, mount):
    team.enter("ann", compose(mount) | {"d/a": "a"})
    team.run(DEPLOY)
    team.enter("bob", compose(mount) | {"d/a": "edited", "d/b": "b"})
    team.run(DEPLOY)
    assert files(team) == {"/d/a": "edited", "/d/b": "b"}
    Path("d/b").unlink()
    if mount.endswith(":ro"):
        assert_no_change(team, "--keep-files")
        team.run(DEPLOY)
        assert files(team) == {"/d/a": "edited"}
    else:
        assert "./d/b is missing here" in team.run(DEPLOY, fails=True)


@KINDS
def test_only_a_ci_job_adds_files_from_a_copy_without_git(team, mount):
    commit(team, "ann", compose(mount) | {"d/a": "a"})
    team.enter("ann", {"d/key": "k"})
    team.run(DEPLOY)
    team.enter("export", compose(mount) | {"d/a": "a", "d/key": "k", "d/b": "b"})
    assert "./d/b is not in git" in team.run(DEPLOY, fails=True)
    team.role = "deploy"
    team.run(DEPLOY)
    assert files(team)["/d/b"] == "b"
    team.enter("export", {"d/key": "another"})
    assert "./d/key is not in git" in team.run(DEPLOY, fails=True)


@pytest.mark.long_matrix
@pytest.mark.parametrize("has_git", [False, True])
@pytest.mark.parametrize("other", ["./logs:/logs", "/etc/hosts:/hosts:ro", "/scratch"])
def test_a_volume_that_is_mounted_again_asks_only_for_what_it_did_not_have(team, has_git, other):
    mount = "./d:/d"
    if has_git:
        commit(team, "ann", compose(mount, other))
    team.enter("ann", compose(mount, other) | {"d/tls.key": "production"})
    team.run(DEPLOY)
    team.enter("ann", compose(other))
    team.run(f"{DEPLOY} --accept-losses")
    if has_git:
        team.enter("ann", compose(mount, other) | {"d/tls.key": "development"})
        assert "./d/tls.key is not in git" in team.run(DEPLOY, fails=True)
    team.enter("ann", compose(mount, other) | {"d/tls.key": "production"})
    team.run(DEPLOY)
    assert files(team) == {"/d/tls.key": "production"}


@pytest.mark.parametrize("trace", [{"d/server.log": "started"}, {"d/app.db": SQLITE}])
def test_beside_a_local_run_a_volume_that_is_mounted_again_gets_only_files_that_it_had(team, trace):
    team.enter("ann", compose("./d:/d") | {"d/etc/a": "a"})
    team.run(DEPLOY)
    team.enter("ann", compose("./e:/d") | {"e/b": "b"})
    team.run(f"{DEPLOY} --accept-losses")
    edits = {"d/etc/a": "edited", "d/b": "edited"}
    team.enter("ann", compose("./d:/d") | edits | trace | {"d/signing.key": "development"})
    assert "d/signing.key" in team.run(f"{DEPLOY} --accept-losses")
    assert files(team) == {"/d/etc/a": "edited", "/d/b": "edited"}


def test_a_local_run_does_not_replace_the_key_of_a_volume_that_is_mounted_again_unasked(team):
    team.enter("ann", compose("./d:/d") | {"d/tls.key": "production"})
    team.run(DEPLOY)
    team.enter("ann", compose())
    team.run(f"{DEPLOY} --accept-losses")
    team.enter("bob", compose("./d:/d") | {"d/tls.key": "development", "d/server.log": "started"})
    assert "./d/tls.key is not in git, and would replace" in team.run(DEPLOY, fails=True)


def test_only_who_may_deploy_a_stack_gets_the_names_of_its_files(team):
    team.enter("ann", compose("./d:/d") | {"d/etc/a": "a"})
    team.run(DEPLOY)

    def names(path):
        return team.call("GET", "/shoal/stacks/s", query={"files": path}).get("Files")

    team.role = "deploy"
    assert names("./d") == ["etc/a"]
    assert names("./other") is None
    for role, stack in (("view", "s"), ("deploy", "other")):
        team.role, team.stacks = role, [stack]
        with pytest.raises(ApiError):
            names("./d")


def test_a_volume_that_began_empty_takes_no_files_unasked(team):
    team.enter("ann", compose("./d:/d"))
    team.run(DEPLOY)
    team.enter("ann", {"d/users/test.json": "{}"})
    assert "./d/users/test.json" in team.run(DEPLOY, fails=True)
    assert_no_change(team, "--keep-files")


@pytest.mark.long_matrix
@pytest.mark.parametrize("mount", ["./d:/d", "./d:/d:ro", "./d/local.ini:/d/local.ini:ro"])
def test_only_its_sender_replaces_an_ignored_copy_without_a_yes(team, mount):
    commit(team, "ann", compose(mount) | {"d/a": "a", ".gitignore": "local.ini\n"})
    team.enter("ann", {"d/local.ini": "first"})
    team.run(f"{DEPLOY} --path {mount.split(':')[0]}=copy")
    team.enter("ann", {"d/local.ini": "second"})
    if mount.endswith(":ro"):
        team.run(DEPLOY)
    else:
        assert "would replace" in team.run(DEPLOY, fails=True)
        team.run(f"{DEPLOY} --accept-losses")
    clone(team, "bob")
    team.enter("bob", {"d/local.ini": "second"})
    assert_no_change(team)
    team.enter("bob", {"d/local.ini": "for tests"})
    assert "./d/local.ini is not in git, and would replace" in team.run(DEPLOY, fails=True)
    assert_no_change(team, "--keep-files")
    assert files(team)["/d/local.ini"] == "second"


def test_a_ci_job_replaces_the_settings_that_it_has_written(team):
    team.role = "deploy"
    commit(team, "ci", compose("./app.ini:/a:ro") | {".gitignore": "app.ini\n"})
    for text in ("first", "second"):
        team.enter("ci", {"app.ini": text})
        team.run(DEPLOY)
        assert files(team) == {"/a": text}


def test_uncommitted_edits_are_sent_and_named(team):
    commit(team, "ann", compose("./d:/d", "./c:/c") | {"d/a": "a", "d/b": "b", "c": "c"})
    team.run(DEPLOY)
    team.enter("ann", {"d/b": "edited"})
    said = team.run(DEPLOY)
    assert said.count("uncommitted") == 1
    assert "with uncommitted changes: d/b\n" in said
    assert files(team)["/d/b"] == "edited"


@pytest.mark.long_matrix
@pytest.mark.parametrize("flag", ["--skip-worktree", "--assume-unchanged"])
@pytest.mark.parametrize("mount", ["./d:/d", "./d/a.ini:/d/a.ini:ro"])
def test_an_edit_that_is_hidden_from_git_needs_a_yes(team, mount, flag):
    commit(team, "ann", compose(mount) | {"d/a.ini": "first"})
    team.run(DEPLOY)
    commit(team, "ann", {"d/a.ini": "live"})
    git("update-index", flag, "d/a.ini")
    team.run(DEPLOY)
    team.enter("ann", {"d/a.ini": "for this laptop"})
    assert "./d/a.ini is not in git, and would replace" in team.run(DEPLOY, fails=True)
    assert_no_change(team, "--keep-files")
    assert files(team) == {"/d/a.ini": "live"}


def test_a_scripts_flag_for_a_volume_does_not_send_a_private_file(team):
    script = f"{DEPLOY} --path ./a.py=volume"
    commit(team, "ann", compose("./a.py:/a") | {".gitignore": "a.py\n"})
    team.enter("ann", {"a.py": "live"})
    team.run(script)
    clone(team, "bob")
    team.enter("bob", {"a.py": "for tests"})
    assert "would replace" in team.run(script, fails=True)
    team.run(f"{DEPLOY} --path ./a.py=copy")
    assert (files(team), mounts(team)[0].kind) == ({"/a": "for tests"}, "volume")


def test_the_blank_for_a_local_state_does_not_replace_the_deployed_file(team):
    commit(team, "ann", compose("./db.json:/db.json") | {".gitignore": "db.json\n"})
    team.enter("ann", {"db.json": "{}"})
    team.run(DEPLOY)
    team.enter("ann", {"db.json": '{"user": 1}'})
    assert_no_change(team)


def test_a_rollback_removes_the_added_files_from_a_volume(team):
    commit(team, "ann", compose("./d:/d") | {"d/a": "a"})
    team.run(DEPLOY)
    commit(team, "ann", {"d/a": "edited", "d/b": "b"})
    team.enter("ann", {"d/invoice": "i"})
    team.run(f"{DEPLOY} --accept-losses")
    team.run("stack rollback s")
    assert files(team) == {"/d/a": "a"}
    assert mounts(team)[0].removed == ("b", "invoice")
    team.run("stack rollback --to 2 s")
    assert files(team) == {"/d/a": "edited", "/d/b": "b", "/d/invoice": "i"}
    assert mounts(team)[0].removed == ()


@pytest.mark.parametrize("is_old_command", [False, True])
def test_a_rollback_removes_an_added_file_without_git(team, monkeypatch, is_old_command):
    for added in ({"d/a": "a"}, {"d/broken": "b"}):
        team.enter("ann", compose("./d:/d") | added)
        deploy_as_0_5_0(team, monkeypatch) if is_old_command else team.run(DEPLOY)
    team.run("stack rollback s")
    assert (files(team), mounts(team)[0].removed) == ({"/d/a": "a"}, ("broken",))


@KINDS
def test_the_command_of_0_5_0_removes_its_own_file_but_not_a_private_one(team, monkeypatch, mount):
    commit(team, "ann", compose(mount) | {"d/a": "a", "d/b": "b"})
    deploy_as_0_5_0(team, monkeypatch)
    git("rm", "d/b")
    deploy_as_0_5_0(team, monkeypatch)
    assert files(team) == {"/d/a": "a"}
    team.enter("ann", {"d/private": "p"})
    team.run(f"{DEPLOY} --path ./d=copy")
    Path("d/private").unlink()
    assert "./d/private is missing" in deploy_as_0_5_0(team, monkeypatch, fails=True)


@pytest.mark.long_matrix
@pytest.mark.parametrize("is_upgraded", [False, True])
@pytest.mark.parametrize(
    ("role", "directory", "flags"),
    [("deploy", "job{}", ""), ("admin", "job{}", "--path ./dist=copy"), ("admin", "laptop", "")],
)
def test_generated_files_follow_each_build(team, monkeypatch, is_upgraded, role, directory, flags):
    team.role = role
    for number in "123":
        commit(team, directory.format(number), compose("./dist:/w:ro") | {".gitignore": "dist\n"})
        shutil.rmtree("dist", ignore_errors=True)
        team.enter(directory.format(number), {f"dist/{number}.js": "js", "dist/index": number})
        if is_upgraded and number == "1":
            deploy_as_0_5_0(team, monkeypatch, "--path ./dist=copy")
            forget_origins(team)
        else:
            team.run(f"{DEPLOY} {flags}")
        assert files(team) == {f"/w/{number}.js": "js", "/w/index": number}
    team.run("stack rollback s")
    assert files(team) == {"/w/2.js": "js", "/w/index": "2"}


@pytest.mark.parametrize("flags", ["", "--path ./d=copy"])
def test_not_even_its_sender_removes_a_key_unasked(team, flags):
    team.enter("ann", compose("./d:/d:ro") | {"d/a": "a", "d/tls.key": "k"})
    team.run(DEPLOY)
    Path("d/tls.key").unlink()
    assert "./d/tls.key is missing" in team.run(f"{DEPLOY} {flags}", fails=True)


def test_a_file_and_a_directory_can_take_each_others_name(team):
    commit(team, "ann", compose("./d:/d") | {"d/a": "a", "d/b/c": "c"})
    team.run(DEPLOY)
    git("rm", "-r", "d")
    commit(team, "ann", {"d/a/x": "x", "d/b": "b"})
    team.run(f"{DEPLOY} --keep-files")
    assert files(team) == {"/d/a/x": "x", "/d/b": "b"}
    assert mounts(team)[0].removed == ("a", "b/c")


def test_a_path_within_another_loses_a_file_once(team):
    commit(team, "ann", compose("./d:/d", "./d/in:/in") | {"d/in/a": "a"})
    team.enter("ann", {"d/in/b": "b"})
    team.run(DEPLOY)
    clone(team, "ci")
    assert team.run(DEPLOY).count("./d/in/b") == 1
    assert_no_change(team, "--keep-files")
    team.run(f"{DEPLOY} --accept-losses")
    assert [mount.removed for mount in mounts(team)] == [("in/b",), ("b",)]


def test_of_the_files_of_0_5_0_only_those_go_whose_removal_git_shows(team, monkeypatch):
    commit(team, "ann", compose("./d:/d") | {"d/a": "a", "d/b": "b", "d/c": "c", "d/e": "e"})
    team.enter("ann", {"d/photo": "p"})
    deploy_as_0_5_0(team, monkeypatch)
    forget_origins(team)
    git("rm", "d/b")
    commit(team, "ann", {"d/a": "a"})
    git("rm", "d/c")
    commit(team, "ann", {"d/a": "a"})
    assert "./d/b is missing here" in deploy_as_0_5_0(team, monkeypatch, fails=True)
    clone(team, "ci")
    Path("d/e").unlink()
    said = team.run(DEPLOY, fails=True)
    assert [name for name in ("b", "c", "e", "photo") if f"./d/{name} " in said] == ["photo"]


def test_a_rollback_leaves_a_file_of_0_5_0_even_if_git_has_it(team, monkeypatch):
    commit(team, "ann", compose("./d:/d") | {"d/a": "a"})
    deploy_as_0_5_0(team, monkeypatch)
    commit(team, "ann", {"d/invoice": "i"})
    deploy_as_0_5_0(team, monkeypatch)
    forget_origins(team)
    commit(team, "ann", {"d/b": "b"})
    team.run(DEPLOY)
    team.run("stack rollback --to 1 s")
    assert files(team) == {"/d/a": "a", "/d/invoice": "i"}
    assert mounts(team)[0].removed == ("b",)


def test_a_missing_directory_loses_only_what_has_left_git(team):
    commit(team, "ann", compose("./d:/d") | {"d/a": "a"})
    team.enter("ann", {"d/photo": "p"})
    team.run(DEPLOY)
    shutil.rmtree("d")
    assert_no_change(team)
    git("commit", "-am", "remove")
    team.run(DEPLOY)
    assert files(team) == {"/d/photo": "p"}
    assert mounts(team)[0].removed == ("a",)
    assert_no_change(team)


@pytest.mark.long_matrix
@pytest.mark.parametrize("old", ["./d", "./d/in"])
@pytest.mark.parametrize("has_left_git", [False, True])
def test_so_does_a_missing_directory_with_a_new_name(team, old, has_left_git):
    commit(team, "ann", compose("./d:/d") | {f"{old}/a": "a"})
    team.enter("ann", {f"{old}/photo": "p"})
    team.run(DEPLOY)
    target = old.removeprefix(".")
    if has_left_git:
        shutil.rmtree("d")
    commit(team, "ann", compose(f"./new:{target}"))
    team.run(f"{DEPLOY} --rename-volume {old}=./new")
    assert set(files(team).values()) == ({"p"} if has_left_git else {"a", "p"})
    assert mounts(team)[0].removed == (("a",) if has_left_git else ())
    assert_no_change(team)


def write_private_files():
    Path("d/live").mkdir()
    Path("d/live/cert").symlink_to("../archive/cert")
    Path("d/latest").symlink_to("archive")
    Path("d/a.key").chmod(0o640)
    Path("d/ssh").chmod(0o700)


PRIVATE = {"d/archive/cert": "c", "d/a.key": "k", "d/ssh/host_key": "s"}


@KINDS
def test_links_and_private_modes_arrive_and_no_clone_takes_them_away(team, mount):
    team.enter("ann", PRIVATE)
    write_private_files()
    git("init", "-q")
    git("add", "d")
    commit(team, "ann", compose(mount))
    team.run(DEPLOY)
    sent = entries(team)
    assert (sent["/d/live/cert"].link, sent["/d/latest"].link) == ("../archive/cert", "archive")
    assert (sent["/d/a.key"].mode, sent["/d/ssh"].mode) == (0o640, 0o700)
    clone(team, "ci")
    assert_no_change(team)
    team.enter("ci", {"d/a.key": "rotated"})
    team.run(DEPLOY)
    assert_no_change(team)
    assert entries(team)["/d/a.key"].mode == 0o640
    Path("d/a.key").chmod(0o400)
    team.run(DEPLOY)
    assert entries(team)["/d/a.key"].mode == 0o400


def test_the_mode_that_a_local_database_gives_its_directory_is_no_edit(team):
    commit(team, "ann", compose("./d:/d") | {"d/a": "a"})
    team.run(DEPLOY)
    team.enter("ann", {"d/app.db": SQLITE})
    Path("d").chmod(0o700)
    assert_no_change(team)


def test_on_a_windows_drive_only_programs_are_executable(team):
    texts = {"run": "#!/bin/sh", "init.sh": "true", "db.json": "{}", "a.key": "k", "a.ini": "a"}
    team.enter("ann", compose("./d:/d:ro") | {f"d/{name}": text for name, text in texts.items()})
    subprocess.run(["chmod", "-R", "777", "."], check=True)
    team.run(DEPLOY)
    modes = [entries(team)[f"/d/{name}"].mode for name in texts]
    assert modes == [0o755, 0o755, 0o666, 0o644, 0o644]


@pytest.mark.parametrize("project", ["", "deploy/"])
def test_a_damaged_index_stops_the_command(team, project):
    tracked = compose("./d:/d") | {"d/a": "a", ".gitignore": "local.txt\n"}
    commit(team, "ann", {project + name: text for name, text in tracked.items()})
    Path(".git/index").write_text("torn")
    team.enter(f"ann/{project}", {"d/local.txt": "key"})
    assert "git cannot say" in team.run(DEPLOY, fails=True)
    assert not team.store.view().find(Stack)


def test_a_deployed_copy_of_an_empty_file_stays_a_copy(team):
    team.enter("ann", compose("./list.txt:/list.txt") | {"list.txt": "a"})
    team.run(DEPLOY)
    team.enter("ann", {"list.txt": ""})
    team.run(DEPLOY)
    assert [mount.kind for mount in mounts(team)] == ["copy"]


@pytest.mark.parametrize("project", ["", "deploy/"])
@pytest.mark.parametrize("fault", [("PATH", "/nowhere"), ("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")])
def test_without_gits_help_ignored_files_stay_out_of_a_volume(team, monkeypatch, project, fault):
    tracked = {project + name: text for name, text in (compose("./d:/d") | {"d/a": "a"}).items()}
    commit(team, "ann", tracked | {".gitignore": "**/d/*\n"})
    team.enter(f"ann/{project}", {"d/local.txt": "key"})
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    monkeypatch.setenv(*fault)
    assert "not sent (d/local.txt)" in team.run(DEPLOY, fails=True)
    assert not team.store.view().find(Stack)
    team.run(f"{DEPLOY} --path ./d=volume")
    assert files(team) == {"/d/a": "a"}


def test_without_a_git_program_a_clone_deploys_what_it_generates(team, monkeypatch):
    tracked = {"d/a": "a", "d/b": "b", ".gitignore": "dist\n*.local\n"}
    commit(team, "ci", compose("./d:/d", "./dist:/dist:ro") | tracked)
    monkeypatch.setenv("PATH", "/nowhere")
    for text in "12":
        team.enter("ci", {"d/version": text, "dist/index.html": text})
        team.run(DEPLOY)
    team.enter("ci", {"d/key.local": "key"})
    assert "not sent (d/key.local)" in team.run(DEPLOY)
    assert files(team) == {"/d/a": "a", "/d/b": "b", "/d/version": "2", "/dist/index.html": "2"}


def test_a_second_sender_of_a_generated_directory_needs_the_flag(team):
    commit(team, "ann", compose("./dist:/dist:ro") | {".gitignore": "dist\n"})
    team.enter("ann", {"dist/index.html": "1"})
    team.run(f"{DEPLOY} --path ./dist=copy")
    clone(team, "ci")
    team.enter("ci", {"dist/index.html": "2"})
    assert "--path ./dist=copy" in team.run(DEPLOY, fails=True)
    team.run(f"{DEPLOY} --path ./dist=copy")
    team.enter("ci", {"dist/index.html": "3"})
    team.run(DEPLOY)
    assert files(team) == {"/dist/index.html": "3"}


def test_a_strict_umask_makes_no_directory_private(team):
    team.enter("ann", compose("./d:/d", "./.ssh:/s") | {"d/in/a": "a", ".ssh/config": "c"})
    subprocess.run(["chmod", "-R", "go=", "."], check=True)
    team.run(DEPLOY)
    modes = {name: file.mode for name, file in entries(team).items()}
    assert modes == {"/d/in/a": 0o644, "/s": 0o700, "/s/config": 0o644}


@KINDS
def test_a_readable_leftover_does_not_hide_a_strict_umask(team, mount):
    team.enter("ann", compose(mount) | {"d/in/a": "a"})
    subprocess.run(["chmod", "-R", "go=", "."], check=True)
    team.run(DEPLOY)
    Path("made-by-a-container").mkdir()
    Path("made-by-a-container").chmod(0o755)
    assert_no_change(team)


@pytest.mark.parametrize("mount", ["./d/a.key:/d/a.key:ro", "./d:/d"])
def test_the_flag_that_sends_a_colleagues_key_keeps_it_private(team, mount):
    commit(team, "ann", compose(mount))
    team.enter("ann", {"d/a.key": "first"})
    Path("d/a.key").chmod(0o600)
    team.run(DEPLOY)
    clone(team, "bob")
    team.enter("bob", {"d/a.key": "second"})
    Path("d/a.key").chmod(0o644)
    team.run(f"{DEPLOY} --path {mount.split(':')[0]}=copy")
    key = entries(team)["/d/a.key"]
    assert (key.data, key.mode) == (b"second", 0o600)


@pytest.mark.long_matrix
@pytest.mark.parametrize("mount", ["./d:/d", "./d:/d:ro", "./d/theme:/d/theme:ro"])
def test_a_submodule_that_is_not_checked_out_keeps_its_files(team, mount):
    commit(team, "theme", {"style.css": "s"})
    commit(team, "ann", compose(mount) | {"d/a": "a"})
    git("-c", "protocol.file.allow=always", "submodule", "add", "../theme", "d/theme")
    git("commit", "-m", "add")
    team.run(DEPLOY)
    clone(team, "ci")
    assert_no_change(team)
    assert "git submodule update" in team.run(DEPLOY)
    git("rm", "d/theme")
    team.enter("ci", {"d/theme/other.css": "o"})
    git("add", "d")
    team.run(DEPLOY)
    assert "/d/theme/style.css" not in files(team)


@KINDS
def test_a_sparse_checkout_keeps_the_files_that_it_leaves_out(team, mount):
    commit(team, "ann", compose(mount) | {"d/a": "a", "d/large/b": "b"})
    team.run(DEPLOY)
    git("sparse-checkout", "set", "--no-cone", "/*", "!/d/large")
    assert not Path("d/large/b").exists()
    assert_no_change(team)


@KINDS
def test_a_path_can_be_mounted_through_a_link_of_another(team, mount):
    team.enter("ann", compose(mount, "./d/current/conf:/conf:ro") | {"d/v2/conf/a": "a"})
    Path("d/current").symlink_to("v2")
    team.run(DEPLOY)
    assert files(team)["/conf/a"] == files(team)["/d/current/conf/a"] == "a"


@pytest.mark.skipif(os.getuid() != 0, reason="only root gives files away")
def test_a_key_keeps_an_owner_who_is_not_the_user(team):
    team.enter("ann", compose("./a.key:/a:ro", "./b.key:/b:ro") | {"a.key": "a", "b.key": "b"})
    for name in ("a.key", "b.key"):
        Path(name).chmod(0o600)
    os.chown("a.key", 999, 998)
    team.run(DEPLOY)
    assert [file.owner for file in entries(team).values()] == [(999, 998), None]


@KINDS
def test_what_0_5_0_deployed_keeps_its_tasks_until_it_is_edited(team, monkeypatch, mount):
    team.enter("ann", compose(mount) | PRIVATE)
    write_private_files()
    git("init", "-q")
    git("add", ".")
    deploy_as_0_5_0(team, monkeypatch)
    forget_origins(team)
    assert_no_change(team)
    assert_no_change(team)
    team.enter("ann", {"d/archive/cert": "renewed"})
    team.run(DEPLOY)
    assert entries(team)["/d/latest"].link == "archive"
    assert_no_change(team)


@pytest.mark.parametrize("path", ["~/.aws", "../.aws", "../notes"])
def test_each_user_decides_about_their_own_home_directory(team, tmp_path, monkeypatch, path):
    def log_in(user, key):
        monkeypatch.setenv("HOME", str(tmp_path / user))
        team.enter(user, {".aws/key": key, "notes/key": key})
        stated = {"x-shoal": {"paths": {path: "copy"}}}
        team.enter(f"{user}/project", compose(f"{path}:/a:ro", **stated))

    log_in("ci", "first")
    assert "home directory" in team.run(DEPLOY, fails=True)
    team.run(f"{DEPLOY} --path {path}=copy")
    log_in("admin", "secret")
    assert "the deployed files stay" in team.run(DEPLOY)
    assert files(team) == {"/a/key": "first"}
    log_in("ci", "second")
    team.run(DEPLOY)
    assert files(team) == {"/a/key": "second"}


def test_a_link_does_not_reach_the_hidden_files_of_the_home_directory(team):
    team.enter("home", compose("./d:/d:ro") | {".aws/key": "k", "d/a": "a"})
    team.run(DEPLOY)
    Path("d/link").symlink_to("../.aws")
    assert "in your home directory" in team.run(DEPLOY, fails=True)


def test_the_files_of_git_are_sent_if_the_checkout_is_the_home_directory(team):
    commit(team, "home", compose("./.docker/a.conf:/a:ro") | {".docker/a.conf": "a"})
    team.run(DEPLOY)
    assert files(team) == {"/a": "a"}


def test_the_compose_file_states_a_choice_and_a_flag_wins_until_that_changes(team):
    def state(choice):
        stated = {"x-shoal": {"paths": {"a.conf": choice}}}
        team.enter("ann", compose("./a.conf:/a", **stated) | {"a.conf": "a"})

    state("volume")
    team.run(DEPLOY)
    assert mounts(team)[0].kind == "volume"
    team.run("stack env set s A=b")
    team.run("stack rm s")
    state("copy")
    team.run(f"{DEPLOY} --path a.conf=volume")
    assert_no_change(team)
    assert mounts(team)[0].kind == "volume"


@pytest.mark.parametrize(
    ("section", "error"),
    [
        ({"paths": ["./d"]}, "x-shoal: write a mapping"),
        ({"paths": {"./d": "yes"}}, "'yes' is not a choice"),
        ({"paths": {"./e": "copy"}}, "no service mounts it; relative paths: ./d"),
        ({"paths": {"./d": "copy", "d/": "volume"}}, "named twice"),
    ],
)
def test_a_wrong_statement_is_refused(team, section, error):
    team.enter("ann", compose("./d:/d", **{"x-shoal": section}))
    assert error in team.run(DEPLOY, fails=True)


@pytest.mark.parametrize("section", ["text", ["a"], {"restart": "always"}, {"path": {}}])
def test_other_contents_of_x_shoal_are_left_to_anchors(team, section):
    team.enter("ann", compose("./d:/d", **{"x-shoal": section}))
    assert ("did you mean paths" in team.run(DEPLOY)) == (section == {"path": {}})


@pytest.mark.long_matrix
@KINDS
@pytest.mark.parametrize("edit", [["chmod", "755", "d"], ["cp", "d/a", "d/b"]])
def test_a_directory_that_release_6_sent_as_private_stays_so_until_it_changes(team, mount, edit):
    team.enter("ann", compose(mount) | {"d/a": "a"})
    Path("d").chmod(0o700)
    with pytest.MonkeyPatch.context() as earlier:
        earlier.setattr("cli.project_paths.file_modes._has_only_plain_files", lambda *_: False)
        team.run(DEPLOY)
    assert_no_change(team)
    assert_no_change(team)
    assert entries(team)["/d"].mode == 0o700
    subprocess.run(edit, check=True)
    team.run(DEPLOY)
    assert "/d" not in entries(team)


def test_a_private_copy_is_readable_unless_it_has_a_key(team):
    team.enter("ann", compose("./d:/d:ro", "./k:/k:ro") | {"d/in/a": "a", "k/in/tls.key": "k"})
    for name in ("d", "d/in", "k"):
        Path(name).chmod(0o700)
    team.run(DEPLOY)
    assert [name for name, file in entries(team).items() if file.mode == 0o700] == ["/k"]


@pytest.mark.parametrize("name", ["d/db_password.txt", "d/.htpasswd", "d/photo.jpg"])
def test_without_git_a_colleague_removes_no_file_unasked(team, name):
    team.enter("ann", compose("./d:/d:ro") | {"d/a": "a", name: "only here"})
    team.run(DEPLOY)
    team.caller = "bob"
    team.enter("bob", compose("./d:/d:ro") | {"d/a": "a"})
    assert f"./{name} is missing" in team.run(DEPLOY, fails=True)
    assert_no_change(team, "--keep-files")


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("name", "is_key"),
    [
        ("d/db_password.txt", True),
        ("d/secrets/db", True),
        ("d/.env.production", True),
        ("d/password-reset.js", False),
        ("d/password-reset.js.gz", False),
        ("d/compass.json", False),
    ],
)
def test_its_sender_neither_changes_nor_removes_a_password_unasked(team, name, is_key):
    commit(team, "ann", compose("./d:/d:ro") | {"d/a": "a", ".gitignore": name})
    team.enter("ann", {name: "live"})
    team.run(f"{DEPLOY} --path ./d=copy")
    team.enter("ann", {name: "dev"})
    team.run(DEPLOY, fails=is_key)
    Path(name).unlink()
    team.run(DEPLOY, fails=is_key)
    assert files(team).get(f"/{name}") == ("live" if is_key else None)


@KINDS
def test_the_command_of_0_5_0_removes_no_key(team, monkeypatch, mount):
    team.enter("ann", compose(mount) | {"d/a": "a", "d/tls.key": "k"})
    deploy_as_0_5_0(team, monkeypatch)
    Path("d/tls.key").unlink()
    assert "./d/tls.key is missing" in deploy_as_0_5_0(team, monkeypatch, fails=True)
