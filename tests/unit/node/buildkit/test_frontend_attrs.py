"""Tests how BuildKit's options become a build request, and the notes for the user."""

import msgspec
import pytest

from common.errors import Invalid, NotSupported
from common.model.task import Ulimit
from node.buildkit import exporter, frontend_attrs
from node.buildkit.progress import BuildProgress
from tests.support.fakes.memory_proposer import LoopClock

IMPORT = msgspec.json.encode([{"Type": "registry", "Attrs": {"ref": "web:1"}}]).decode()


def test_attestations_are_left_out_with_a_note() -> None:
    wanted = frontend_attrs.parse_build_request(
        {"attest:provenance": "mode=min", "attest:sbom": ""}
    )
    assert wanted.notes == ("attestations are not supported; the image has none: provenance, sbom",)


def test_buildkit_options_are_converted_to_a_build_request() -> None:
    attrs = {
        "filename": "Other",
        "target": "base",
        "build-arg:A": "b=c",
        "label:x.y": "z",
        "no-cache": "",
        "image-resolve-mode": "pull",
        "cache-imports": IMPORT,
        "platform": "linux/arm64",
        "add-hosts": f"one=10.0.0.1,six=::1,node={frontend_attrs.GATEWAY}",
        "ulimit": "nofile=10:20,core=0",
        "force-network-mode": "none",
        "shm-size": "100",
        "memory": "5000000",
        "vcs:revision": "abc",
        "local-sessionid:context": "other",
    }
    wanted = frontend_attrs.parse_build_request(attrs)
    assert (wanted.dockerfile, wanted.target, wanted.platform) == ("Other", "base", "linux/arm64")
    assert (wanted.arguments, wanted.labels) == ({"A": "b=c"}, {"x.y": "z"})
    assert (wanted.fresh, wanted.pull, wanted.cache_from) == (True, True, ("web:1",))
    host = wanted.host
    assert host.extra_hosts == ("one:10.0.0.1", "six:::1", "node:host-gateway")
    ulimits = (Ulimit(name="nofile", soft=10, hard=20), Ulimit(name="core", soft=0, hard=0))
    assert host.ulimits == ulimits
    assert (host.network_mode, host.shm_size, host.memory) == ("none", 100, 5_000_000)
    assert frontend_attrs.context_location(attrs, "own").shared == {"context": "other"}
    address = "https://example.org/x.git"
    elsewhere = {"context": address, "context:More": address}
    wanted = frontend_attrs.parse_build_request(elsewhere)
    assert (wanted.remote, wanted.directories) == (address, {"more": address})
    assert not frontend_attrs.context_location(elsewhere, "own").uploaded
    syntax = {"source": "docker/dockerfile:1", "cmdline": "docker/dockerfile:1"}
    syntax["dockerfilekey"] = "dockerfile"
    assert frontend_attrs.parse_build_request({}) == frontend_attrs.parse_build_request(
        {"filename": "Dockerfile", **syntax}
    )


@pytest.mark.parametrize(
    ("attrs", "why"),
    [
        ({"context": "other://example.org/x"}, "send a directory"),
        ({"context": "git@example.org:x.git"}, "not read by SSH"),
        ({"source": "other/frontend"}, "only docker/dockerfile can be read"),
        ({"context:base": "oci-layout://x"}, "--build-context base=oci-layout"),
        (
            {"context": "https://example.org/x.git", "dockerfilekey": "dockerfile"},
            "the Dockerfile must be a part of it",
        ),
        ({"no-cache": "one"}, "--no-cache-filter one"),
        ({"cache-imports": IMPORT.replace("registry", "local")}, "--cache-from type=local"),
    ],
)
def test_unsupported_buildkit_options_are_refused(attrs: dict[str, str], why: str) -> None:
    with pytest.raises(NotSupported, match=why):
        frontend_attrs.parse_build_request(attrs)


@pytest.mark.parametrize(
    ("attrs", "why"),
    [
        ({"ulimit": "nofile"}, "ulimit 'nofile' is not valid"),
        ({"memory": "5g"}, "must be numbers"),
        ({"cache-imports": "{"}, "cache-imports"),
        ({"cache-imports": '[{"x": ' + "[" * 50_000}, "cache-imports"),
    ],
)
def test_invalid_buildkit_options_are_refused(attrs: dict[str, str], why: str) -> None:
    with pytest.raises(Invalid, match=why):
        frontend_attrs.parse_build_request(attrs)


