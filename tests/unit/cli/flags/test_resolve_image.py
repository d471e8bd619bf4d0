"""Checks that the digest of an image's tag is stored when a service is created, as with docker."""

import datetime as dt
from typing import Any

import pytest

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.deploy.pull_policies import Policy, PullPolicy, Refresh
from cli.deploy.stack_images import pin_stack_images
from cli.flags.resolve_image import pin_image_digest, short_image_name
from common.compose.stack_labels import PULL_POLICY, PULLED_AT
from common.compose.swarm_ignored_keys import DeployedStack

OLD, NEW = (f"sha256:{digit * 64}" for digit in "ab")
PLATFORMS = [{"architecture": "amd64", "os": "linux"}, {"architecture": "arm", "os": "linux"}]
AS_SPECS = [{"Architecture": "amd64", "OS": "linux"}, {"Architecture": "", "OS": "linux"}]


class Daemon(Client):
    """Plays a daemon with one image in a registry."""

    def __init__(self) -> None:
        self.asked: list[str] = []

    def call(self, method: str, path: str, **given: Any) -> Any:
        self.asked.append(path)
        if "none" in path:
            raise ApiError(404, "manifest unknown")
        if "gone" in path:
            raise ApiError(503, "cannot reach the registry")
        return {"Descriptor": {"digest": NEW}, "Platforms": PLATFORMS}


def pin(daemon, specs, deployed, when, policies):
    return pin_stack_images(daemon, specs, DeployedStack(deployed), when, policies)


def spec(image: str, name: str = "s_web", **placement: Any) -> dict[str, Any]:
    template = {"ContainerSpec": {"Image": image}, "Placement": placement or None}
    return {"Name": name, "TaskTemplate": template}


def image(spec: dict[str, Any]) -> str:
    return str(spec["TaskTemplate"]["ContainerSpec"]["Image"])


@pytest.mark.parametrize(
    ("given", "expect"),
    [
        ("web", f"web:latest@{NEW}"),
        ("host:5000/web:2", f"host:5000/web:2@{NEW}"),
        (f"web:1@{OLD}", f"web:1@{OLD}"),
        ("Not An Image", "Not An Image"),
    ],
)
def test_the_digest_is_added_to_the_image_of_a_service(given: str, expect: str) -> None:
    made = spec(given, Constraints=["node.role==worker"])
    pin_image_digest(Daemon(), made["TaskTemplate"])
    assert image(made) == expect
    placement = made["TaskTemplate"]["Placement"]
    assert placement.get("Platforms", AS_SPECS) == AS_SPECS
    assert placement["Constraints"] == ["node.role==worker"]


def test_image_keeps_its_tag_if_the_registry_does_not_answer(
    capsys: pytest.CaptureFixture[str],
) -> None:
    made = spec("gone:1")
    pin_image_digest(Daemon(), made["TaskTemplate"])
    assert made == spec("gone:1")
    assert (
        "Warning: gone:1 was not looked up: cannot reach the registry. " in capsys.readouterr().err
    )


@pytest.mark.parametrize(
    ("when", "now", "expect", "asked"),
    [
        ("auto", "web:1", f"web:1@{NEW}", 1),
        ("always", "web:1", f"web:1@{NEW}", 1),
        ("changed", "web:1", f"web:1@{OLD}", 0),
        ("changed", "web:2", f"web:2@{NEW}", 1),
        ("never", "web:1", "web:1", 0),
    ],
)
def test_resolve_image_option_chooses_which_images_are_looked_up(
    when: str, now: str, expect: str, asked: int
) -> None:
    daemon, made = Daemon(), spec(now)
    pin(daemon, [made], {"s_web": spec(f"web:1@{OLD}")}, when, {})
    assert (image(made), len(daemon.asked)) == (expect, asked)


def test_a_stack_keeps_its_digests_if_the_registry_does_not_answer() -> None:
    """Otherwise, the deployment would replace all tasks of the service."""
    before = spec(f"gone:1@{OLD}", Platforms=AS_SPECS)
    made = spec("gone:1")
    report = pin(Daemon(), [made], {"s_web": before}, "always", {})
    assert made == before
    assert "s_web keeps its deployed image: cannot look up gone:1" in report.warnings[0]


def test_an_image_of_several_services_is_looked_up_once() -> None:
    daemon = Daemon()
    specs = [spec(image, f"{image}{name}") for image in ("gone:1", "web:1") for name in "ab"]
    report = pin(daemon, specs, {}, "always", {})
    assert sorted(daemon.asked) == ["/distribution/gone:1/json", "/distribution/web:1/json"]
    assert len(report.warnings) == 1


