"""Keeps a process's resident memory small, and its buffers cheap."""

import asyncio
import ctypes
import gc
import importlib
import os
import sys
import time
from types import FunctionType, ModuleType

# Parameters of glibc's mallopt(3).
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
# With lower limits, each buffer of a transfer gets new pages from the kernel. Their page faults
# take four times as long as the transfer itself.
_TRIM_BYTES = 4 << 20
_MMAP_BYTES = 1 << 20
_CALM_S = 2.0
_WORK_S = 0.15  # of CPU time
# The annotations of libraries may name types that are not imported.
_OWN_PACKAGES = ("common.", "manager.", "node.", "worker.")
_RESULTS: dict[object, dict[str, object]] = {}  # shared by the functions with the same result type

# Number of new objects that starts Python's cyclic garbage collector. The default is 700, or 2000
# since Python 3.13.
YOUNG_MAX = 5000


def configure_malloc() -> None:
    """Make glibc use one memory arena for all threads, and keep only a little free memory.

    By default, each thread has its own arena, which keeps free memory for this thread. The daemon's
    threads mostly wait for disks, so they rarely compete for a common arena. After a burst of 150
    tasks, a common arena saves 8 of 72 MB. With other C libraries, this function changes nothing.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_TRIM_THRESHOLD, _TRIM_BYTES)
        mallopt(_M_MMAP_THRESHOLD, _MMAP_BYTES)


def freeze_gc(*, unfreeze: bool = False) -> None:
    """Exclude all existing objects from garbage collection, and make later collections rarer.

    Called after the daemon's imports, because the objects of modules are never freed. Most new
    objects need no collector, because reference counting frees them. With `unfreeze`, it first
    frees the garbage among the objects that earlier calls have excluded.
    """
    if unfreeze:
        gc.unfreeze()
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_MAX)


def import_aiohttp_without_authorities() -> None:
    """Keep aiohttp from loading two copies of the trusted certificates, which take 2 MB.

    Its default TLS settings may then trust nobody, so requests need `internet_client_context`.
    Call this before other threads start.
    """
    file = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    try:
        importlib.import_module("aiohttp")
    finally:
        del os.environ["SSL_CERT_FILE"]
        if file is not None:
            os.environ["SSL_CERT_FILE"] = file


async def trim_heap() -> None:
    """Give the free pages within glibc's heap back to the kernel after work, until cancelled.

    That can take milliseconds, so it waits for a calm moment.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    trimmed_at = 0.0
    while trim is not None:
        before = time.process_time()
        await asyncio.sleep(_CALM_S)
        now = time.process_time()
        if now - before < _WORK_S < now - trimmed_at:
            trim(0)
            trimmed_at = now


def trim_modules() -> None:
    """Free the docstrings of the loaded modules, classes and functions, and most annotations.

    `python -OO` would also remove assertions, and needs compiled files of its own.
    """
    for module in list(sys.modules.values()):
        if type(module) is ModuleType:
            module.__doc__ = None
            for value in list(vars(module).values()):
                # `isinstance` would read `__class__` of lazy proxy objects.
                if issubclass(type(value), type):
                    _trim_class(value)
                elif type(value) is FunctionType:
                    _trim_function(value)


def _trim_class(kind: type) -> None:
    if vars(kind).get("__doc__") and str(kind.__module__).startswith(_OWN_PACKAGES):
        kind.__doc__ = None
    for member in vars(kind).values():
        if type(member) is property:
            member.__doc__ = None
            function = member.fget
        elif type(member) in (staticmethod, classmethod):
            member.__doc__ = None
            function = member.__func__
        else:
            function = member
        if type(function) is FunctionType:
            _trim_function(function)


def _trim_function(function: FunctionType) -> None:
    code = function.__code__
    if function.__doc__ and code.co_consts and code.co_consts[0] is function.__doc__:
        function.__code__ = code.replace(co_consts=(None, *code.co_consts[1:]))
        function.__doc__ = None
    _drop_annotations(function)


def _drop_annotations(function: FunctionType) -> None:
    """Since Python 3.14, they are a function with its own code. These take 8 MB in a manager."""
    if sys.version_info >= (3, 14) and function.__annotate__ is not None:
        if "." in function.__qualname__:
            function.__annotate__ = None
        elif str(function.__module__).startswith(_OWN_PACKAGES):
            # `run_in_process` decodes the result with this type.
            result = function.__annotations__["return"]
            function.__annotations__ = _RESULTS.setdefault(result, {"return": result})
