"""Tests which requests a container accepts in each state, and the errors for refused ones."""

from pathlib import Path

import pytest
from aiohttp.test_utils import make_mocked_request

from common.errors import Conflict
from common.model.container import ContainerCreate, HostConfig
from node.api.containers.containers import ContainerRoutes
from tests.support.api_daemon import api_daemon
from worker.engine.model.container import Status

REMOVE = 'cannot remove container "/box": container is '
OR_FORCE = ": stop the container before removing or force remove"
ANSWERS: dict[str, dict[Status, object]] = {
    "start": {"running": 304, "paused": "cannot start a paused container, try unpause instead"},
    "stop": {"created": 304, "exited": 304},
    "kill": {"exited": "cannot kill container: box: container is not running"},
    "pause": {
        "created": "container box is not running",
        "paused": "container box is already paused",
    },
    "unpause": {"running": "container box is not paused"},
    "remove": {
        "running": f"{REMOVE}running{OR_FORCE}",
        "restarting": f"{REMOVE}restarting{OR_FORCE}",
        "paused": f"{REMOVE}paused and must be unpaused first",
    },
    "top": {"exited": "container box is not running"},
    "attach": {"paused": "container box is paused, unpause it first"},
    "resize": {"exited": "container box is not running"},
}


async def test_requests_that_a_containers_state_forbids_get_dockers_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        routes = ContainerRoutes(daemon)
        spec = ContainerCreate(image="web", host_config=HostConfig(auto_remove=True))
        container = daemon.engine.find(await daemon.engine.create(spec, "box"))

        async def ask(what: str, state: Status) -> object:
            container.current.status = state
            found = {"id": "box"}
            request = make_mocked_request("POST", "/?h=1&w=1&stream=1", match_info=found)
            try:
                return (await getattr(routes, what)(request)).status
            except Conflict as error:
                return str(error)

        given = {
            what: {state: await ask(what, state) for state in answers}
            for what, answers in ANSWERS.items()
        }
        container.current.status = "created"
        assert given == ANSWERS
