"""Runs a few seeds of `make route-finder`, and the cases that have shown faults."""

from pathlib import Path

import pytest

from tests.support.finders.route_finder.case import Case, draw
from tests.support.finders.route_finder.ends import Finding
from tests.support.finders.route_finder.runs import run
from tests.support.lab.matrices import split_cases
from worker.proxy import haproxy_config

PAUSED = "download", "page"
KEPT = {
    "paused download, task from the socket": Case(traffic=PAUSED, protocol="h2c", http2=True),
    "paused download, task from the files": Case(
        traffic=PAUSED, protocol="https-h2", http2=True, secure=True, load="files"
    ),
    "slow upload": Case(traffic=("upload", "page"), http2=True, secure=True),
    "compressed lines": Case(traffic=("stream",), options=("compress",), secure=True),
    "compression keeps :authority": Case(
        traffic=("stream",), options=("compress",), protocol="h2c", http2=True
    ),
    "events by plain HTTP": Case(traffic=("stream",), content_type="text/event-stream"),
}


@pytest.mark.parametrize("seed", split_cases(range(12), in_ci=range(3)))
def test_a_route_gives_what_a_direct_connection_gives(haproxy: Path, seed: int) -> None:
    run(draw(seed), haproxy)


@pytest.mark.parametrize("name", KEPT)
def test_earlier_faults_stay_mended(haproxy: Path, name: str) -> None:
    run(KEPT[name], haproxy)


def test_the_finder_notices_a_stall(haproxy: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sharing = haproxy_config._FIXED.replace("streams 1", "streams 9").replace("reuse 0", "reuse 9")
    monkeypatch.setattr(haproxy_config, "_FIXED", sharing)
    with pytest.raises(Finding, match="does not arrive"):
        run(KEPT["paused download, task from the files"], haproxy, stall_s=2)
