"""The record of a container whose logs are forwarded."""

from common.model.base import ZERO_TIME
from common.model.container import ContainerConfig, HostConfig
from worker.engine.model.container import ContainerRecord

RECORD = ContainerRecord(
    id="c1",
    name="web",
    created_at=ZERO_TIME,
    image_id="i",
    config=ContainerConfig(),
    host_config=HostConfig(),
    path="sh",
    args=(),
)