def test_build_outputs_that_are_not_supported_are_refused() -> None:
    given = [{"type": kind, "attrs": {"name": "web"}} for kind in ("local", "moby", "tar")]
    assert exporter.parse_outputs(given) == exporter.BuildOutputs(
        {"name": "web"}, {0: "local", 2: "tar"}
    )
    assert exporter.parse_outputs([]) == exporter.BuildOutputs(None, {})
    with pytest.raises(NotSupported, match="type=oci"):
        exporter.parse_outputs([{"type": "oci", "attrs": {}}])
    with pytest.raises(NotSupported, match="use --label"):
        exporter.parse_outputs([{"type": "moby", "attrs": {"annotation.a": "b"}}])
    with pytest.raises(Invalid, match="digest"):
        frontend_attrs.parse_image_names(f"web@sha256:{'0' * 64}")


async def test_messages_of_the_classic_builder_are_shown_as_buildkit_steps() -> None:
    progress = BuildProgress("a build", LoopClock())
    for text in (
        "Step 1/2 : FROM box:1\n",
        " ---> 0123456789ab\n",
        "Step 2/2 : RUN x\n",
        " ---> Using cache\n",
        "\x1b[91mwrong\n\x1b[0m",
        "Successfully built 0123456789ab\n",
    ):
        await progress.on_builder_message({"stream": text})
    await progress.end()
    updates = [status async for status in progress.follow()]
    steps = {
        vertex["digest"]: vertex for status in updates for vertex in status.get("vertexes", ())
    }
    shown = [(one["name"], one.get("cached", False)) for one in steps.values()]
    assert shown == [
        ("[1/2] FROM box:1", False),
        ("[2/2] RUN x", True),
        ("exporting to image", False),
    ]
    logs = [(log["stream"], log["data"]) for status in updates for log in status.get("logs", ())]
    assert logs == [(2, b"wrong\n"), (1, b"writing image 0123456789ab\n")]


async def test_notes_before_the_first_step_are_shown_to_buildkit_clients() -> None:
    progress = BuildProgress("a build", LoopClock())
    for text in ("[Note] one\n", "[Warning] two\n", "Step 1/1 : FROM box:1\n"):
        await progress.on_builder_message({"stream": text})
    await progress.end()
    steps = [
        vertex for status in [s async for s in progress.follow()] for vertex in status["vertexes"]
    ]
    ended = [(one["name"], "completed" in one) for one in steps]
    assert ended == [
        ("[Note] one", False),
        ("[Note] one", True),
        ("[Warning] two", False),
        ("[Warning] two", True),
        ("[1/1] FROM box:1", False),
    ]


async def test_the_progress_of_a_pull_shows_only_layers() -> None:
    progress = BuildProgress("a build", LoopClock())
    await progress.begin_step("FROM box:1")
    await progress.on_builder_message({"status": "Pulling from library/box", "id": "1"})
    await progress.on_builder_message({"status": "Pull complete", "id": "0123456789ab"})
    await progress.end()
    updates = [part async for status in progress.follow() for part in status.get("statuses", ())]
    assert [part["name"] for part in updates] == ["0123456789ab"]


async def test_a_build_does_not_wait_for_a_client_that_reads_no_progress() -> None:
    progress = BuildProgress("a build", LoopClock())
    await progress.begin_step("a step")
    for number in range(3000):
        await progress.log(f"{number}\n")
    await progress.end()
    updates = [status async for status in progress.follow()]
    assert updates[-1]["logs"][0]["data"] == b"2999\n"


@pytest.mark.parametrize("text", ["Successfully built psycopg2\n", "Successfully tagged v1\n"])
async def test_the_output_of_a_command_does_not_end_its_step(text: str) -> None:
    progress = BuildProgress("a build", LoopClock())
    await progress.begin_step("RUN pip install psycopg2 && false")
    await progress.on_builder_message({"stream": text})
    await progress.end()
    _, *rest = [status async for status in progress.follow()]
    assert [[log["data"] for log in one.get("logs", ())] for one in rest] == [[text.encode()]]


def test_the_argument_buildkit_multi_platform_has_no_effect() -> None:
    assert frontend_attrs.parse_build_request(
        {"multi-platform": "true"}
    ) == frontend_attrs.parse_build_request({})
