"""Writes texts for users about a process that was killed because memory ran out. Does no I/O."""

from typing import Any

OUT_OF_MEMORY = "out of memory"


def event_attributes(event: dict[str, Any]) -> dict[str, str]:
    """Return the attributes of an `oom` event: name and pid of the killed process.

    The pid is that on the machine. There are no attributes if no process was killed
    (`--oom-kill-disable`), or if it is unknown which one.
    """
    name, pid = event.get("process"), event.get("pid")
    return {"process": str(name), "pid": str(pid)} if name and pid else {}


def error_message(end: dict[str, Any]) -> str:
    """Return the `State.Error` of a container that ended because memory ran out.

    `end` is the report of the shim.
    """
    name, pid = end.get("oom_process"), end.get("oom_pid")
    who = f"process {name} (pid {pid})" if name and pid else "one of its processes"
    return f"{OUT_OF_MEMORY}: {who} was killed"
