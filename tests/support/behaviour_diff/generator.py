"""Makes a scenario of ordinary life from a seed."""

import random
import textwrap

from tests.support.scenarios.text_format import INDENT, Scenario, parse

SETUP_STEPS = 3  # two files, and the first deployment
_OPERATIONS = 8
_DEPLOY = "shoal stack deploy shop"
_COMPANIONS = {
    "wiki": """
  wiki:
    image: wiki:1""",
    "queue": """
  queue:
    image: redis:7""",
    "nginx": """
  nginx:
    image: nginx:1
    ports: ["8000:80"]
    depends_on: [web]""",
    "db": """
  migrate:
    image: migrate:1
    depends_on:
      db: {condition: service_healthy}
  db:
    image: postgres:17.1
    environment: {POSTGRES_PASSWORD: secret}
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready, interval: 2s}""",
}
_RELEASES = {
    "web": ("web:1", "web:2", "web:3"),
    "wiki": ("wiki:1", "wiki:2"),
    "queue": ("redis:7", "redis:8"),
    "migrate": ("migrate:1", "migrate:2"),
    "db": ("postgres:17.1", "postgres:17.2"),
}
_DATA_FILES = {
    "web": "/uploads/cat.jpg",
    "wiki": "/data/home.md",
    "queue": "/data/dump.rdb",
    "db": "/var/lib/postgresql/data/orders",
}
_REPAIRS = {
    "power-off": "start",
    "shut-down": "start",
    "kill-daemon": "start",
    "stop-daemon": "start",
    "cut-off": "reconnect",
    "freeze": "thaw",
}


def generate(seed: int) -> Scenario:
    return parse("\n\n".join(_Generator(seed).paragraphs()), f"seed {seed}")


class _Generator:
    """Each operation returns the text of its steps, and leaves all machines in order."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        # Three managers take much more CPU time.
        self._machines = ["m1", "m2", "m3"] if seed % 10 == 9 else ["m1", "w1", "w2"]
        self._services = ["web", *self._rng.sample(list(_COMPANIONS), 2)]
        self._has_uploads = self._rng.random() < 0.25
        self._images = {name: _RELEASES[name][0] for name in self._services if name in _RELEASES}
        if "db" in self._services:
            self._images["migrate"] = "migrate:1"

    def paragraphs(self) -> list[str]:
        paragraphs = [
            " ".join(["machines", *self._machines]),
            "file compose.yaml\n" + textwrap.indent(self._compose_file(), INDENT),
            f"file .env\n{INDENT}COLOR=red",
            _DEPLOY,
            *self._write_files(),
        ]
        weights = {
            self._release: 4,
            self._broken_release: 1,
            self._deploy_unchanged: 2,
            self._roll_back: 2,
            self._scale: 2,
            self._set_variable: 3,
            self._down_and_up: 2,
            self._crash: 1,
            self._drain: 2,
            self._fault: 3,
            self._fault_in_release: 1,
            self._join_or_leave: 2,
            self._write_files: 1,
        }
        for operation in self._rng.choices(list(weights), list(weights.values()), k=_OPERATIONS):
            paragraphs += operation()
        return paragraphs

    def _compose_file(self) -> str:
        web = ["image: web:1", 'ports: ["8080:80"]', "environment: {COLOR: $COLOR}"]
        volumes = []
        if self._has_uploads:
            web.append('volumes: ["uploads:/uploads"]')
            volumes.append("  uploads:")
        if "db" in self._services:
            web += ["depends_on:", "  migrate: {condition: service_completed_successfully}"]
            volumes.append("  data:")
        web += ["deploy:", f"  replicas: {self._rng.choice([1, 1, 2, 3])}"]
        if order := self._rng.choice(["", "start-first", "stop-first"]):
            web.append(f"  update_config: {{order: {order}}}")
        lines = ["services:", "  web:", *(f"    {line}" for line in web)]
        lines += [_COMPANIONS[name].lstrip("\n") for name in self._services[1:]]
        if volumes:
            lines += ["volumes:", *volumes]
        return "\n".join(lines)

    def _write_files(self) -> list[str]:
        writers = self._services if self._has_uploads else self._services[1:]
        return [
            f"write shop_{name} {_DATA_FILES[name]}: text {self._rng.randrange(1000)}"
            for name in writers
            if name in _DATA_FILES
        ]

    def _release(self) -> list[str]:
        edits = []
        for name in self._rng.sample(list(self._images), self._rng.randint(1, 2)):
            old = self._images[name]
            self._images[name] = self._rng.choice([tag for tag in _RELEASES[name] if tag != old])
            edits.append(f"edit compose.yaml: {old} -> {self._images[name]}")
        return ["\n".join([*edits, _DEPLOY])]

    def _broken_release(self) -> list[str]:
        good = self._images["web"]
        broken = self._rng.choice(["web:crashes", "web:unhealthy", "web:missing"])
        return [
            f"edit compose.yaml: {good} -> {broken}\n{_DEPLOY} --rollback-on-failure",
            f"edit compose.yaml: {broken} -> {good}",
        ]

    def _deploy_unchanged(self) -> list[str]:
        return [_DEPLOY]

    def _roll_back(self) -> list[str]:
        return [*self._release(), "shoal stack rollback shop"]

    def _scale(self) -> list[str]:
        name = self._rng.choice(["web", *self._services])
        return [f"shoal service scale shop_{name}={self._rng.randint(1, 4)}"]

    def _set_variable(self) -> list[str]:
        return [f"shoal stack env set shop COLOR={self._rng.choice(['blue', 'green', 'pink'])}"]

    def _down_and_up(self) -> list[str]:
        return ["shoal stack down shop", "shoal stack up shop", *self._write_files()]

    def _crash(self) -> list[str]:
        return [f"crash shop_{self._rng.choice(self._services)}"]

    def _drain(self) -> list[str]:
        machine = self._rng.choice(self._machines)
        drain = f"shoal node drain --wait --timeout 2m {machine}"
        return [drain, *self._meanwhile(), f"shoal node activate {machine}"]

    def _fault(self) -> list[str]:
        fault, repair = self._choose_fault()
        return [fault, *self._meanwhile(), repair]

    def _fault_in_release(self) -> list[str]:
        fault, repair = self._choose_fault()
        [release] = self._release()
        fault_s = self._rng.randint(1, 7)
        repair_s = fault_s + self._rng.choice([8, 30])
        return [f"{release}\n+{fault_s}s {fault}\n+{repair_s}s {repair}"]

    def _choose_fault(self) -> tuple[str, str]:
        fault = self._rng.choice(list(_REPAIRS))
        machine = self._rng.choice(self._machines)
        return f"{fault} {machine}", f"{_REPAIRS[fault]} {machine}"

    def _meanwhile(self) -> list[str]:
        if self._rng.random() < 0.6:
            return []
        [command] = self._rng.choice([self._release, self._set_variable, self._scale])()
        return [f"{command} --timeout 1m"]

    def _join_or_leave(self) -> list[str]:
        if "w3" not in self._machines:
            self._machines.append("w3")
            return ["join w3", "shoal node rebalance w3"]
        machine = self._rng.choice([name for name in self._machines if name.startswith("w")])
        self._machines.remove(machine)
        return [f"on {machine}: shoal swarm leave", f"shoal node rm {machine}"]
