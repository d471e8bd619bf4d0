"""Describes a backup, for `swarm backup --check` and `swarm restore --dry-run`. Does no I/O."""

from typing import Any


def describe_contents(found: dict[str, Any]) -> list[str]:
    """Return lines of text that describe the contents of a backup. `found` is its summary."""
    machine = found["Hostname"] or found["NodeID"]
    entry = f"entry {found['Index']} of the Raft log"
    lines = [
        f"cluster   {found['ClusterID']}",
        f"created   {found['MadeAt']} by manager {machine}, release {found['Release']}",
        f"contains  everything up to {entry}: {format_counts(found['Objects'])}",
    ]
    if not found["IsCurrent"]:
        lines.append("          There was no leader then, so the last changes may be missing")
    return lines


def describe_restore(found: dict[str, Any]) -> str:
    """Return a text that describes what a restore would change."""
    lost = ", ".join(_named(one) for one in found["LostManagers"]) or "nobody"
    lines = [
        "Nothing was changed. A restore makes this node the only manager of the cluster.",
        "",
        *describe_contents(found["Backup"]),
        f"manager   {found['Address'] or 'unknown address'}; continues at entry {found['Index']}",
        f"lost      as managers: {lost}",
        "          Their nodes become workers, and all changes since the backup are missing",
    ]
    if found["IsLocked"]:
        lines.append("locked    The manager needs the cluster's unlock key after each restart")
    against = found["Against"] or ["none"]
    lines += [f"{'' if number else 'problems':<10}{text}" for number, text in enumerate(against)]
    return "\n".join(lines)


def _named(manager: dict[str, str]) -> str:
    return f"{manager.get('Hostname') or manager['NodeID']} ({manager.get('Addr')})"


def format_counts(counts: dict[str, int]) -> str:
    """Return the numbers of objects as text, such as `1 cluster, 3 nodes`."""
    return ", ".join(
        f"{count} {name}{'' if count == 1 else 's'}" for name, count in sorted(counts.items())
    )
