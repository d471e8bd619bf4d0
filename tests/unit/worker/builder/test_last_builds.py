"""Tests which entries of the build cache stay for the next builds."""

from pathlib import Path

import pytest

from worker.builder.build_request import BuildRequest, BuildTenant
from worker.builder.last_builds import LastBuilds, build_name

OTHERS = {
    "role": BuildRequest(service="web", tenant=BuildTenant("ci", lambda _: False)),
    "service": BuildRequest(service="worker"),
}


@pytest.mark.parametrize("other", OTHERS)
async def test_a_build_replaces_only_that_of_its_service_and_role(
    tmp_path: Path, other: str
) -> None:
    builds = LastBuilds(tmp_path / "last.json")
    web = BuildRequest(service="web")
    for request, key in ((OTHERS[other], "other"), (web, "first"), (web, "second")):
        with builds.record(build_name(request)) as build:
            build.keys.add(key)
            build.image = key
    await builds.save()

    after_restart = LastBuilds(tmp_path / "last.json")
    after_restart.open()
    assert after_restart.used_keys() == {"other", "second"}
