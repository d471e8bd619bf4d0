"""Runs the script of examples/follow-git with real git, and a stand-in for `shoal`."""

import os
import subprocess

from tests.support.paths import ROOT

SHOAL = '#!/bin/sh\necho "$2" >>"$HOME/calls"\ntest "$2" != "$FAILING"\n'


def test_each_commit_is_deployed_once_and_only_a_failed_plan_is_repeated(tmp_path):
    script = (ROOT / "examples/follow-git/follow.sh").read_text().replace("/state/", f"{tmp_path}/")
    (tmp_path / "shoal").write_text(SHOAL)
    (tmp_path / "shoal").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": tmp_path, "TMPDIR": tmp_path}
    env |= {"REPOSITORY": tmp_path.as_uri(), "BRANCH": "main", "FILE": "a.yaml", "STACK": "shop"}

    def git(*words):
        author = "-c", "user.name=test", "-c", "user.email=test@example.com"
        subprocess.run(["git", *author, *words], cwd=tmp_path, env=env, check=True)

    def follow(failing=""):
        (tmp_path / "calls").write_text("")
        code = subprocess.call(["sh", "-c", script], env=env | {"FAILING": failing})
        return code, (tmp_path / "calls").read_text().split()

    git("init", "--initial-branch=main")
    git("commit", "--allow-empty", "--message=Good")
    assert follow(failing="plan") == (1, ["plan"])
    assert follow() == (0, ["plan", "deploy"])
    assert follow() == (0, [])
    git("commit", "--allow-empty", "--message=Broken")
    assert follow(failing="deploy") == (1, ["plan", "deploy"])
    assert follow() == (1, [])
