"""Tries the routes of a deployment whose services all run."""

import asyncio

from common.model import routes
from manager.routes.listing import all_routes
from manager.routes.status import RouteStatus, statuses, tried
from manager.store.store import Store

WAIT_S = 60.0  # without a health check, a task runs before its program listens
SILENCE_S = 10.0  # no answer at all is no error: the leader may not be able to reach a proxy
PAUSE_S = 0.25
_SCHEMES = ("http", "https")
_REFUSALS = (routes.NO_TASK, routes.NO_ROUTE)


class RouteChecks:
    """Sends requests to routes for the deployer, which cannot wait for them itself."""

    def __init__(self, store: Store, own_id: str) -> None:
        self._store = store
        self._own_id = own_id
        self._asked: dict[str, str] = {}  # id of a deployment -> its stack; not started yet
        self._errors: dict[str, str | None] = {}
        self._news = asyncio.Event()

    def error(self, id: str, stack: str) -> str | None:
        """Return why a route of `stack` does not answer, or "" if all do.

        The first call for the deployment `id` starts the requests. None: they have not ended.
        """
        if id not in self._errors:
            self._errors[id], self._asked[id] = None, stack
            self._news.set()
        return self._errors[id]

    def forget(self, id: str) -> None:
        self._errors.pop(id, None)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            while True:
                await self._news.wait()
                self._news.clear()
                while self._asked:
                    group.create_task(self._check(*self._asked.popitem()))

    async def _check(self, id: str, stack: str) -> None:
        clock = asyncio.get_running_loop().time
        start, answers = clock(), dict[str, str]()  # by the route's name
        while id in self._errors:
            view = self._store.view()
            own = statuses(view, (one for one in all_routes(view) if one.stack == stack))
            left = _unproven(own, answers)
            for one in await tried(view, left, self._own_id) if left else ():
                if one.answer:
                    answers[one.name] = one.answer
            left = _unproven(own, answers)
            failed = [one for one in left if not one.proxies or answers.get(one.name) in _REFUSALS]
            if not left or clock() - start >= (WAIT_S if failed else SILENCE_S):
                if id in self._errors:
                    self._errors[id] = _reason(answers, failed[0]) if failed else ""
                return
            await asyncio.sleep(PAUSE_S)


def _unproven(own: list[RouteStatus], answers: dict[str, str]) -> list[RouteStatus]:
    """Return the routes with tasks that are not known to work.

    The proxy has to know each name. But if a port has answered for one route, it does for all.
    """
    working = {(one.service_id, one.port) for one in own if answers.get(one.name) in _SCHEMES}
    known = {name for name, answer in answers.items() if answer != routes.NO_ROUTE}
    return [
        one
        for one in own
        if one.tasks and not (one.name in known and (one.service_id, one.port) in working)
    ]


def _reason(answers: dict[str, str], route: RouteStatus) -> str:
    why = f"the proxy cannot connect to port {route.port} of the tasks"
    about = route.service
    if not route.proxies:
        why, about = "no proxy runs", routes.PROXY
    elif answers[route.name] == routes.NO_ROUTE:
        why = "the proxy has not loaded it"
    return f"route {route.name} does not answer: {why}; see: shoal why {about}"
