"""Writes texts for users about a process that was killed because memory ran out. Does no I/O."""

from typing import Any

from common.byte_sizes import format_bytes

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


def cause(limit: int, at_own_limit: bool | None) -> str:
    """Return the words after `error_message` that say whose memory ran out, if it is known."""
    if at_own_limit:
        return f" at the task's limit of {format_bytes(limit)}"
    if limit and at_own_limit is None:
        return ""
    return " because the node had no more"


def build_advice(*, own_limit: int, node_limit: int) -> str:
    """Return which limit a killed build has reached, and the ways out. 0: not this limit."""
    if own_limit:
        return f"the build's option --memory limits it to {format_bytes(own_limit)}: raise that"
    reached = "the node had no more memory"
    if node_limit:
        reached = (
            f"Shoal limits all builds on this node to the {format_bytes(node_limit)} "
            "that its services leave free"
        )
    return f"{reached}: add swap, build elsewhere and push the image, or use a larger machine"
