"""Words a shortage of memory or disk space: its victim, and what had grown."""

from common.disk.usage_breakdown import format_size
from common.model.alert import Consumer, Incident, Shortage, ShortageKind

MIB = 1 << 20
_OF_SERVICES = {
    ShortageKind.NODE_MEMORY: "lost a process",
    ShortageKind.DISK_EVICTION: "lost a task",
}


def describe(incident: Incident, shortage: Shortage) -> str:
    """Return what follows the name of the incident's subject."""
    times = f" {incident.count} times" if incident.count > 1 else ""
    facts = "; ".join(filter(None, (victim_text(shortage), grower_text(shortage))))
    if incident.stack is None:
        return f"{headline(shortage)}{times}" + (facts and f": {facts}")
    if shortage.kind in _OF_SERVICES:
        cause = f"{incident.node_name} {headline(shortage)}"
        return f"{_OF_SERVICES[shortage.kind]}{times}: {cause}; {facts}"
    return f"{headline(shortage)}{times}, on {incident.node_name}: {facts}"


def headline(shortage: Shortage) -> str:
    """Return what follows the node's name. For TASK_MEMORY, it follows that of the service."""
    if shortage.kind.is_of_memory:
        return "ran out of memory"
    lack = "inodes" if shortage.inodes else "disk space"
    if shortage.kind is ShortageKind.DISK_RECLAIMED:
        return f"freed {lack}"
    return f"ran short of {lack}"


def victim_text(shortage: Shortage) -> str:
    """Return what was killed, stopped or deleted, or "" if that is unknown."""
    victim = shortage.victim
    if shortage.kind is ShortageKind.DISK_RECLAIMED or victim is None:
        return shortage.detail
    if shortage.kind is ShortageKind.DISK_EVICTION:
        place = shortage.detail and f" while it wrote to {shortage.detail}"
        return f"{victim.name} was stopped{place}"
    killed = f"{shortage.process or 'a process'} of {victim.name} was killed"
    if shortage.kind is ShortageKind.TASK_MEMORY:
        return f"{killed} at its memory limit"
    return killed


def grower_text(shortage: Shortage) -> str:
    """Return what had grown most, or "" if that is unknown."""
    grower = shortage.grower
    if grower is None:
        return ""
    if not grower.now:
        return f"{grower.name} had grown most"
    return _growth(grower, shortage)


def _growth(grower: Consumer, shortage: Shortage) -> str:
    show = format_memory if shortage.kind.is_of_memory else format_size
    before, now = map(_format_files if shortage.inodes else show, (grower.before, grower.now))
    if before == now or grower.before > grower.now:
        return f"{grower.name} had {now}"
    return f"{grower.name} grew from {before} to {now}"


def format_memory(size: int) -> str:
    """Return `size` in the unit of limits, in which 400M means 400 MiB."""
    return f"{round(size / MIB)} MiB"


def _format_files(count: int) -> str:
    return f"{count} files"
