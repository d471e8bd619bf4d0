"""Tests the builds of a stack without a daemon."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cli.commands import stack_builds
from cli.daemon.errors import CliError


def test_an_image_that_expires_during_a_later_build_stops_the_deployment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def share(_: object, images: list[str], name: str | None) -> dict[str, Any]:
        if name is None:
            raise CliError(f"no node has {images[0]}")
        return {"Image": f"shoal.invalid/{name}", "Platforms": []}

    specs = [{"Name": name, "TaskTemplate": {"ContainerSpec": {}}} for name in ("web", "slow")]
    monkeypatch.setattr(stack_builds, "_compared", lambda *_: [(spec, {}, "") for spec in specs])
    monkeypatch.setattr(stack_builds, "_build", lambda *_, **__: (["id"], "sources"))
    monkeypatch.setattr(stack_builds, "share", share)
    build: Any = SimpleNamespace(context=Path())
    client: Any = None
    with pytest.raises(CliError, match=r"web: no node has shoal.invalid/web; the stack was not"):
        stack_builds.build_all(client, {}, {"web": build, "slow": build}, again=False, quiet=True)
