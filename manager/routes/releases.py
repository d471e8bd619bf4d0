"""Sorts the tasks of a service by release, for the proxies' requests of files. Does no I/O."""

from collections.abc import Iterable

from common.model.service import Service
from common.model.task import Task
from manager.control.chunked_iteration import by_age
from manager.specs.outdated_tasks import matches_spec


def by_release(service: Service, tasks: Iterable[Task]) -> list[list[Task]]:
    """Return `tasks` in groups that run the same program, the newest release first."""
    groups: list[list[Task]] = []
    for task in tasks:
        for group in groups:
            if group[0].spec == task.spec:
                group.append(task)
                break
        else:
            groups.append([task])
    if len(groups) < 2:
        return groups
    # Specs can differ in ways that replace no task, so such groups stay side by side for good.
    current: list[Task] = []
    outdated = []
    for group in groups:
        if matches_spec(group[0], service, service.spec):
            current += group
        else:
            outdated.append(group)
    outdated.sort(key=lambda group: max(map(by_age, group)), reverse=True)
    return [group for group in (current, *outdated) if group]
