"""Generates a project with a database, and what happens to it. Does no I/O.

The times of health checks are those of public compose files: an interval of 1 to 60 s, a timeout of
3 to 30 s, 3 to 120 retries, and a start period of up to 120 s. They are not scaled: waiting
costs nothing in a batch, whereas more frequent checks take most of its CPU time.
"""

import posixpath
import random
from typing import Any, Literal

import msgspec
import yaml

# Each value has its weight. 0 leaves the key out.
_INTERVALS = {0: 8, 1: 1, 2: 1, 3: 2, 5: 10, 10: 12, 15: 2, 30: 8, 60: 1}
_TIMEOUTS = {0: 6, 3: 3, 5: 7, 10: 3, 30: 1}
_RETRIES = {0: 8, 3: 5, 5: 9, 10: 3, 30: 1, 120: 1}
_START_PERIODS = {0: 19, 2: 2, 5: 4, 10: 2, 20: 2, 30: 7, 60: 2, 120: 1}
_SLOW_MAX_S = 50  # what has to outlast its check gets one that gives up within this time

# An image's name -> its data directory. Shoal knows all but the last one.
DIRECTORIES = {
    "postgres": "/var/lib/postgresql/data",
    "mariadb": "/var/lib/mysql",
    "rabbitmq": "/var/lib/rabbitmq",
    "ledger": "/srv/ledger",
}
# Where the database has its files. The last three are in no mount of the compose file: the image's
# VOLUME, also with a named volume around it, and the container's own files.
STORAGES = ("named", "named", "anonymous", "relative", "image", "parent", "own")
OWN_DIRECTORY = "/tmp/rows"  # as with Kafka, nothing shows that the data is there
Action = Literal["start", "crash", "restart", "variable", "moved tag", "reboot"]


class Check(msgspec.Struct, frozen=True):
    """The times of a health check, in seconds. 0 means Docker's default."""

    interval: float
    timeout: float
    retries: int
    start_period: float

    @property
    def first_s(self) -> float:
        """The age of a container at Docker's first check."""
        return 5 if self.start_period else self.interval

    @property
    def unhealthy_s(self) -> float:
        """The age at which a container that fails each check is unhealthy, at the latest."""
        return max(self.start_period, self.first_s) + self.interval * (self.retries or 3)


