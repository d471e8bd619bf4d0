"""Draws cases. A case is one line of text, such as `routed 403 cpu-boot replicas volume`."""

import random
from dataclasses import dataclass

ROUTED, PUBLISHED, WORKER, NGINX = KINDS = "routed", "published", "worker", "nginx"
INTERNAL = "internal"  # a worker that also listens at a port, which Shoal is not told about
PHP = "php"  # nginx before PHP-FPM; only drawn with `start-first`
CADDY = "caddy"  # the same holds for it; it always reuses its connections
FRONTS = (NGINX, PHP, CADDY)
_WEB = (ROUTED, PUBLISHED, NGINX)
_WITH_ROUTE = (ROUTED, NGINX)

# `sleep` is longer than the five seconds for which the command watches a task, and `short-sleep`
# is shorter. `trigger` lasts until the command has ended. `waiting-boot` computes, and then waits
# idly, as for a database, before the program listens.
AT_ONCE, CPU_BOOT, SHORT_SLEEP = "at-once", "cpu-boot", "short-sleep"
SLEEP, TRIGGER, WAITING_BOOT = "sleep", "trigger", "waiting-boot"
_BOOTS = (AT_ONCE, CPU_BOOT, SHORT_SLEEP, SLEEP)
_DELAY_WEIGHTS = {AT_ONCE: 5, CPU_BOOT: 2, SHORT_SLEEP: 1, SLEEP: 2, TRIGGER: 1}
DELAYS = tuple(_DELAY_WEIGHTS)
_WAITING_SHARE = 0.15  # of all cases
_WAITING_CHANGES = ("crash", "crash", "one-crash", "styles", "styles", "other-port", "no-port")

# An app that starts first behind a front. A change that is named twice is drawn twice as often.
_FRONT_SHARE = 0.4
_FRONT_CHANGES = (
    *("500", "500", "404", "crash", "hang", "wrong-port", "still-500"),
    *("styles", "styles", "one-crash", "warm-up", "slow-first-page", "repair", "wanted-404"),
    *("database-fault", "database-outage", "new-port"),
)

# With `new-front`, the front's spec changes, too. With `restart`, it restarts with the app.
_FRONT_OPTIONS = ("keepalive", "new-front", "restart")
_OPTIONS = ("replicas", "volume", "rollback", "start-first", *_FRONT_OPTIONS)


@dataclass(frozen=True)
class Change:
    """What the second release does, and with which kinds of service and delays that is drawn.

    With `is_late`, the program works during a sleep, and changes after it. Otherwise, a sleep is
    part of its boot. `before` is what the first release does.
    """

    kinds: tuple[str, ...]
    delays: tuple[str, ...] = _BOOTS
    weight: int = 1
    is_late: bool = False
    before: str = "styles"


_STATUS = Change(_WEB, DELAYS, weight=3, is_late=True)
BROKEN = {
    "500": _STATUS,
    "400": _STATUS,
    "403": _STATUS,
    "404": _STATUS,
    "crash": Change(KINDS, DELAYS, weight=6, is_late=True),
    "hang": Change(KINDS, DELAYS, weight=3, is_late=True),
    "wrong-port": Change(KINDS, weight=2),  # a worker misses its queue, and exits
    "loopback": Change(_WEB, weight=2),
    "daemonize": Change(KINDS, (AT_ONCE,)),  # exits with 0
    "broken-login": Change(_WITH_ROUTE, (AT_ONCE,)),  # redirects to a page with status 500
    "broken-checkout": Change(_WITH_ROUTE, (TRIGGER,), is_late=True),  # the first page works
    "wrong-route": Change((ROUTED,), (AT_ONCE,)),  # only the label changes
    "still-500": Change(_WITH_ROUTE, (AT_ONCE,), before="500"),
}
HEALTHY = {
    "styles": Change(KINDS, weight=4),  # as in all releases, the files have new fingerprints
    "same-403": Change(_WEB, before="403"),
    "same-404": Change(_WEB, before="404"),
    "wanted-404": Change(_WEB, (AT_ONCE,)),  # with --no-compare
    "insist-on-404": Change(_WEB, (AT_ONCE,)),  # the same, after it has failed without the flag
    "password": Change((ROUTED,)),  # on the route
    "login": Change(_WEB),  # the program answers 401 without a cookie
    "redirect": Change(_WEB),
    "one-crash": Change(KINDS, weight=3, is_late=True),
    "busy": Change((WORKER,), (AT_ONCE,), before="busy"),
    "no-head": Change(_WEB, (AT_ONCE,)),
    "slow-first-page": Change((ROUTED,), (AT_ONCE,)),
    "warm-up": Change((ROUTED,), (AT_ONCE,)),
    "maintenance": Change((ROUTED,), (AT_ONCE,)),
    "other-path": Change(_WITH_ROUTE, (AT_ONCE,)),  # the first page fails by design
    "other-port": Change((), ()),  # these two are only drawn with `waiting-boot`
    "no-port": Change((), ()),
    "repair": Change(_WITH_ROUTE, (AT_ONCE,), before="500"),
    # The pages of both releases fail: for a while, or from the new task's start to the verdict.
    "database-fault": Change(()),
    "database-outage": Change((), (SLEEP,)),
    "new-port": Change((), (AT_ONCE, SHORT_SLEEP)),  # app and front move together
}
CHANGES = BROKEN | HEALTHY


