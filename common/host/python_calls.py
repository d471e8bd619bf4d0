"""Tells whether this Python can run a node. One that was built for old kernels lacks some calls."""

import os
import signal

_CALLS = (
    (os, "memfd_create"),
    (os, "pidfd_open"),
    (os, "P_PIDFD"),
    (signal, "pidfd_send_signal"),
)


def missing_calls() -> list[str]:
    return [f"{module.__name__}.{name}" for module, name in _CALLS if not hasattr(module, name)]
