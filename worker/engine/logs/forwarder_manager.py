"""Sends the logs of containers to a log server, if their log driver is for such a server.

The shim writes these logs to files, like all other logs. So containers never wait for the network,
and `docker logs` can work. The code that sends logs is imported only when a container needs it.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from pathlib import Path

from common.asyncio_tasks import cancel_and_wait
from common.model.container import REMOTE_LOG_DRIVERS
from worker.background_tasks import BackgroundTasks
from worker.engine.logs import driver_options
from worker.engine.logs.container_logs import ContainerLogs
from worker.engine.model.container import Container
from worker.failure_warnings import PersistentFailures

_LAST_S = 3.0  # maximum seconds for sending the last lines of a container before its removal
_AGAIN_S = 30.0  # after the disk could not be read, try again after this many seconds
_log = logging.getLogger(__name__)


class LogForwarders:
    def __init__(
        self,
        *,
        directory: Callable[[str], Path],
        logs: ContainerLogs,
        background: BackgroundTasks,
        hostname: str,
    ) -> None:
        self._directory = directory
        self._logs = logs
        self._background = background
        self._hostname = hostname
        self.failures = PersistentFailures()
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def start(self, container: Container) -> None:
        """Begin to send a container's log if its log driver is for a log server. Safe to repeat."""
        driver = container.host_config.log_config.type
        if driver in REMOTE_LOG_DRIVERS and container.id not in self._tasks:
            task = self._background.start(self._forward(container), f"log of {container.name}")
            self._tasks[container.id] = task

    async def drain(self, container: Container) -> None:
        """Wait until the rest of the log is sent, because the container is about to be removed.

        After `_LAST_S` seconds, stop sending, and log a warning.
        """
        task = self._tasks.get(container.id)
        if task is None:
            return
        _, late = await asyncio.wait([task], timeout=_LAST_S)
        if late:
            _log.warning("log of %s: removed before all of it was sent", container.name)
            await cancel_and_wait(task)

    async def _forward(self, container: Container) -> None:
        from worker.engine.logs.forwarder import LogForwarder
        from worker.logdrivers.driver import load
        from worker.logdrivers.message import ContainerInfo

        def report(error: OSError | None) -> None:
            if error is None:
                self.failures.clear(container.id)
            else:
                text = f"cannot send the log of container {container.name} to its log server"
                self.failures.record_failure(text, error, container.id)

        try:
            while True:
                record, log = container.record, container.host_config.log_config
                source = ContainerInfo(
                    id=record.id,
                    name=record.name,
                    image_id=record.image_id,
                    image=record.config.image,
                    command=" ".join((record.path, *record.args)),
                    created_at=record.created_at,
                    tag=driver_options.render_tag(record) or record.id[:12],
                    extra=driver_options.label_env_attributes(record),
                    hostname=self._hostname or socket.gethostname(),
                )
                driver = load(
                    log.type, driver_options.driver_specific_options(log.config or {}), source
                )
                directory, started_at = self._directory(container.id), container.started_at
                try:
                    await LogForwarder(
                        container=container,
                        directory=directory,
                        logs=self._logs,
                        driver=driver,
                        report=report,
                    ).run()
                except OSError as error:
                    _log.warning("log of %s: cannot read new lines: %s", container.name, error)
                    if self._tasks[container.id].cancelling():
                        # An error in the forwarder's clean-up has replaced the cancellation.
                        raise asyncio.CancelledError from error
                    await asyncio.sleep(_AGAIN_S)
                    continue
                # The container may have been started again meanwhile, and even have ended again.
                if not container.has_process and container.started_at == started_at:
                    return
        finally:
            del self._tasks[container.id]
            self.failures.clear(container.id)
