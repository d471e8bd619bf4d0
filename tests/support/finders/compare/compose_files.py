"""Generates small Compose projects, each with a sequence of edits. Does no I/O.

A case has `services`, and `steps`: the edits that come before each deployment. An edit is
[WHAT, TARGET, VALUE]. Edits of a service that the case lacks do nothing, so cases can be shrunk.
"""

import copy
import random
from dataclasses import dataclass, field
from typing import Any

from tests.support.finders.compare.single_host import Service, add_habits, write_habits

_CONDITIONS = {
    "started": "service_started",
    "healthy": "service_healthy",
    "completed": "service_completed_successfully",
}
# Where a service gets its code. Nothing listens at port 1, so nobody can pull the built image.
_IMAGE = "127.0.0.1:1/${STACK}"
_SOURCES: dict[str, dict[str, Any]] = {
    "box": {"image": "box:1"},
    "build": {"build": "app"},
    "build with args": {"build": {"context": "app", "args": {"FLAVOUR": "other"}}},
    "build and image": {"build": "app", "image": _IMAGE},
    "image of another": {"image": _IMAGE},
}
DOCKERFILE = """FROM box:1
ENTRYPOINT ["env", "ENTRYPOINT=ran"]
ARG FLAVOUR=plain
ENV FLAVOUR=$FLAVOUR
COPY code /code
"""
_HEALTH = {
    "test": ["CMD", "test", "-e", "/tmp/ready"],
    "start_period": "5m",
    "start_interval": "1s",
}


@dataclass
class Project:
    """A project at one deployment.

    The word `broken` in `code` lets the migration fail, and `crashing` the service web. During an
    `outage`, which no file shows, the migration fails with any code.
    """

    services: dict[str, Service]
    code: str = "1"
    outage: bool = field(default=False, compare=False)

    def needs(self, name: str) -> dict[str, str]:
        """Return the services that `name` waits for, with the conditions."""
        needs = self.services[name].get("needs", {})
        return {other: state for other, state in needs.items() if other in self.services}

    def awaited(self, name: str) -> dict[str, str]:
        """Return the services that must be healthy or completed before `name` begins.

        Programs cannot tell which of two was started first, as the second may be quicker. So
        `started` stands for what the other service waits for.
        """
        found: dict[str, str] = {}
        for other, state in self.needs(name).items():
            found |= self.awaited(other) if state == "started" else {other: state}
        return found

    def waiting_for(self, name: str) -> set[str]:
        """Return the services that wait for `name`, also through others."""
        direct = {other for other in self.services if name in self.needs(other)}
        return direct.union(*map(self.waiting_for, direct))

    def runs_once(self, name: str) -> bool:
        return "takes" in self.services[name]


def generate(seed: int) -> dict[str, Any]:
    dice = random.Random(seed)
    services = _services(dice)
    add_habits(dice, services)
    return {"services": services, "steps": _steps(dice, services)}


def _services(dice: random.Random) -> dict[str, Service]:
    def sometimes(chance: float, **keys: Any) -> Service:
        return keys if dice.random() < chance else {}

    def lasting() -> Service:
        return (
            sometimes(0.6, warms_up=dice.choice([0, 1, 2]))  # with a health check
            | sometimes(0.6, restart=dice.choice(["always", "unless-stopped", "on-failure", "no"]))
            | sometimes(0.3, label="1")
            | sometimes(0.3, env_file=True)
            | sometimes(0.3, name=dice.choice(["alias", "alias", "hostname", "container_name"]))
        )

    def once() -> Service:
        restart = dice.choice(["no", "no", "on-failure", "on-failure:1"])
        return {"takes": dice.choice([0, 0, 1, 7])} | sometimes(0.6, restart=restart)

    web = lasting() | sometimes(0.25, replicas=2) | sometimes(0.2, route=True)
    found = {"web": web}
    found |= sometimes(0.7, db=lasting() | {"source": "box"} | sometimes(0.7, volume="db"))
    found |= sometimes(0.8, migrate=once())
    found |= sometimes(0.2, assets=once())
    found |= sometimes(0.6, worker=lasting())
    found |= sometimes(0.2, front=lasting() | {"source": "box"})
    found |= sometimes(0.1, seed={"takes": 0, "restart": "no"})  # nobody waits for it
    if web.get("name") == "container_name":
        web.pop("replicas", None)

    is_named, has_uploads = dice.random() < 0.4, dice.random() < 0.4
    others = ["image of another"] * 2 + ["build and image"] if is_named else ["build with args"]
    web["source"] = "build and image" if is_named else "build"
    for service in found.values():
        if "source" not in service or service is web:
            service.setdefault("source", dice.choice([*others, "build", "build"]))
            service |= sometimes(0.8 * has_uploads, volume="uploads")
    if "volume" in web:
        web |= sometimes(0.4, home=True)

    wishes = [(name, "db", 0.8) for name in ("migrate", "seed", "web", "worker")]
    wishes += [("web", "migrate", 1), ("worker", "migrate", 0.7), ("assets", "migrate", 0.5)]
    wishes += [("web", "assets", 1), ("worker", "web", 0.2), ("front", "web", 1)]
    for name, other, chance in wishes:
        if name in found and other in found and dice.random() < chance:
            states = ["started", *["healthy"] * 3 * ("warms_up" in found[other])]
            state = "completed" if "takes" in found[other] else dice.choice(states)
            found[name].setdefault("needs", {})[other] = state
    if "worker" in found and "db" in found["worker"].get("needs", {}):
        found["worker"] |= sometimes(0.2, restarts_with="db")
    return found


