"""Draws a service and its history, and writes its compose files. Does no I/O."""

import random
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from tests.support.finders.compare.image_volumes.shop import traits

NETWORK = "sites"  # one for all projects: daemons make and remove networks one at a time
GOOD_BUILDS, BROKEN_BUILD = (1, 2, 3), 4
COPIED_FILE = "/data/copied.php"
WITH_FILES = ("settings", "code", "stray script")  # the contents for which an image has files
DUMP = "/data/dump.rdb"
REDIS_VERSIONS = {1: "7.2.1", 2: "8.0.2", 3: "8.0.3", 4: "8.0.4"}  # by build
DUMP_FORMATS = {1: 11, 2: 12, 3: 12, 4: 12}
# What a service can mount, by mount point.
MOUNTS = {
    "/conf.d/mounted.conf": {"volumes": ["./mounted.conf:/conf.d/mounted.conf:ro"]},
    "/data/mounted.conf": {"volumes": ["./mounted.conf:/data/mounted.conf:ro"]},
    "/data/memory": {"tmpfs": ["/data/memory"]},
}
_CONTENTS = {
    "app": ("empty", "settings", "code", "stray script", "filled at start"),
    "database": ("empty", "settings"),
    "redis": ("empty",),
}
_ACTION_WEIGHTS = {
    "release": 4,
    "mount": 3,
    "rollback": 4,
    "failed release": 2,
    "restart": 1,
    "crash": 1,
    "drain": 2,
}
_SHOP_ACTION_WEIGHTS = {"release": 5, "rollback": 2, "failed release": 3, "restart": 1, "crash": 2}
_STOPPING = ("release", "mount", "rollback", "restart")  # these stop the task everywhere


class Version(Struct, frozen=True):
    """What differs between the compose files of a case. `mount` is a key of `MOUNTS`, or empty."""

    build: int = 1
    mount: str = ""


class Write(Struct, frozen=True):
    command: str  # of program.sh, or "get" for a request to a shop
    path: str


class Step(Struct, frozen=True):
    """The task gets `write` right before `action`. Afterwards, the service has `version`."""

    action: str
    version: Version
    write: Write | None = None


class Case(Struct, frozen=True):
    """One service. Only an `app` has a route, and only a `database` is labelled as stateful."""

    kind: str
    content: str  # of the image's VOLUME
    label: str  # the value of `shoal.volumes`, which is meant for a second, named volume
    steps: tuple[Step, ...]
    shop: traits.Shop | None = None  # it runs instead of program.sh


def generate(seed: int) -> Case:
    """Two of three seeds give a shop."""
    dice = random.Random(seed)
    return _shop_case(dice) if seed % 3 else _file_case(dice)


def _shop_case(dice: random.Random) -> Case:
    shop = traits.draw(dice)
    order_chance = dice.choice([0, 0.5, 0.8, 0.8])
    steps = [Step("start", Version())]
    for number in range(1, dice.randint(4, 5)):
        step = _next_step(dice, steps, _SHOP_ACTION_WEIGHTS)
        if dice.random() < order_chance:
            is_late = step.action in _STOPPING and dice.random() < 0.3
            page = "order-at-stop" if is_late else "order"
            step = replace(step, write=Write("get", f"/{page}/order-{number}"))
        steps.append(step)
    return Case("app", "shop", "", tuple(steps), shop)


def _file_case(dice: random.Random) -> Case:
    kind = dice.choice(["app", "app", "app", "database", "redis"])
    content = dice.choice(_CONTENTS[kind])
    label = dice.choice(["", "", "", "", "", "home", "per-node", "shared"]) if kind == "app" else ""
    write_chance = dice.choice([0, 0.7, 0.9] if kind == "redis" else [0, 0, 0.4, 0.7, 0.7])
    steps = [Step("start", Version(mount=dice.choice(["", "", "", *MOUNTS])))]
    for number in range(1, dice.randint(4, 5)):
        step = _next_step(dice, steps, _ACTION_WEIGHTS)
        if dice.random() < write_chance:
            step = replace(step, write=dice.choice(_writes(kind, content, step.action, number)))
        steps.append(step)
    return Case(kind, content, label, tuple(steps))


def _next_step(dice: random.Random, steps: list[Step], all_weights: dict[str, int]) -> Step:
    version = steps[-1].version
    earlier = [step.version for step in steps if step.version != version]
    weights = dict(all_weights)
    if not earlier:
        del weights["rollback"]
    if any(step.action == "drain" for step in steps):
        del weights["drain"]
    (action,) = dice.choices(list(weights), list(weights.values()))
    if action == "release":
        version = replace(version, build=version.build % len(GOOD_BUILDS) + 1)
    elif action == "mount":
        version = replace(version, mount="" if version.mount else dice.choice(list(MOUNTS)))
    elif action == "rollback":
        version = dice.choice(earlier)
    return Step(action, version)


def _writes(kind: str, content: str, action: str, number: int) -> list[Write]:
    new_file = DUMP if kind == "redis" else f"/data/upload-{number}"
    writes = [Write("write", new_file)]
    if action in _STOPPING:
        writes.append(Write("write-at-stop", new_file))
    if content in WITH_FILES:
        writes.append(Write("write", f"/data/deep/upload-{number}"))
        writes.append(Write("write", "/data/changing.yml"))
        writes.append(Write("delete", "/data/constant.yml"))
    if kind == "database":
        writes += [Write("write", f"/own/file-{number}")] * 2
    return writes


def image_name(case: Case, build: int) -> str:
    if case.shop:
        return case.shop.image_name(build)
    if case.kind == "redis":
        return f"redis:{REDIS_VERSIONS[build]}"
    return f"{case.content.replace(' ', '-')}:{build}"


def compose_file(case: Case, version: Version, host: str) -> dict[str, Any]:
    labels = {"app": {"shoal.route": f"{host}:8000"}, "database": {"shoal.stateful": "on"}}
    deploy = {
        "labels": labels.get(case.kind, {}),
        "update_config": {"monitor": "1s"},
        "rollback_config": {"monitor": "1s"},
    }
    service: dict[str, Any] = {
        "image": image_name(case, version.build),
        "command": ["redis-server" if case.kind == "redis" else case.kind],
        "restart": "always",
        "deploy": deploy,
        **MOUNTS.get(version.mount, {}),
    }
    if case.shop:
        service |= {"command": case.shop.command(), "working_dir": traits.VOLUME}
    file = {
        "services": {"main": service},
        "networks": {"default": {"external": True, "name": NETWORK}},
    }
    if case.label:
        deploy["labels"]["shoal.volumes"] = case.label
        service["volumes"] = [*service.get("volumes", []), "uploads:/uploads"]
        file["volumes"] = {"uploads": {}}
    return file


def text(case: Case) -> str:
    title = f"{case.kind}; VOLUME: {case.content}; shoal.volumes: {case.label or 'not set'}"
    lines = [case.shop.text() if case.shop else title]
    for number, step in enumerate(case.steps):
        write = f"{step.write.command} {step.write.path}, then " if step.write else ""
        mount = f", mounts {step.version.mount}" if step.version.mount else ""
        lines.append(f"  {number}. {write}{step.action} (build {step.version.build}{mount})")
    return "\n".join(lines)
