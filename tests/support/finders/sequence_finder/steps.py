"""Draws sequences. A step is a verb with its arguments, such as `deploy:web,worker`.

with:FEATURES        the first step: deploys a project with these features
edit:NAME            changes a service's entry, a variable of .env, or a file
tag:SERVICE          names a new tag in the file
push:SERVICE         moves the tag in the registry
deploy[:SERVICES]    stack deploy; `alone:SERVICES` adds --no-deps
set:VARIABLE         stack env set
scale:NUMBER         service scale, for web
rollback[:keep-env]  stack rollback
stop[:SERVICES]      a detour: stack stop and start
down[:SERVICES]      a detour: stack down, up for these services, and up
each:SERVICES        a detour: stack deploy for each of these, and then of the others, alone
"""

import random
from collections.abc import Iterator

from tests.support.finders.arguments import FIRST_SIDECAR_SEED
from tests.support.finders.sequence_finder.project import FEATURES, FILES, VARIABLES, service_names

DETOURS = ("stop", "down", "each")


def split(step: str) -> tuple[str, list[str]]:
    verb, _, arguments = step.partition(":")
    return verb, [*filter(None, arguments.split(","))]


def _step(verb: str, arguments: list[str]) -> str:
    return f"{verb}:{','.join(arguments)}".removesuffix(":")


def simpler(step: str) -> Iterator[str]:
    """Yield `step` without each of its optional arguments."""
    verb, arguments = split(step)
    for argument in arguments if verb in ("with", "deploy", "rollback", *DETOURS) else ():
        yield _step(verb, [other for other in arguments if other != argument])


def draw_steps(seed: int) -> list[str]:
    rng = random.Random(seed)
    features = [feature for feature in FEATURES if rng.random() < 0.4]
    if seed >= FIRST_SIDECAR_SEED:
        features = [*(feature for feature in features if feature != "global"), "sidecar"]
    services = service_names(features)

    def edit() -> str:
        verb = rng.choice(("edit", "edit", "edit", "tag", "push"))
        names = [*services, *VARIABLES, *FILES, "key"] if verb == "edit" else services
        return _step(verb, [rng.choice(names)])

    def command(verb: str) -> str:
        some = rng.sample(services, rng.choice((0, 0, 1, 1, 2)))
        arguments = {
            "alone": [rng.choice(services)],
            "each": rng.sample(services, len(services)),
            "set": [rng.choice(VARIABLES)],
            "scale": [rng.choice("023")],
            "rollback": rng.choice(([], [], ["keep-env"])),
        }
        return _step(verb, arguments.get(verb, some))

    # What a detour forgets has to be made before it, and often shows only after it.
    verbs = rng.choices(("deploy", "alone", "set", "scale"), (3, 2, 2, 1))
    others = ("deploy", "alone", "set", "set", "rollback", "rollback", *DETOURS)
    verbs += [*rng.choices(others, k=rng.randint(0, 1)), DETOURS[seed % len(DETOURS)]]
    verbs += rng.choices(others, k=rng.randint(1, 2))
    steps = [_step("with", features)]
    for verb in verbs:
        if verb in ("deploy", "alone", "down", "each"):
            steps += [edit() for _ in range(rng.randint(0 if verb == "down" else 2, 4))]
        steps.append(command(verb))
    if "down" not in verbs:
        return steps
    # On purpose, `up` after `down` starts a service that was scaled to 0, and lets a new value in
    # .env win over `env set`.
    exempt = {"scale:0", *(f"edit:{name}" for name in VARIABLES if f"set:{name}" in steps)}
    return [step for step in steps if step not in exempt]
