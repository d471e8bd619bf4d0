"""Checks the log options of a service, so that the user sees errors before any task starts."""

import contextlib

from common.config import DaemonConfig
from common.errors import ShoalError
from common.model.container import HostConfig, LogConfig
from common.model.service import ServiceSpec


def check(spec: ServiceSpec, config: DaemonConfig) -> None:
    """Raise Invalid or NotSupported if a node would refuse the service's log options.

    Options without a driver are not checked: they are for the default driver of each node.
    """
    wanted = spec.task_template.log_driver
    if wanted is None or not wanted.name:
        return
    from worker.engine.logs import options  # imported on first use, to save memory

    log = LogConfig(type=wanted.name, config=wanted.options)
    with contextlib.suppress(ShoalError):
        options.rotation(HostConfig(log_config=options.completed(log, options.default(config))))
        return
    try:  # other nodes may lack the settings of this one
        options.rotation(HostConfig(log_config=log))
    except ShoalError as error:
        raise type(error)(f"service {spec.name}: {error}") from error