def _steps(dice: random.Random, services: dict[str, Service]) -> list[list[list[Any]]]:
    optional = [name for name in ("worker", "front") if name in services]
    absent = {name for name in optional if dice.random() < 0.3}
    steps: list[list[list[Any]]] = [[["present", name, False] for name in sorted(absent)]]
    kinds = ["code", "code", "value", "value", "label", "same"]
    kinds += ["present"] * len(optional)
    kinds += ["replicas"] * (services["web"].get("name") != "container_name")
    if "seed" not in services:  # it makes Compose fail in any case, which would hide the cause
        kinds += ["crashing"] * ("warms_up" in services["web"])  # else Compose may not notice
        # With `on-failure` and no limit, Compose waits for ever.
        if "migrate" in services and services["migrate"].get("restart") != "on-failure":
            kinds += ["broken", "broken", "outage", "outage"]
    good, replicas = "1", services["web"].get("replicas", 1)
    while len(steps) < 4:
        kind, number = dice.choice(kinds), str(len(steps) + 1)
        name = dice.choice(sorted(services.keys() - absent))
        if kind in ("broken", "crashing", "outage") and len(steps) == 1 and dice.random() < 0.3:
            first = steps.pop()  # the very first deployment fails
        else:
            first = []
        if kind == "code":
            steps.append([["code", "", good := number]])
        elif kind in ("value", "label") and "mount" in services[name] and dice.random() < 0.7:
            steps.append([["settings", name, number]])
        elif kind in ("value", "label"):
            steps.append([[kind, name, number]])
        elif kind == "same":
            steps.append([])
        elif kind == "present":
            absent ^= {name := dice.choice(optional)}
            steps.append([["present", name, name not in absent]])
        elif kind == "replicas":
            steps.append([["replicas", "web", replicas := 3 - replicas]])
        elif kind == "outage":
            steps.append([*first, ["code", "", good := number], ["outage", "", True]])
            steps.append([["outage", "", False], *dice.choice([[], [["value", "db", number]]])])
        else:
            steps.append([*first, ["code", "", f"{number}-{kind}"]])
            steps += dice.choice([[], [], [[]]])  # it is tried again as it is
            steps.append([["code", "", good := dice.choice([good, f"{number}-mended"])]])
    return steps


def projects(case: dict[str, Any]) -> list[Project]:
    """Return the project as it is at each deployment."""
    services, code, outage = copy.deepcopy(case["services"]), "1", False
    found = []
    for edits in case["steps"]:
        for what, target, value in edits:
            if what == "code":
                code = value
            elif what == "outage":
                outage = value
            elif target in services:
                services[target][what] = value
        present = {name: dict(one) for name, one in services.items() if one.get("present", True)}
        found.append(Project(present, code, outage))
    return found


def second_name(name: str, service: Service) -> str:
    """Return the name that a service has besides its own, or ""."""
    return f"${{STACK}}-{name}-{service['name'].replace('_', '-')}" if "name" in service else ""


def compose_file(project: Project) -> dict[str, Any]:
    """Return the content of compose.yaml. Its variables are STACK, WITNESS, ABSOLUTE and PORT."""
    services = {name: _service(project, name) for name in project.services}
    present = project.services.values()
    volumes = {one["volume"]: None for one in present if one.get("volume", "").isalpha()}
    networks = {one["bridge"]: {"driver": "bridge"} for one in present if "bridge" in one}
    sections = {"services": services, "volumes": volumes, "networks": networks}
    return {key: section for key, section in sections.items() if section}


def _service(project: Project, name: str) -> dict[str, Any]:
    service = project.services[name]
    how = ("once", "takes") if project.runs_once(name) else ("lasting", "warms_up")
    others = [other for other in project.needs(name) if not project.runs_once(other)]
    words = [name, how[0], str(service.get(how[1], 0)), *others]
    found = copy.deepcopy(_SOURCES[service["source"]]) | {
        "command": ["sh", "/witness/program", *words],
        # Read-only, because Shoal places and updates services with writable mounts differently.
        "volumes": ["${WITNESS}:/witness:ro"],
    }
    if service.get("env_file"):
        found["env_file"] = f"{name}.env"
    else:
        found["environment"] = {"VALUE": service.get("value", "1")}
    if "restart" in service:
        found["restart"] = service["restart"]
    if "warms_up" in service:
        found["healthcheck"] = copy.deepcopy(_HEALTH)
    if "label" in service:
        found["labels"] = {"example.label": service["label"]}
    if "volume" in service:
        found["volumes"].append(f"{service['volume']}:/data".removeprefix(":"))
    if service.get("name") == "alias":
        found["networks"] = {"default": {"aliases": [second_name(name, service)]}}
    elif "name" in service:
        found[service["name"]] = second_name(name, service)
    for other, state in project.needs(name).items():
        again = {"restart": True} if service.get("restarts_with") == other else {}
        found.setdefault("depends_on", {})[other] = {"condition": _CONDITIONS[state]} | again
    labels = {"shoal.route": "${STACK}.test:8000"} if service.get("route") else {}
    labels |= {"shoal.volumes": "home"} if service.get("home") else {}
    deploy = {"replicas": service.get("replicas"), "labels": labels}
    if any(deploy.values()):
        found["deploy"] = {key: value for key, value in deploy.items() if value}
    write_habits(name, service, found)
    return found
