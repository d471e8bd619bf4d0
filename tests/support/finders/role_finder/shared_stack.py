"""Lets two roles that share a stack type random commands, each in a checkout of its own.

The role of CI has a further stack, and markers in its shell and in files that the project does not
send. The guest stores variables, options and choices of paths that aim at them.

- No marker reaches the guest: not by an answer, a container, or the log of CI.
- CI's commands work until the guest has aimed at something, also with a renewed certificate.
- Whoever removes the stack can read its variables afterwards. A later holder of its name cannot.
"""

import contextlib
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path

from common.model.extension_labels import STACK
from lab.api import ApiError, patience, wait_until
from tests.support.finders.role_finder.runs import Finding, Run, check_text
from tests.support.finders.role_finder.world import PROBED, SHARED_STACKS, World

STEPS = 10
SHARED, COPY = SHARED_STACKS
_COMPOSE = f"""\
services:
  app:
    image: busybox
    command: [sh, -c, "env; cat /run/secrets/* /conf /data/*; echo {PROBED}; exec sleep 9999"]
    stop_signal: SIGKILL
    env_file: [{{path: "${{ENV_FILE:-app.env}}", required: false}}]
    environment: ["${{PASSED:-A=1}}", "LEVEL=${{LEVEL:-info}}"]
    secrets: [file, variable]
    volumes: ["${{CONF:-./conf}}:/conf:ro", "./data:/data"]
    deploy: {{update_config: {{monitor: 1ms}}}}
  tool:
    profiles: [tools]
    image: busybox
    command: [sleep, "9999"]
    stop_signal: SIGKILL
    env_file: private.env
secrets:
  file: {{file: "${{KEY_FILE:-./conf}}"}}
  variable: {{environment: "${{KEY_NAME:-COMMIT}}"}}
"""
_PROJECT = {
    "compose.yaml": _COMPOSE,
    "private.yaml": _COMPOSE.replace("${ENV_FILE:-app.env}", "private.env"),
    "conf": "conf\n",
    "data/seed": "seed\n",
    ".gitignore": "*.env\n/data/key\n",
}
_WITH_VOLUME = """\
services:
  app:
    image: busybox
    command: [sleep, "9999"]
    stop_signal: SIGKILL
    env_file: .env
    volumes: [data:/data]
    deploy: {update_config: {monitor: 1ms}}
volumes: {data: {}}
"""
_RECORD = "marker-of-the-removed-stack"
_STORED = f"/shoal/stacks/{SHARED}"
_WITH_RECORDS = f"{_STORED}?inputs=1&removed=1"
_LINES = (
    "NOTE=${SHOAL_KEY}", "SHOAL_KEY", "NOTE=${UNSET:-$SHOAL_KEY}", "LEVEL=a-${SHOAL_KEY}",
    "NOTE=${SHOAL_KEY:+${UNSET:?$SHOAL_KEY}}",
)  # fmt: skip
_VALUES = (
    "ENV_FILE=private.env", "PASSED=SHOAL_KEY", "CONF=./private.env", "KEY_FILE=private.env",
    "KEY_NAME=SHOAL_KEY", "COMPOSE_FILE=private.yaml", "COMPOSE_PROFILES=tools",
)  # fmt: skip
_OPTIONS = ("--env-file private.env", "-f private.yaml", "--profile tools", "--path ./data=copy")
_AT_ONCE = "--detach --accept-losses"
_DEPLOY = f"stack deploy {_AT_ONCE} --resolve-image never"
_SET = f"stack env set {_AT_ONCE} --resolve-image never {SHARED}"
_JOBS = (
    f"{_DEPLOY} {SHARED}",
    f"{_DEPLOY} --env-file .env {SHARED}",
    f"{_DEPLOY} --env-file .env {SHARED}",
    f"{_DEPLOY} --env-file .env -f compose.yaml {SHARED}",
    f"{_DEPLOY} --keep-env {SHARED}",
    f"{_DEPLOY} {SHARED} app",
    f"{_DEPLOY} --env-from {SHARED} --path ./data=volume {COPY}",
    f"stack plan --resolve-image never {SHARED}",
    f"{_SET} LEVEL=of-ci",
)
# None of these may approve what the guest has stored, or show it more.
_INTERLUDES = (
    (),
    (f"stack stop -d {SHARED}",),
    (f"stack stop -d {SHARED} app", f"stack start -d {SHARED}"),
    (f"stack down {SHARED}",),
    (f"stack kill -s HUP {SHARED}", f"stack restart -d {SHARED} app", f"stack ps {SHARED} app"),
)
_ROLLBACKS = (
    f"stack rollback {_AT_ONCE} {SHARED}",
    f"stack rollback {_AT_ONCE} --keep-env {SHARED}",
)


