"""Measures the Raft log and the store of three managers: `python -m bench.consensus`.

Three processes use real disks, and mutual TLS on loopback. The rows are:

    shoal        asyncio tasks in the leader write by `store.update`, as the API does
    shoal, HTTP  this process writes over plain HTTP with JSON
    etcd, HTTP   the same client writes to etcd's JSON gateway

The two rows with HTTP are only measured with `--peer etcd`.

Each of several writers overwrites its own object again and again, with values of 256 bytes or 4
KiB. The CPU time is that of the three managers or etcd members (in the row `shoal`, it includes the
writers). The CPU time of the HTTP client has its own column. Everything runs on one machine, so
with few cores the client takes CPU time from the managers.

After these rows, the leader is killed up to 20 times, to measure the time until the next leader has
committed its first write. Then a follower with 100,000 objects is killed and started again.
Finally, a new manager gets a state of 200 MB from the leader, while 16 writers are active.

With `--profile FILE`, only the rows are measured, and a cProfile of the leader is saved. It shows
where the time is spent, but slows everything down.
"""

import argparse
import asyncio
import json
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import uvloop

from bench.consensus.cluster import Authority, Managers, Measured, free_port
from bench.consensus.etcd import Etcd
from bench.consensus.load import Load, cpu_seconds
from bench.consensus.state import Row, measure_join, measure_restart

SIZES = (256, 4096)
WRITERS = (1, 16, 64, 256)
WARM_S = 0.2
JOIN_WRITERS = 16


async def _measure(
    name: str,
    run: Callable[[Load], Awaitable[Measured]],
    pids: list[int],
    load: Load,
) -> dict[str, object]:
    await run(msgspec.structs.replace(load, seconds=WARM_S))
    before = cpu_seconds(pids)
    result = await run(load)
    per_1000 = 1000 / result["writes"]
    row: dict[str, object] = {"system": name, "bytes": load.size, "writers": load.writers}
    row |= {key: round(result[key], 3) for key in ("rate", "p50_ms", "p99_ms")}
    row["cpu_s_per_1000"] = round((cpu_seconds(pids) - before) * per_1000, 3)
    row["client_cpu_s_per_1000"] = round(result.get("client_cpu_s", 0.0) * per_1000, 3)
    return row


async def _run(options: argparse.Namespace, directory: Path) -> dict[str, object]:
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    until = time.monotonic() + options.budget
    authority = Authority()
    managers = Managers(directory, authority, options.profile)
    etcd = Etcd(directory / "etcd", free_port, _files(directory, authority))
    rows: list[dict[str, object]] = []
    try:
        await managers.start()
        if options.peer:
            await etcd.start()
        for size in SIZES:
            for writers in options.writers:
                load = Load(writers=writers, size=size, seconds=options.seconds)
                rows.append(await _measure("shoal", managers.inside, managers.pids, load))
                if options.peer:
                    rows.append(
                        await _measure("shoal, HTTP", managers.over_http, managers.pids, load)
                    )
                    rows.append(await _measure("etcd, HTTP", etcd.load, etcd.pids, load))
        etcd.stop()
        rounds: list[float] = []
        if options.profile:
            await managers.leader.end()
        while not options.profile and len(rounds) < options.rounds and time.monotonic() < until:
            rounds.append(await managers.fail_over())
        state: dict[str, Row] = {}
        if options.objects and not options.profile:
            state["restart"] = await measure_restart(managers, options.objects)
            state["join"] = await measure_join(
                managers, options.objects, options.megabytes, JOIN_WRITERS
            )
    finally:
        etcd.stop()
        await managers.stop()
    return {"writes": rows, "failover_s": [round(each, 3) for each in rounds]} | state


def _files(directory: Path, authority: Authority) -> list[Path]:
    """Write the root certificate, and a certificate and key for localhost, to PEM files.

    Return the paths of these files.
    """
    certificate, key = authority.issue("localhost")
    paths = []
    for name, text in [("root", authority.root.decode()), ("cert", certificate), ("key", key)]:
        path = directory / f"etcd-{name}.pem"
        path.touch(0o600)
        path.write_text(text)
        paths.append(path)
    return paths