@dataclass(frozen=True)
class Case:
    """A second release. With `replicas`, the service has two."""

    kind: str
    change: str
    delay: str = AT_ONCE
    replicas: bool = False
    volume: bool = False
    rollback: bool = False
    start_first: bool = False
    keepalive: bool = False
    new_front: bool = False
    restart: bool = False

    def __str__(self) -> str:
        options = [option for option in _OPTIONS if getattr(self, _field(option))]
        return " ".join([self.kind, self.change, self.delay, *options])

    @property
    def is_broken(self) -> bool:
        return self.change in BROKEN

    @property
    def was_broken(self) -> bool:
        """Whether the first release breaks after its deployment."""
        return CHANGES[self.change].before == "500"

    @property
    def works_first(self) -> bool:
        """Whether the new tasks work during their delay."""
        return CHANGES[self.change].is_late and self.delay not in (AT_ONCE, CPU_BOOT, WAITING_BOOT)

    @property
    def reuses_connections(self) -> bool:
        return self.keepalive or self.kind == CADDY

    @property
    def takes_jobs(self) -> bool:
        return self.kind in (WORKER, INTERNAL)

    @property
    def has_route(self) -> bool:
        return self.kind in (ROUTED, *FRONTS)

    @property
    def flags(self) -> list[str]:
        """The flags of the second deployment."""
        flags = ["--rollback-on-failure"] if self.rollback else []
        if self.change in ("wanted-404", "insist-on-404"):
            flags.append("--no-compare")
        return flags

    @property
    def path(self) -> str:
        """The page that visitors load."""
        return {"broken-checkout": "/pay/", "other-path": "/up/"}.get(self.change, "/")

    def intended_status(self, release: int) -> int:
        """Return the status that the authors of `release` want visitors to get."""
        statuses = {"same-403": 403, "same-404": 404}
        if release == 2:
            statuses |= {"wanted-404": 404, "insist-on-404": 404, "maintenance": 503}
        return statuses.get(self.change, 200)


def draw(seed: int) -> Case:
    """Return the case of `seed`."""
    chance = random.Random(seed)
    [kind] = chance.choices(KINDS, [4, 2, 2, 2])
    changes = {name: change for name, change in CHANGES.items() if kind in change.kinds}
    [name] = chance.choices(list(changes), [change.weight for change in changes.values()])
    delays = changes[name].delays
    [delay] = chance.choices(delays, [_DELAY_WEIGHTS[delay] for delay in delays])
    options = {
        "replicas": chance.random() < 0.5,
        "volume": chance.random() < 0.3,
        "rollback": chance.random() < 0.5,
    }
    if chance.random() < _WAITING_SHARE:
        name, delay = chance.choice(_WAITING_CHANGES), WAITING_BOOT
        kind = chance.choice([INTERNAL, *_waiting_kinds(name)])
    if chance.random() < _FRONT_SHARE:
        kind, name = chance.choice(FRONTS), chance.choice(_FRONT_CHANGES)
        delays = CHANGES[name].delays
        [delay] = chance.choices(delays, [_DELAY_WEIGHTS[delay] for delay in delays])
        options["start_first"] = True
        options["keepalive"] = kind != CADDY and chance.random() < 0.6
        options["new_front"] = chance.random() < 0.35
        options["restart"] = chance.random() < 0.2
    return Case(kind, name, delay, **options)


def _field(option: str) -> str:
    return option.replace("-", "_")


def _waiting_kinds(change: str) -> tuple[str, ...]:
    """Return the kinds for a boot that waits. Nothing shows it in a program that never listens."""
    if change not in _WAITING_CHANGES:
        return ()
    return (INTERNAL, *(kind for kind in CHANGES[change].kinds if kind != WORKER))


def parse(text: str) -> Case:
    """Return the case that prints as `text`. Raises ValueError."""
    words = text.split()
    if len(words) < 3 or not set(words[3:]) <= set(_OPTIONS):
        raise ValueError(f"{text!r}: give a kind, a change, a delay, and any of {_OPTIONS}")
    kind, name, delay, *options = words
    if name not in CHANGES:
        raise ValueError(f"{text!r}: the change has to be one of {tuple(CHANGES)}")
    change = CHANGES[name]
    is_waiting = delay == WAITING_BOOT and kind in _waiting_kinds(name)
    if "start-first" in options:
        if kind not in FRONTS or name not in _FRONT_CHANGES or delay not in change.delays:
            raise ValueError(
                f"{text!r}: start-first needs one of {FRONTS}, of {sorted(set(_FRONT_CHANGES))} "
                f"and of {change.delays}"
            )
    elif not set(options).isdisjoint(_FRONT_OPTIONS):
        raise ValueError(f"{text!r}: each of {_FRONT_OPTIONS} needs start-first")
    elif not is_waiting and (kind not in change.kinds or delay not in change.delays):
        raise ValueError(
            f"{text!r}: {name} needs one of {change.kinds} and of {change.delays}, or "
            f"{WAITING_BOOT} and one of {_waiting_kinds(name)}"
        )
    return Case(kind, name, delay, **dict.fromkeys(map(_field, options), True))
