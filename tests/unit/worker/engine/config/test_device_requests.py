"""Tests devices that containers request by type, and those of a task's generic resources."""

import pytest

from common import generic_resources
from common.config import GenericResourceConfig
from common.errors import Invalid, NotSupported
from common.model.container import ContainerCreate, DeviceMapping, DeviceRequest, HostConfig
from worker.engine.config.device_requests import add_generic_resources, apply_device_requests

NODE_RESOURCES = generic_resources.parse(["gpu=A", "gpu=B", "ssd=2"])
ACCESS = {
    "gpu": GenericResourceConfig(devices=("/dev/ctl",), binds=("/lib/gpu:/lib/gpu:ro",)),
    "gpu=A": GenericResourceConfig(devices=("/dev/a:/dev/gpu0:rw",), env=("GPU=A",)),
    "gpu=B": GenericResourceConfig(devices=("/dev/b",), env=("GPU=B",)),
}


def with_request(**request: object) -> ContainerCreate:
    fields = {"capabilities": (("gpu",),)} | request
    requests = (DeviceRequest(**fields),)  # type: ignore[arg-type]
    return ContainerCreate(
        image="x", env=("Y=1",), host_config=HostConfig(device_requests=requests)
    )


def device_paths(body: ContainerCreate) -> list[str]:
    return [device.path_on_host for device in body.host_config.devices or ()]


@pytest.mark.parametrize(
    ("request_", "devices"),
    [
        ({"count": -1}, ["/dev/ctl", "/dev/a", "/dev/b"]),
        ({"count": 1}, ["/dev/ctl", "/dev/a"]),
        ({}, ["/dev/ctl", "/dev/a"]),
        ({"device_ids": ("B",), "driver": "nvidia"}, ["/dev/ctl", "/dev/b"]),
        ({"capabilities": (("tpu",), ("GPU",))}, ["/dev/ctl", "/dev/a"]),
    ],
)
def test_a_container_gets_the_devices_of_its_requested_gpus(
    request_: dict[str, object], devices: list[str]
) -> None:
    assert (
        device_paths(apply_device_requests(with_request(**request_), NODE_RESOURCES, ACCESS))
        == devices
    )


def test_requested_devices_bring_their_mounts_and_variables() -> None:
    body = apply_device_requests(with_request(), NODE_RESOURCES, ACCESS)
    assert body.env == ("Y=1", "GPU=A")
    assert body.host_config.binds == ("/lib/gpu:/lib/gpu:ro",)
    assert DeviceMapping(
        path_on_host="/dev/a", path_in_container="/dev/gpu0", cgroup_permissions="rw"
    ) in (body.host_config.devices or ())


@pytest.mark.parametrize(
    ("request_", "error", "message"),
    [
        ({"count": 3}, Invalid, "3 x gpu requested, but this node has 2"),
        ({"count": -2}, Invalid, "this node has 2"),
        ({"device_ids": ("C",)}, Invalid, "no gpu is named 'C' here; there are A, B"),
        ({"device_ids": ("A",), "count": 1}, Invalid, "exclude each other"),
        ({"capabilities": (("tpu",),)}, Invalid, "capabilities tpu: this node has gpu, ssd"),
        ({"capabilities": (("gpu", "utility"),)}, Invalid, "capabilities gpu.utility"),
        ({"capabilities": None}, Invalid, "could not select"),
        ({"capabilities": (("ssd",),)}, Invalid, r"add \[resource_access.ssd\]"),
        ({"driver": "cdi"}, NotSupported, "driver 'cdi'"),
        ({"options": {"a": "b"}}, NotSupported, "options"),
    ],
)
def test_unavailable_or_invalid_device_requests_are_refused(
    request_: dict[str, object], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        apply_device_requests(with_request(**request_), NODE_RESOURCES, ACCESS)


def test_a_task_gets_the_devices_of_its_generic_resources() -> None:
    """The daemon's configuration lists the devices of each resource.

    If none are listed, the task only gets variables with the names of its resources.
    """
    request = ContainerCreate(image="x")
    resources = (
        generic_resources.named_resource("gpu", "B"),
        generic_resources.discrete_resource("ssd", 2),
    )
    body = add_generic_resources(request, resources, ACCESS)
    assert body.env == ("DOCKER_RESOURCE_GPU=B", "DOCKER_RESOURCE_SSD=2", "GPU=B")
    assert device_paths(body) == ["/dev/ctl", "/dev/b"]
    assert device_paths(add_generic_resources(request, resources, {})) == []
    assert add_generic_resources(request, (), ACCESS) == request


def test_a_copy_of_a_container_gets_no_mount_or_device_twice() -> None:
    body = apply_device_requests(with_request(), NODE_RESOURCES, ACCESS)
    assert apply_device_requests(body, NODE_RESOURCES, ACCESS).host_config == body.host_config
