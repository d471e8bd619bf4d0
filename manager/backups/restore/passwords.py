"""Says that a restored database has the passwords of its backup, and how to reset them.

A database reads the passwords in its variables only when it starts without files.
"""

import contextlib
import shlex
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence

from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.service import Service
from common.volumes import service_kind
from common.volumes.database_table import MYSQL, POSTGRESQL
from manager.backups.restore.other_stack import database_kind
from manager.backups.restore.request import RestoreRequest
from manager.volume_operations.prepared_change import PreparedChange, Progress


def notes(request: RestoreRequest, services: Sequence[Service]) -> Iterator[str]:
    names = ", ".join(
        service.spec.name
        for service in services
        if service_kind.classify_service(service).is_database_server
    )
    if not names:
        return
    if request.source:
        yield (
            f"{names} now has the accounts and passwords of {request.source}, whatever its "
            "variables and secrets say; change them in the database, or give them to its clients"
        )
    else:
        yield f"accounts and passwords in {names} are those of the backup again"
    yield from _advice(services)


async def with_advice_in_error(
    reports: AsyncGenerator[Progress, None], changes: Sequence[PreparedChange]
) -> AsyncGenerator[Progress, None]:
    """Yield `reports`. If the site fails with the restored files, repeat the advice of `notes`."""
    advice = {line for change in changes for line in _advice(change.services)}
    given = []
    async with contextlib.aclosing(reports):
        async for report in reports:
            if report.step in advice:  # only once the files are in place
                given.append(report.step)
            yield (
                replace(report, error="\n".join((report.error, *given))) if report.error else report
            )


def _advice(services: Iterable[Service]) -> Iterator[str]:
    for service in services:
        name = service.spec.name
        stack = service.spec.labels.get(STACK, "")
        if stack and database_kind(service) in (POSTGRESQL, MYSQL):
            words = ("shoal", "stack", "reset-password", stack, name.removeprefix(f"{stack}_"))
            yield f"if {name} refuses the passwords of its variables, run: {shlex.join(words)}"
