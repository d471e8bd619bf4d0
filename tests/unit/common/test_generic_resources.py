"""Tests generic resources, such as GPUs, in a node's configuration and in reservations."""

import pytest

from common import generic_resources
from common.config import DaemonConfig, GenericResourceConfig
from common.errors import Invalid


def test_counted_and_named_resources_are_parsed() -> None:
    found = generic_resources.parse(["ssd=3", "gpu=GPU-1", "gpu=GPU-2"])
    assert generic_resources.counts_by_kind(found) == {"ssd": 3, "gpu": 2}
    assert generic_resources.names_by_kind(found) == {"gpu": ("GPU-1", "GPU-2")}
    assert found[0] == {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 3}}
    assert generic_resources.to_env_vars(found) == (
        "DOCKER_RESOURCE_SSD=3",
        "DOCKER_RESOURCE_GPU=GPU-1,GPU-2",
    )


@pytest.mark.parametrize(
    "lines",
    [
        ["gpu"],
        ["gpu="],
        ["=1"],
        ["gpu=a b"],
        ["gpu=1", "gpu=2"],
        ["gpu=a", "gpu=a"],
        ["gpu=1652523002183123456789"],
    ],
)
def test_invalid_resources_of_a_node_are_refused(lines: list[str]) -> None:
    with pytest.raises(Invalid, match="generic resource"):
        generic_resources.parse(lines)


@pytest.mark.parametrize(
    "wanted",
    [
        [generic_resources.named_resource("gpu", "a")],
        [generic_resources.discrete_resource("gpu", 0)],
        [generic_resources.discrete_resource("", 1)],
        [
            generic_resources.discrete_resource("gpu", 1),
            generic_resources.discrete_resource("gpu", 2),
        ],
        [{}],
        [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": "1"}}],
    ],
)
def test_invalid_reservations_of_a_service_are_refused(
    wanted: list[generic_resources.GenericResource],
) -> None:
    with pytest.raises(Invalid, match="generic resource"):
        generic_resources.check_reservations(wanted)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"node_generic_resources": ("gpu",)}, "is not like ssd=3"),
        ({"resource_access": {"gpu": GenericResourceConfig()}}, "has no such kind"),
        (
            {
                "node_generic_resources": ("gpu=a",),
                "resource_access": {"gpu": GenericResourceConfig(devices=("x",))},
            },
            "'x' is not an absolute path",
        ),
        ({"service_rights": ("all",)}, "use devices or privileged"),
    ],
)
def test_invalid_resource_settings_of_the_daemon_are_refused(
    settings: dict[str, object], says: str
) -> None:
    with pytest.raises(ValueError, match=says):
        DaemonConfig(**settings)  # type: ignore[arg-type]
