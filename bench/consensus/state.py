"""Measures a manager's restart, and the join of a new manager, with a large state.

`bench.consensus` uses this module.
"""

from bench.consensus.cluster import Managers
from bench.consensus.load import Load, forget_peak, memory_mb
from bench.consensus.member import Fill, Order

FILLED_BYTES = 300  # approximate size of an object in bytes, without its value
SMALL = 256
QUIET_S = 2.0  # seconds of writes before the new manager joins, for comparison

Row = dict[str, float]


async def measure_restart(managers: Managers, objects: int) -> Row:
    """Kill a follower that has `objects` objects, and start it again."""
    await managers.leader.ask(Order(fill=Fill(objects=objects, size=SMALL)))
    whole, loading = await managers.restart()
    return {"objects": objects, "seconds": round(whole, 2), "loading_s": round(loading, 2)}


async def measure_join(managers: Managers, objects: int, megabytes: int, writers: int) -> Row:
    """Let the state grow to `megabytes`, and add a new manager during writes."""
    size = max(megabytes * 1_000_000 // objects - FILLED_BYTES, SMALL)
    await managers.leader.ask(Order(fill=Fill(objects=objects, size=size)))
    leader = managers.leader.pid
    forget_peak(leader)
    before, _ = memory_mb(leader)
    load = Load(writers=writers, size=SMALL, seconds=QUIET_S)
    quiet = await managers.inside(load)
    result, joiner = await managers.join(load)
    _, peak = memory_mb(leader)
    _, joiner_peak = memory_mb(joiner.pid)
    row = {"megabytes": megabytes, "objects": objects, "writers": writers} | {
        # The time until the new manager has a vote. By then, the whole state is on its disk.
        "transfer_s": result["transfer_s"],
        "whole_s": result["whole_s"],  # the time until the new manager's store has the whole state
        "rate": result["rate"],
        "p50_ms": result["p50_ms"],
        "p99_ms": result["p99_ms"],
        "stall_ms": result["stall_ms"],
        "quiet_rate": quiet["rate"],
        "quiet_p99_ms": quiet["p99_ms"],
        "quiet_stall_ms": result["stall_before_ms"],
        "leader_mb": before,
        "leader_peak_mb": peak,
        "joiner_peak_mb": joiner_peak,
    }
    return {key: round(value, 2) for key, value in row.items()}