def _show(result: dict[str, object]) -> None:
    rows = result["writes"]
    assert isinstance(rows, list)
    rates = {(row["system"], row["bytes"], row["writers"]): row for row in rows}
    print(
        f"{'':<13}{'bytes':>6}{'writers':>8}{'writes/s':>10}{'p50 ms':>9}{'p99 ms':>9}"
        f"{'CPU s/1000':>12}{'client':>8}{'rate : etcd':>13}{'p50 : etcd':>12}"
    )
    for row in rows:
        other = rates.get(("etcd, HTTP", row["bytes"], row["writers"]))
        ratios = ""
        if other is not None and other is not row:
            faster, slower = row["rate"] / other["rate"], row["p50_ms"] / other["p50_ms"]
            ratios = f"{faster:>12.2f}x{slower:>11.2f}x"
        print(
            f"{row['system']:<13}{row['bytes']:>6}{row['writers']:>8}{row['rate']:>10.0f}"
            f"{row['p50_ms']:>9.2f}{row['p99_ms']:>9.2f}{row['cpu_s_per_1000']:>12.3f}"
            f"{row['client_cpu_s_per_1000']:>8.3f}{ratios}"
        )
    rounds = result["failover_s"]
    assert isinstance(rounds, list)
    if rounds:
        print(
            f"\nleader killed -9 to next committed write, {len(rounds)} rounds: median "
            f"{statistics.median(rounds):.2f} s (goal < 1), worst {max(rounds):.2f} s (goal < 2)"
        )
    _show_state(result)
    if any(row["system"] != "shoal" for row in rows):
        print("etcd: peers over mutual TLS, client over its JSON gateway in plain HTTP.")


def _show_state(result: dict[str, object]) -> None:
    match result:
        case {"restart": {"objects": objects, "seconds": seconds, "loading_s": loading}}:
            print(
                f"\na killed follower has all of its {objects} objects {seconds:.2f} s after its "
                f"new start (goal < 3); {loading:.2f} s of this for loading them"
            )
    match result:
        case {"join": dict(row)}:
            print(
                f"{row['megabytes']} MB to a new manager's disk in {row['transfer_s']:.1f} s, "
                f"to its store in {row['whole_s']:.1f} s; meanwhile "
                f"{row['writers']} writers did {row['rate']:.0f} writes/s (before: "
                f"{row['quiet_rate']:.0f}), p99 {row['p99_ms']:.1f} ms (goal < 100; before: "
                f"{row['quiet_p99_ms']:.1f}), longest stall of the leader's loop "
                f"{row['stall_ms']:.0f} ms (before: {row['quiet_stall_ms']:.0f}); the leader's "
                f"memory rose from {row['leader_mb']:.0f} to {row['leader_peak_mb']:.0f} MB at "
                f"most, the new one's to {row['joiner_peak_mb']:.0f}"
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    add = parser.add_argument
    add("--peer", choices=["etcd"], help="measure etcd, too")
    add("--seconds", type=float, default=1.2, help="seconds to measure for each row (default: 1.2)")
    add("--rounds", type=int, default=20, help="how often to kill the leader (default: 20)")
    add("--budget", type=float, default=80, help="do not kill the leader after this many seconds")
    add(
        "--objects",
        type=int,
        default=100_000,
        help="number of objects when a manager restarts or joins (0: measure neither)",
    )
    add("--megabytes", type=int, default=200, help="size of the state that a new manager gets")
    add("--writers", type=int, nargs="*", default=WRITERS, help="numbers of writers, one a row")
    add("--json", action="store_true", help="print JSON instead of a table")
    add("--profile", default="", metavar="FILE", help="write a cProfile of the leader to FILE")
    options = parser.parse_args()
    if options.peer and shutil.which("etcd") is None:
        parser.error("--peer etcd: there is no etcd here; install the package etcd-server")
    try:
        with (  # not in /tmp, which is in memory on some machines
            tempfile.TemporaryDirectory(prefix="shoal-consensus-", dir="/var/tmp") as directory,
            asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        ):
            result = runner.run(_run(options, Path(directory)))
    except (asyncio.CancelledError, KeyboardInterrupt):
        sys.exit("stopped; nothing is left behind")
    except (OSError, ValueError) as error:  # TimeoutError is a subclass of OSError
        sys.exit(f"not measured: {error or 'no answer in time'}")
    if options.json:
        print(json.dumps(result, indent=1))
    else:
        _show(result)


if __name__ == "__main__":
    main()