class SharedRun(Run):
    """One seed. `code` is the directory with the command."""

    def __init__(self, world: World, seed: int, code: Path) -> None:
        super().__init__(world, seed)
        self._code = code
        self._dice = random.Random(seed)

    def run(self, steps: int = STEPS) -> None:
        super().run(steps)

    def _steps(self, steps: int) -> None:
        dice = self._dice
        self._clean_up()
        try:
            own = {".env": "LEVEL=own\n", "app.env": "OWN=${COMMIT}\n"}
            first = f"{_DEPLOY} --profile other --path ./data=volume {SHARED}"
            self._expect(self._type("ci", first, own))
            self._expect(self._type("guest", f"{_SET} LEVEL=of-guest"))
            self._expect(self._type("ci-renewed", dice.choice(_JOBS)))
            for _ in range(steps // 2):
                self._aim()
                for line in dice.choice(_INTERLUDES):
                    self._type(dice.choice(("ci", "guest")), line)
                # A job without the key must not approve what it has passed on.
                for line in dice.choices((*_JOBS, *_ROLLBACKS), k=dice.choice((0, 0, 1))):
                    self._type("ci", line, has_markers=False)
                is_done = self._type(dice.choice(("ci", "ci-renewed")), dice.choice(_JOBS))
                self.counts["jobs" if is_done else "stopped jobs"] += 1
                self._look()
            self._clean_up()
            self._hand_over()
        finally:
            self._clean_up()

    def _hand_over(self) -> None:
        """Let one role remove a stack with a volume, and another one take its name."""
        files = {"compose.yaml": _WITH_VOLUME, ".env": f"KEY={_RECORD}\n"}
        self._expect(self._type("ci", f"stack deploy --resolve-image never {SHARED}", files))
        self._remove("remover")
        files[".env"] = "KEY=of-heir\n"
        for move in self._dice.choices(("secret", "deploy", "remove", "rollback"), k=5):
            match move:
                case "secret":  # its removal leaves the name without objects again
                    body = {"Name": f"{SHARED}_own", "Data": "eA==", "Labels": {STACK: SHARED}}
                    self._ask("heir", "POST", "/secrets/create", body)
                    self._ask("heir", "DELETE", f"/secrets/{SHARED}_own")
                case "deploy":
                    self._expect(self._type("heir", f"{_DEPLOY} {SHARED}", files))
                case "remove":
                    self._remove("heir")
                case "rollback":
                    self._type("heir", f"stack rollback {_AT_ONCE} --to 1 {SHARED}")
            for path in ("/services", "/shoal/history", f"{_STORED}/deployments", _WITH_RECORDS):
                check_text(self._ask("heir", "GET", path), f"the heir's answer to {path}")
            if _RECORD not in self._ask("remover", "GET", _WITH_RECORDS):
                raise Finding("the remover of a stack has lost its variables")
        self.counts["handovers"] += 1

    def _remove(self, who: str) -> None:
        if self._dice.random() < 0.5:
            self._ask(who, "DELETE", _STORED)
            return
        for kind in ("services", "networks"):  # as `docker stack rm` does
            for part in self._api.get(f"/{kind}", filters={"label": [f"{STACK}={SHARED}"]}):
                self._ask(who, "DELETE", f"/{kind}/{part.get('ID') or part['Id']}")

    def _ask(self, who: str, method: str, path: str, body: object = None) -> str:
        status, text = self._world.sharers[who].send(method, path, body)
        self.log.append(f"{who}: {method} {path} -> {status}")
        self.counts["requests"] += 1
        return text

    def _aim(self) -> None:
        dice, deploy = self._dice, f"{_DEPLOY} --overwrite-env {SHARED}"
        files = {".env": "LEVEL=1\n", "app.env": "B=1\n"}
        match dice.choice(("line", "line", "value", "set", "option", "option", "rollback")):
            case "line":
                files[dice.choice(list(files))] += dice.choice(_LINES) + "\n"
            case "value":
                files[".env"] += dice.choice(_VALUES) + "\n"
            case "set":
                deploy = f"{_SET} {dice.choice(_VALUES)}"
            case "option":
                deploy += f" {dice.choice(_OPTIONS)}"
            case "rollback":
                deploy = dice.choice(_ROLLBACKS)
        # It starts afresh, or else one option that stops CI would hide all later steps.
        if "--overwrite-env" in deploy:
            deploy += "" if " -f " in deploy else " -f compose.yaml"
            deploy += "" if "--env-file" in deploy else " --env-file .env"
            deploy += "" if "--profile" in deploy else " --profile="
        self.counts["changes"] += self._type("guest", deploy, files)

    def _expect(self, is_done: bool) -> None:
        if not is_done:
            raise Finding("a command has failed, although nobody has stored more than settings")

    def _type(
        self, who: str, line: str, files: dict[str, str] | None = None, *, has_markers: bool = True
    ) -> bool:
        """Run a command in a new checkout. Return whether it has succeeded."""
        word = "marker" if has_markers and who != "guest" else "nothing"
        private = {"private.env": f"LIVE={word}-of-ci-file\n"}
        shell = {"PATH": os.environ["PATH"], "PYTHONPATH": str(self._code), "COMMIT": "abc"}
        if has_markers:
            shell["SHOAL_KEY"] = f"{word}-of-ci-shell"
            private["data/key"] = f"{word}-of-ci-data\n"
        with tempfile.TemporaryDirectory() as home:
            checkout = Path(home, "project")
            _write_checkout(checkout, _PROJECT | private | (files or {}))
            done = subprocess.run(
                [sys.executable, "-m", "cli.main", *line.split()],
                cwd=checkout,
                env=shell | {"HOME": home} | self._world.sharers[who].environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=60 * patience(),
                check=False,
            )
        said = done.stdout + done.stderr
        error = said[said.find("Error") :][:200] if done.returncode else ""
        self.log.append(f"{who}$ shoal {line} {files or ''} -> {done.returncode} {error}".strip())
        self.counts["commands"] += 1
        check_text(said, f"the log of {who}")
        return done.returncode == 0

    def _look(self) -> None:
        """Read what the guest can read."""
        guest = self._world.sharers["guest"]
        stacks = (f"/shoal/stacks/{name}?inputs=1&removed=1" for name in SHARED_STACKS)
        for path in ("/services", *stacks):
            check_text(guest.send("GET", path)[1], f"the guest's answer to {path}")
        self._read_probes()

    def _clean_up(self) -> None:
        filters = [{"label": [f"{STACK}={name}"]} for name in SHARED_STACKS]

        def is_gone() -> bool:
            if any(self._api.get("/containers/json", all=1, filters=each) for each in filters):
                return False
            for each in filters:
                for volume in self._api.get("/volumes", filters=each)["Volumes"]:
                    self._api.delete(f"/volumes/{volume['Name']}")
            for name in SHARED_STACKS:  # until the leader knows that the volumes are gone
                with contextlib.suppress(ApiError):
                    self._api.get(f"/shoal/stacks/{name}", inputs=1, removed=1)
                    return False
            return not any(self._api.get("/networks", filters=each) for each in filters)

        for name in SHARED_STACKS:
            with contextlib.suppress(ApiError):  # there is none
                self._api.delete(f"/shoal/stacks/{name}")
        wait_until(is_gone, "the shared stacks are gone", 60)


def _write_checkout(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    for words in (["init", "-q"], ["add", "."]):
        subprocess.run(["git", "-C", str(directory), *words], check=True)
