"""Draws sequences of steps; team.py says what each one does."""

import random

from tests.support.finders.project_finder.project import INTERPOLATED, NEW_NAMES, Layout
from tests.support.finders.project_finder.variables import NAMES

COMMANDS = 6  # of a sequence, after the first deployment
_TRAITS = {
    "git": 0.75,
    "export": 0.15,  # CI gets the files without the repository
    "ignore": 0.5,  # git ignores keys, logs and photos
    "readme": 0.5,  # ./uploads has a file in the commit; else it is missing at first
    "one-env": 0.3,  # `env_file: .env`
    "one-login": 0.3,  # ann and bob are the same caller
    "override": 0.3,
    "profile": 0.3,
    "shared": 0.5,  # the worker of that profile mounts ./uploads, too
    "start-first": 0.2,
    "env-file": 0.35,
    "data-path": 0.4,
    "anonymous": 0.2,
    "job-directories": 0.5,  # each CI job has a new directory
    "ci-admin": 0.2,  # CI has no role, but an admin's login
}
_SETTINGS = ("config/app.ini", "config/users.yml", "config/extra/more.ini", "db.json")
_UPLOADS = ("uploads/invoice.txt", "uploads/photo.jpg", "uploads/2024/note.txt", "uploads/README")
_PAGES = ("site/a.css", "site/new.html")
_KEYS = ("config/signing.key", "site/tls.key")
_LEFTOVERS = ("config/server.log", "config/server.db", "config/signing.key", *_UPLOADS[:3])
# A sequence stays with a few subjects, because a fault needs several steps on the same one.
_SUBJECTS = ("files", "files", "variables", "renames")


def sequence(seed: int) -> list[str]:
    return _Draw(random.Random(seed)).sequence()


class _Draw:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._traits = [trait for trait, share in _TRAITS.items() if rng.random() < share]
        self._subjects = rng.sample(_SUBJECTS, rng.randint(1, 3))
        self._files = rng.sample([*_SETTINGS, *_UPLOADS, *_PAGES, *_KEYS], 3)
        self._names = rng.sample(NAMES, 2)
        self._who = "ann"

    def sequence(self) -> list[str]:
        rng = self._rng
        steps = [" ".join(["start", *self._traits])]
        if "files" in self._subjects:
            steps += [f"write ann {name}" for name in self._files if rng.random() < 0.3]
        if rng.random() < 0.15:
            steps += ["copy-env ci ann", "deploy ci +yes"]
        else:
            steps.append("deploy ann +yes")
        if "renames" in self._subjects:
            steps += ["app write data/rows", "app write uploads/invoice.txt"]
        for _ in range(COMMANDS):
            for _ in range(rng.randint(0, 3)):
                steps += getattr(self, f"_change_{rng.choice(self._subjects)}")()
            steps.append(self._command())
        return steps

    def _person(self) -> str:
        if self._who == "ci" or self._rng.random() < 0.25:
            self._who = self._rng.choice(("ann", "ann", "bob"))
        return self._who

    def _change_files(self) -> list[str]:
        rng = self._rng
        who = self._person()
        name = rng.choice(self._files)
        mount = name.partition("/")[0]
        choices = [[f"edit {who} {name}"], [f"write {who} {name}"], [f"add {who} {name}"]]
        choices += [[f"{rng.choice(('pull', 'clean', 'release'))} {who}"], [f"edit {who} {name}"]]
        choices.append([f"run {who} {' '.join(rng.sample(_LEFTOVERS, rng.randint(1, 2)))}"])
        if name not in ("db.json", "config/app.ini"):
            choices.append([f"{rng.choice(('remove', 'remove', 'untrack'))} {who} {name}"])
        if mount != "site":
            verb = rng.choice(("replace", "delete", "delete", "copy", "move"))
            choices += [[f"app write {name}"], [f"app {verb} {name}"], [f"upload {who} {name}"]]
            side = rng.choice(("project", "volume"))
            conflict = [f"app {rng.choice(('write', verb))} {name}", f"edit {who} {name}"]
            choices += [conflict, [f"choose {who} {side} +yes"], [f"download {who} {mount}"]]
            choices.append([f"app write {name}", f"download {who} {mount}"])
        return rng.choice(choices)

    def _change_variables(self) -> list[str]:
        rng = self._rng
        who = self._who = rng.choice(("ann", "ann", "bob", "ci"))
        name = rng.choice(self._names)
        choices = [f"env {who} {name}", f"env {who} {name}", f"env {who} -{name}"]
        choices += [f"copy-env {who} ann", f"dev-env {self._person()}", "release ann"]
        choices += [f"set {who} {name}", f"{rng.choice(('set', 'unset'))} {who} {name}"]
        self._who = who
        return [rng.choice(choices)]

    def _change_renames(self) -> list[str]:
        rng = self._rng
        who = self._person()
        renamed = " ".join(rng.sample(sorted(NEW_NAMES), rng.choice((1, 1, 2, 3))))
        written = rng.choice(("data/rows", "uploads/photo.jpg", "config/users.yml"))
        choices = [f"rename {who} {renamed}", f"app write {written}", f"pull {who}"]
        return rng.choices(choices, (3, 2, 1))

    def _command(self) -> str:
        rng = self._rng
        if rng.random() < 0.35:
            self._who = rng.choice(("ann", "bob", "ci", "ci"))
        answer = rng.choice(([], ["+yes"], ["+yes"], ["+keep"], ["+keep", "+yes"]))
        verb = rng.choices(("deploy", "rollback", "restart", "docker", "set"), (14, 4, 1, 1, 1))[0]
        if verb == "docker":
            return f"docker {rng.choice(('web', 'db'))}"
        if verb == "restart":
            return f"restart {self._who}"
        words = [verb, self._who]
        if verb == "deploy":
            words += self._deploy_words()
        elif verb == "set":
            words.append(rng.choice(self._names))
        elif rng.random() < 0.25:
            words.append(f"to={rng.randint(1, 3)}")
        return " ".join(words + answer)

    def _deploy_words(self) -> list[str]:
        rng = self._rng
        options = sorted(Layout(frozenset(self._traits)).options())
        words = [f"no-{option}" for option in options if rng.random() < 0.4]
        if "variables" in self._subjects and rng.random() < 0.15:
            words.append(f"shell={rng.choice(INTERPOLATED)}")
        if rng.random() < 0.15:
            words += rng.choice((["fail", "guard"], ["fail", "guard"], ["fail"]))
        return words
