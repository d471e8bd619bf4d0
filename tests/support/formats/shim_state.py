"""An example of the state that a shim hands over to its successor."""

from worker.runtime.plan import LogSettings
from worker.runtime.shim.handover import (
    AttachedClientState,
    BufferedLog,
    ContainerState,
    OutputChunk,
    ProcessState,
    ShimState,
    StdioState,
)
from worker.runtime.state_file import ProcessRecord

EVERY_BYTE = bytes(range(256))
STDIO = StdioState(
    outputs=((1, 10), (2, 11)),
    input=12,
    input_queue=EVERY_BYTE,
    viewers=(AttachedClientState(13, (1, 2), stdin=True, queue=(b"\x01out", EVERY_BYTE)),),
    waiting_log=BufferedLog((OutputChunk(1, EVERY_BYTE, 5),), dropped=3, dropped_ns=6),
)
CONTAINER = ContainerState(
    id="c1",
    record=ProcessRecord(7, 8, "boot", 9),
    cgroup="shoal/c1",
    own_pids=True,
    stdio=STDIO,
    process=ProcessState(7, 14),
    execs=(("e1", ProcessState(20, 15, mine=False)),),
    log=LogSettings(max_size=100, max_files=2, compress=True, buffer=50),
    oom=(16, 17),
)
ENDED = ContainerState("c2", ProcessRecord(1, 2, "boot", 3, 4, 137), "", False, StdioState())
STATE = ShimState("/run", "/containers", "/sys/fs/cgroup", 1024, 3, 4, True, (CONTAINER, ENDED))