class Step(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event. If it is slow, a setup, recovery or migration in it outlasts its health check."""

    action: Action
    service: str = ""
    is_slow: bool = False


class Case(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The services `db` and `app`, perhaps `migrate`, `setup` and `worker`, and their life."""

    steps: tuple[Step, ...]
    image: str = "postgres"
    has_label: bool = False
    storage: str = "named"
    names_files_after_host: bool = False
    hostname: str = ""
    pull_policy: str = ""
    db_check: Check | None = None
    app_check: Check | None = None  # in the image, which `migrate` and `worker` run, too
    condition: str = ""  # of those that depend on `db`
    db_restart: str = ""
    app_restart: str = ""
    sqlite: str = ""  # what `app` mounts of its own database: the file, or the directory
    closes_sqlite: bool = False
    has_migration: bool = False
    has_setup: bool = False  # `db` is healthy only after `setup` has reached it
    has_worker: bool = False
    is_power_cut: bool = False  # each reboot is one

    @property
    def is_stateful(self) -> bool:
        return self.image != "ledger" or self.has_label

    @property
    def data_directory(self) -> str:
        return OWN_DIRECTORY if self.storage == "own" else DIRECTORIES[self.image]

    @property
    def keeps_image(self) -> bool:
        """Whether Shoal promises that `db` stays on its image if the tag moves."""
        return self.pull_policy == "missing" or (self.is_stateful and not self.pull_policy)

    @property
    def servers(self) -> list[str]:
        """The services that keep running."""
        return ["db", "app", "worker"] if self.has_worker else ["db", "app"]

    def restart_policy(self, service: str) -> str:
        return self.db_restart if service == "db" else self.app_restart


def generate(seed: int) -> Case:
    dice = random.Random(seed)
    image = dice.choice([*DIRECTORIES, "ledger"])
    steps = _steps(dice)
    is_slow = any(step.is_slow for step in steps)
    db_check = _check(dice, is_slow=is_slow) if dice.random() < 0.85 else None
    conditions = ["", "service_started"]
    if db_check:
        conditions += ["service_healthy"] * 3
    policies = ["", "", "always", "unless-stopped", "unless-stopped", "on-failure", "no"]
    storage = dice.choice(STORAGES)
    case = Case(
        steps=steps,
        image=image,
        # Only a stateful service keeps its own files.
        has_label=image == "ledger" and (storage == "own" or dice.random() < 0.5),
        storage=storage,
        names_files_after_host=image == "rabbitmq" or dice.random() < 0.15,
        hostname=dice.choice(["", "", "", "node1"]),
        pull_policy=dice.choice(["", "", "", "missing", "always"]),
        db_check=db_check,
        app_check=_check(dice, is_slow=is_slow) if dice.random() < 0.5 else None,
        condition=dice.choice(conditions),
        db_restart=dice.choice(policies),
        app_restart=dice.choice(policies),
        sqlite=dice.choice(["", "file", "file", "directory"]),
        closes_sqlite=dice.random() < 0.5,
        has_migration=dice.random() < 0.45,
        has_setup=db_check is not None and dice.random() < 0.2,
        has_worker=dice.random() < 0.15,
        is_power_cut=dice.random() < 0.5,
    )
    if storage == "own" and any(_replaces_database(case, step) for step in steps):
        # Both lose the files then, but only Compose runs an unchanged one-time service again.
        return msgspec.structs.replace(case, has_migration=False, has_setup=False)
    return case


def _replaces_database(case: Case, step: Step) -> bool:
    if step.action == "moved tag":
        return not case.keeps_image
    return step.action == "variable" and step.service == "db"


def _steps(dice: random.Random) -> tuple[Step, ...]:
    actions: list[Action] = ["crash", "crash", "restart", "variable", "moved tag", "reboot"]
    steps = [Step("start", is_slow=dice.random() < 0.4)]
    for action in dice.sample(actions, dice.randint(2, 4)):
        service = "" if action in ("moved tag", "reboot") else dice.choice(["db", "db", "app"])
        steps.append(Step(action, service, is_slow=action != "restart" and dice.random() < 0.3))
    return tuple(steps)


def _check(dice: random.Random, *, is_slow: bool) -> Check:
    def draw(weights: dict[int, int]) -> int:
        return dice.choices(list(weights), list(weights.values()))[0]

    while True:
        check = Check(
            interval=draw(_INTERVALS) or 30,
            timeout=draw(_TIMEOUTS),
            retries=draw(_RETRIES),
            start_period=draw(_START_PERIODS),
        )
        if not is_slow or check.unhealthy_s <= _SLOW_MAX_S:
            return check


def compose_file(case: Case, repository: str, witness: str, done: list[Step]) -> dict[str, Any]:
    """Return the project's file after the steps `done`. A moved tag comes with a release."""
    setting = sum(step.action == "variable" and step.service == "db" for step in done)
    release = sum(step.action in ("variable", "moved tag") for step in done) - setting
    mount = f"{witness}:/witness:ro"
    waits = {"db": {"condition": case.condition}} if case.condition else {}
    base = {"image": f"{repository}/app:1", "volumes": [mount]}
    code = base | {"environment": {"SETTING": str(release)}, "depends_on": waits}
    services = {"db": _database(case, repository, mount, setting)}
    services["app"] = code | {"restart": case.app_restart}
    if case.sqlite:
        path = "./files/app.db:/files/app.db" if case.sqlite == "file" else "./files:/files"
        services["app"]["volumes"] = [mount, path]
    if case.has_migration:
        command = ["migrate", "once" if case.condition == "service_healthy" else "patiently"]
        services["migrate"] = code | {"command": command}
        completed = {"migrate": {"condition": "service_completed_successfully"}}
        services["app"]["depends_on"] = waits | completed
    if case.has_setup:
        services["setup"] = base | {"command": ["setup"], "depends_on": ["db"]}
    if case.has_worker:
        services["worker"] = code | {"command": ["worker"], "restart": case.app_restart}
    file: dict[str, Any] = {"services": {name: _filled(keys) for name, keys in services.items()}}
    if case.storage in ("named", "parent"):
        file["volumes"] = {"data": {}}
    return file


def _database(case: Case, repository: str, mount: str, setting: int) -> dict[str, Any]:
    directory = DIRECTORIES[case.image]
    data = {
        "named": f"data:{directory}",
        "anonymous": directory,
        "relative": f"./data:{directory}",
        "parent": f"data:{posixpath.dirname(directory)}",
    }
    service: dict[str, Any] = {
        "image": f"{repository}/{case.image}:stable",
        "volumes": [mount, data[case.storage]] if case.storage in data else [mount],
        "environment": {"SETTING": str(setting)},
        "restart": case.db_restart,
        "hostname": case.hostname,
        "pull_policy": case.pull_policy,
    }
    if case.has_label:
        service["deploy"] = {"labels": {"shoal.stateful": "on"}}
    if check := case.db_check:
        times = _filled(msgspec.structs.asdict(check))
        service["healthcheck"] = {"test": ["CMD", "sh", "/witness/program", "check-db"]} | {
            key: value if key == "retries" else f"{round(value * 1000)}ms"
            for key, value in times.items()
        }
    return service


def _filled(keys: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in keys.items() if value}


def text(case: Case) -> str:
    return yaml.safe_dump(msgspec.json.decode(msgspec.json.encode(case)), default_flow_style=None)
