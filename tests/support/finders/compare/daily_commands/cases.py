"""Draws a project and its commands. Does no I/O."""

import json
import random
from collections import Counter
from typing import Any, NamedTuple

BUILDS = 3
DATABASE, MIGRATION = "db", "migrate"
IMAGES = {DATABASE: "postgres", MIGRATION: "migrate", "web": "web", "worker": "worker"}
_FEATURES = (MIGRATION, "chain", "web restarts", "worker restarts", "files")
_COMMANDS = 7


class Step(NamedTuple):
    """A command, and the edits before it: of a service's entry or tag, of LEVEL, or of a file."""

    verb: str
    services: tuple[str, ...] = ()
    no_deps: bool = False
    edits: tuple[str, ...] = ()

    def words(self, *stack: str) -> list[str]:
        return [self.verb, *(["--no-deps"] if self.no_deps else []), *stack, *self.services]


class Case(NamedTuple):
    features: tuple[str, ...]
    steps: tuple[Step, ...]


def generate(seed: int) -> Case:
    rng = random.Random(seed)
    features = tuple(feature for feature in _FEATURES if rng.random() < 0.4)
    names = list(_dependencies(features))
    servers = [name for name in names if name != MIGRATION]
    editable = [*names, *(f"tag of {name}" for name in names), "LEVEL", "LEVEL"]
    editable += ["app.conf", "key"] * 2 if "files" in features else []
    weights = {"up": 5, "stop": 3, "start": 0, "restart": 2, "down": 1}
    steps, is_whole = [Step("up")], True
    for _ in range(_COMMANDS):
        weights["start"] = 6 if "stop" in (step.verb for step in steps[-2:]) else 0
        verb = rng.choices(list(weights), list(weights.values()))[0] if is_whole else "up"
        count = 0 if verb == "down" else rng.choice((0, 0, 1, 1, 1, 2))
        if not is_whole and steps[-1].verb == "up":
            count = 0
        services = tuple(rng.sample(servers, count))
        no_deps = bool(services) and verb in ("up", "restart") and rng.random() < 0.4
        steps.append(Step(verb, services, no_deps, tuple(rng.sample(editable, rng.randint(0, 2)))))
        is_whole = verb != "down" and (is_whole or not services)
    return Case(features, tuple(steps))


def text(case: Case) -> str:
    lines = [f"with: {', '.join(case.features)}"]
    for number, step in enumerate(case.steps):
        edits = f"edit {', '.join(step.edits)}; " if step.edits else ""
        lines.append(f"{number}. {edits}{' '.join(step.words())}")
    return "\n".join(lines)


def checkout(case: Case, number: int, *, is_oracle: bool) -> dict[str, str]:
    """Return the project's files at step `number`.

    Shoal deploys a mounted file with its service, while Compose shows each edit at once and
    replaces nothing. So for Compose, each version has its own name.
    """
    edits = Counter(edit for step in case.steps[: number + 1] for edit in step.edits)
    conf, key = (f"{name}{edits[name] if is_oracle else ''}" for name in ("app.conf", "key"))
    services: dict[str, Any] = {}
    for name, needs in _dependencies(case.features).items():
        services[name] = entry = {
            "image": f"{IMAGES[name]}:16.{edits[f'tag of {name}'] % BUILDS}",
            "pull_policy": "never",
            "environment": {"ENTRY": str(edits[name])},
            "depends_on": needs,
            "volumes": [f"{name}:/named"],
            "restart": "no" if name == MIGRATION else "unless-stopped",
        }
        if name in ("web", "worker"):
            entry["environment"]["LEVEL"] = "${LEVEL}"
            if "files" in case.features:
                entry["volumes"].append(f"./{conf}:/app.conf:ro")
                entry["secrets"] = [{"source": key, "target": "key"}]
    tree: dict[str, Any] = {"services": services, "volumes": dict.fromkeys(services)}
    if "files" in case.features:
        tree["secrets"] = {key: {"file": key}}
    return {
        "compose.yaml": json.dumps(tree),
        ".env": f"LEVEL={edits['LEVEL']}\n",
        conf: f"{edits['app.conf']}\n",
        key: f"{edits['key']}\n",
    }


def _dependencies(features: tuple[str, ...]) -> dict[str, dict[str, Any]]:
    def started(dependent: str) -> dict[str, Any]:
        return {"condition": "service_started", "restart": f"{dependent} restarts" in features}

    needs: dict[str, dict[str, Any]] = {
        DATABASE: {},
        "web": {DATABASE: started("web")},
        "worker": {"web" if "chain" in features else DATABASE: started("worker")},
    }
    if MIGRATION in features:
        needs[MIGRATION] = {DATABASE: started(MIGRATION)}
        needs["web"][MIGRATION] = {"condition": "service_completed_successfully"}
    return needs