def test_tables_show_the_tag_of_an_image_without_the_digest() -> None:
    assert short_image_name(f"host:5000/web:1@{OLD}") == "host:5000/web:1"
    assert short_image_name(f"host:5000/web@{OLD}") == f"host:5000/web@{OLD}"
    assert short_image_name("web") == "web"


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ("localhost:5000/team/none:9", "localhost:5000 shows no team/none:9: manifest unknown. "),
        ("none", "Docker Hub shows no none:latest: manifest unknown. "),
    ],
)
def test_warning_contains_the_registry_s_own_error(
    given: str, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    pin_image_digest(Daemon(), spec(given)["TaskTemplate"])
    assert says in capsys.readouterr().err


@pytest.mark.parametrize("name", ["none:1", "gone:1"])
def test_a_required_lookup_fails_even_if_an_earlier_digest_is_known(name: str) -> None:
    with pytest.raises(CliError, match=f"cannot look up {name}, so nothing was changed"):
        pin(Daemon(), [spec(name)], {"s_web": spec(f"{name}@{OLD}")}, "require", {})


def test_a_stack_warns_if_it_keeps_a_digest_because_the_registry_refuses() -> None:
    made = spec("none:1")
    _, warnings = pin(Daemon(), [made], {"s_web": spec(f"none:1@{OLD}")}, "always", {})
    assert image(made) == f"none:1@{OLD}"
    assert warnings == ["s_web keeps its deployed image: cannot look up none:1: manifest unknown"]


def test_an_image_with_tag_and_digest_keeps_its_platforms_without_the_registry() -> None:
    before, made = spec(f"gone:1@{OLD}", Platforms=AS_SPECS), spec(f"gone:1@{OLD}")
    pin(Daemon(), [made], {"s_web": before}, "always", {})
    assert made == before


@pytest.mark.parametrize(
    ("name", "policy", "when", "digest", "asked", "notes"),
    [
        ("postgres", None, "auto", OLD, 1, 1),
        ("postgres", None, "require", OLD, 1, 1),
        ("postgres", None, "changed", OLD, 0, 0),
        ("postgres", None, "never", OLD, 0, 0),
        ("postgres", None, "always", NEW, 1, 0),
        ("postgres", PullPolicy.ALWAYS, "auto", NEW, 1, 0),
        ("postgres", PullPolicy.ALWAYS, "changed", OLD, 0, 0),
        ("gone/postgres", None, "require", OLD, 1, 0),
        ("postgres", PullPolicy.MISSING, "auto", OLD, 1, 1),
        ("web", PullPolicy.MISSING, "auto", NEW, 1, 0),
        ("web", PullPolicy.MISSING, "changed", OLD, 0, 0),
        ("web", PullPolicy.MISSING, "never", OLD, 0, 0),
        ("web", PullPolicy.MISSING, "always", NEW, 1, 0),
        ("web", PullPolicy.NEVER, "auto", OLD, 0, 0),
    ],
)
def test_a_moved_tag_is_taken_as_the_service_its_policy_and_the_flag_say(
    name: str, policy: PullPolicy | None, when: str, digest: str, asked: int, notes: int
) -> None:
    daemon = Daemon()
    made = spec(name)
    deployed = {"s_web": spec(f"{name}:latest@{OLD}", Platforms=AS_SPECS)}
    report = pin(daemon, [made], deployed, when, {"s_web": policy} if policy else {})
    assert made.pop("Labels", {}) == ({PULL_POLICY: "never"} if policy is PullPolicy.NEVER else {})
    assert made == spec(f"{name}:latest@{digest}", Platforms=AS_SPECS)
    assert (len(daemon.asked), len(report.notes), report.warnings) == (asked, notes, [])


@pytest.mark.parametrize(("name", "label", "digest"), [("web", "on", OLD), ("redis", "off", NEW)])
def test_the_label_decides_whether_the_image_stays(name: str, label: str, digest: str) -> None:
    made = spec(f"{name}:1") | {"Labels": {"shoal.stateful": label}}
    pin(Daemon(), [made], {"s_web": spec(f"{name}:1@{OLD}")}, "auto", {})
    assert image(made) == f"{name}:1@{digest}"


@pytest.mark.parametrize(
    ("given", "before", "expect"),
    [
        ("postgres:17.2", f"postgres:17@{OLD}", f"postgres:17.2@{NEW}"),
        (f"postgres:17@{NEW}", f"postgres:17@{OLD}", f"postgres:17@{NEW}"),
        ("docker.io/library/postgres:17", f"postgres:17@{OLD}", f"postgres:17@{OLD}"),
        ("postgres:17", "postgres:17", "postgres:17"),
    ],
)
def test_a_database_keeps_its_image_only_under_the_same_name(
    given: str, before: str, expect: str
) -> None:
    made = spec(given)
    pin(Daemon(), [made], {"s_web": spec(before)}, "auto", {})
    assert image(made) == expect


@pytest.mark.parametrize("name", ["web:1", "gone:latest", "gone:1"])
def test_the_policy_missing_keeps_other_tags_and_needs_no_registry(name: str) -> None:
    made = spec(name)
    pin(Daemon(), [made], {"s_web": spec(f"{name}@{OLD}")}, "auto", {"s_web": PullPolicy.MISSING})
    assert image(made) == f"{name}@{OLD}"


@pytest.mark.parametrize("name", ["gone:1", "none:1", "gone/postgres:17"])
@pytest.mark.parametrize("policy", [PullPolicy.ALWAYS, Refresh(0)])
def test_a_policy_that_demands_a_pull_fails_without_it(name: str, policy: Policy) -> None:
    deployed = {"s_web": spec(f"{name}@{OLD}")}
    for before in (deployed, {}):
        with pytest.raises(CliError, match=f"cannot look up {name}, so nothing was changed"):
            pin(Daemon(), [spec(name)], before, "auto", {"s_web": policy})
    for made, when in ((spec(name), "changed"), (spec(f"{name}@{OLD}"), "auto")):
        pin(Daemon(), [made], deployed, when, {"s_web": policy})
        assert image(made) == f"{name}@{OLD}"


@pytest.mark.parametrize("before", [{}, {"s_web": spec("gone:1")}])
def test_the_refusal_of_a_policy_names_a_flag_that_works(before: dict[str, Any]) -> None:
    policies = {"s_web": PullPolicy.ALWAYS}
    with pytest.raises(CliError, match=r"pull_policy of s_web .* --resolve-image changed"):
        pin(Daemon(), [spec("gone:1")], before, "auto", policies)
    pin(Daemon(), [made := spec("gone:1")], before, "changed", policies)
    assert image(made) == "gone:1"


def test_the_policy_missing_needs_no_registry_with_require() -> None:
    made, deployed = spec("gone:latest"), {"s_web": spec(f"gone:latest@{OLD}")}
    pin(Daemon(), [made], deployed, "require", {"s_web": PullPolicy.MISSING})
    assert image(made) == f"gone:latest@{OLD}"


def test_the_policy_never_asks_no_registry_for_a_new_service() -> None:
    daemon = Daemon()
    made = spec("web:1")
    pin(daemon, [made], {}, "require", {"s_web": PullPolicy.NEVER})
    assert (image(made), daemon.asked) == ("web:1", [])


def test_the_flag_lets_nodes_pull_in_spite_of_the_policy_never() -> None:
    made = spec("web:1") | {"Labels": {PULL_POLICY: "never"}}
    pin(Daemon(), [made], {}, "always", {"s_web": PullPolicy.NEVER})
    assert (image(made), made["Labels"]) == (f"web:1@{NEW}", {})


@pytest.mark.parametrize(
    ("deployed", "age_h", "when", "digest", "asked"),
    [
        (f"postgres:1@{OLD}", 23, "auto", OLD, 0),
        (f"postgres:1@{OLD}", 25, "auto", NEW, 1),
        (f"postgres:1@{OLD}", 25, "changed", OLD, 0),
        (f"postgres:1@{OLD}", 1, "always", NEW, 1),
        (f"postgres:0@{OLD}", 1, "auto", NEW, 1),
        (f"postgres:1@{NEW}", 25, "auto", NEW, 1),
    ],
)
def test_a_daily_policy_keeps_an_image_for_a_day(
    deployed: str, age_h: int, when: str, digest: str, asked: int
) -> None:
    daemon = Daemon()
    pulled_at = (dt.datetime.now(dt.UTC) - dt.timedelta(hours=age_h)).isoformat()
    before = spec(deployed) | {"Labels": {PULLED_AT: pulled_at}}
    made = spec("postgres:1")
    pin(daemon, [made], {"s_web": before}, when, {"s_web": Refresh(24 * 3600)})
    assert (image(made), len(daemon.asked)) == (f"postgres:1@{digest}", asked)
    assert (made["Labels"][PULLED_AT] == pulled_at) is (image(made) == deployed)
