"""The `shoald` command: reads the settings, and runs the daemon until a signal stops it."""

import argparse
import asyncio
import contextlib
import logging
import os
import random
import signal
import socket
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec

from common import log
from common.asyncio_tasks import read_in_thread
from common.clock import Clock, SystemClock
from common.config import DaemonConfig, load_config
from common.errors import Forbidden, ShoalError
from common.host.memory_tuning import (
    configure_malloc,
    freeze_gc,
    import_aiohttp_without_authorities,
    trim_heap,
    trim_modules,
)
from common.ids import IdGenerator
from common.version import VERSION
from common.wire.http_proxies import effective_proxies
from node.host.daemon_limits import raise_nofile_limit, restore_nofile_limit
from node.host.systemd import feed_watchdog
from node.host.unlock_key_handover import inherit_unlock_key, pass_unlock_key_on_exec
from node.listeners.persistent_sockets import PersistentSocket, pass_sockets_on_exec
from worker.background_tasks import BackgroundTasks

if TYPE_CHECKING:
    from manager.component_types import Components
    from manager.raft.node import RaftNode
    from manager.store.store import Store

_log = logging.getLogger(__name__)


class _Reload(NamedTuple):
    """What a daemon that reloads its settings passes to its next start."""

    sockets: list[PersistentSocket]
    unlock_key: str


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the Shoal daemon, which manages the containers of this machine."""
    # By default, SIGHUP ends a process. Ignore the signal until the daemon can reload its settings.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    unlock_key = inherit_unlock_key()
    given = vars(_options().parse_args(arguments))
    config = given.pop("config", None)
    try:
        settings = load_config(config, given)
        log.setup(settings.log_level)
        if os.geteuid() != 0:
            raise Forbidden("shoald must run as root: it makes namespaces, mounts and networks")
        configure_malloc()
        import_aiohttp_without_authorities()
        before = raise_nofile_limit()
        files = settings.container_open_files or before
        proxies = effective_proxies(settings.proxies, os.environ)
        settings = msgspec.structs.replace(settings, container_open_files=files, proxies=proxies)
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            reload = runner.run(_serve(settings, partial(load_config, config, given), unlock_key))
    except ShoalError as error:
        sys.exit(f"shoald: {error}")
    if reload is not None:
        pass_sockets_on_exec(reload.sockets)  # first, because they need certain descriptors
        pass_unlock_key_on_exec(reload.unlock_key)
        restore_nofile_limit(before)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        os.execv(sys.executable, sys.orig_argv)


def _options() -> argparse.ArgumentParser:
    """Return the parser of the command line.

    The parsed options have the names of the daemon's settings. Options that the user did not give
    are missing. argparse is used because `click` would take 1.2 MB of memory.
    """
    parser = argparse.ArgumentParser(
        prog="shoald",
        description="Run the Shoal daemon, which manages the containers of this machine.",
        argument_default=argparse.SUPPRESS,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add(
        "--state-dir",
        type=Path,
        metavar="DIRECTORY",
        help="directory for data that must survive a reboot (default: /var/lib/shoal)",
    )
    add(
        "--run-dir",
        type=Path,
        metavar="DIRECTORY",
        help="directory for sockets and other data until the next reboot (default: /run/shoal)",
    )
    add(
        "-H",
        "--host",
        dest="hosts",
        action="append",
        metavar="HOST",
        help="address at which the API listens: unix://PATH or tcp://ADDRESS:PORT; repeatable "
        "(default: shoal.sock in --run-dir)",
    )
    add(
        "--tlsverify",
        action="store_true",
        help="require TLS with certificates on both sides at tcp:// addresses",
    )
    add(
        "--tlscacert", metavar="FILE", help="CA certificate that signed the certificates of clients"
    )
    add("--tlscert", metavar="FILE", help="certificate of this daemon's API")
    add("--tlskey", metavar="FILE", help="private key of --tlscert")
    add(
        "--config",
        type=Path,
        metavar="FILE",
        help=(
            "TOML file with these and more settings, see docs/reference/settings.md (default: "
            "none; the system service uses /etc/shoal/shoald.toml)"
        ),
    )
    add(
        "--advertise-addr",
        metavar="ADDR[:PORT]",
        help="address at which other nodes reach this one (default: detected)",
    )
    add(
        "--data-path-addr",
        metavar="ADDR",
        help=(
            "address of this machine for overlay network traffic (default: that of "
            "--advertise-addr)"
        ),
    )
    add("--log-level", choices=log.LEVELS, help="least severe messages to log (default: info)")
    add("--version", action="version", version=f"shoald version {VERSION}")
    return parser


async def _serve(
    settings: DaemonConfig, read_again: Callable[[], DaemonConfig], unlock_key: str
) -> _Reload | None:
    """Run the daemon until it stops.

    If it stops to reload its settings (SIGHUP), return what the next start needs. Otherwise,
    return None.
    """
    from node.api.app import make_app
    from node.daemon import Daemon

    stopping, background, is_reload = asyncio.Event(), BackgroundTasks(), False
    reloading = asyncio.Lock()
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, _log_tasks)
    rng = random.SystemRandom()  # tokens and ids must be unpredictable
    make_parts = partial(_make_parts, settings)
    daemon = Daemon(
        config=settings,
        version=VERSION,
        clock=SystemClock(),
        rng=rng,
        make_app=make_app,
        make_parts=make_parts,
    )

    def stop() -> None:
        """Stop the daemon without a restart, even if it is just stopping to reload its settings."""
        nonlocal is_reload
        is_reload = False
        daemon.close_retained_sockets()
        stopping.set()

    def stop_with_containers(uninstall: bool) -> None:
        daemon.stop_containers_on_exit(uninstall=uninstall)
        stop()

    async def reload() -> None:
        """Stop the daemon to start it again, but only if it can start with the new settings."""
        nonlocal is_reload
        async with reloading:  # two checks at the same time would need the same ports
            if stopping.is_set():
                return
            try:
                await daemon.check_settings(await read_in_thread(read_again))
            except ShoalError as error:
                _log.error("the settings are not reloaded: %s", error)
                return
            if not stopping.is_set():
                is_reload = True
                daemon.retain_sockets()
                stopping.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop)
    loop.add_signal_handler(
        signal.SIGHUP, lambda: background.start(reload(), "reloading the settings")
    )
    background.start(feed_watchdog(), "telling systemd that the daemon is alive")
    loop.add_signal_handler(signal.SIGUSR2, stop_with_containers, True)  # from `shoal uninstall`
    loop.add_signal_handler(
        signal.SIGPWR, stop_with_containers, False
    )  # a shutdown without systemd
    background.start(trim_heap(), "giving free memory back")
    trim_modules()
    freeze_gc()
    try:
        with log.log_context(host=settings.hostname or socket.gethostname()):
            await daemon.run(stopping, unlock_key)
    finally:
        await background.close()
    return _Reload(daemon.kept_sockets, daemon.swarm.unlock_key) if is_reload else None


def _make_parts(
    settings: DaemonConfig,
    store: "Store",
    raft: "RaftNode",
    clock: Clock,
    ids: IdGenerator,
    rng: random.Random,
) -> "Components":
    """Create the parts of a manager.

    Their modules take 3 MB of memory. They are imported here, so that workers do not load them.
    """
    has_had_manager = "manager.components" in sys.modules  # its store was frozen, too
    trim_modules()  # first, so that the import can use their memory
    from manager.components import ManagerComponents

    trim_modules()
    freeze_gc(unfreeze=has_had_manager)
    return ManagerComponents(store=store, raft=raft, clock=clock, ids=ids, rng=rng, config=settings)


def _log_tasks() -> None:
    """Log the stack of each asyncio task on `kill -USR1`, to show why a daemon hangs."""
    for task in asyncio.all_tasks():
        where: list[str] = []
        waiting: Any = task.get_coro()
        while waiting is not None and (frame := getattr(waiting, "cr_frame", None)) is not None:
            code = frame.f_code
            where.append(f"{Path(code.co_filename).stem}.{code.co_name}:{frame.f_lineno}")
            waiting = getattr(waiting, "cr_await", None)
        _log.warning("task", extra={"named": task.get_name(), "where": " > ".join(where)})


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    with contextlib.suppress(ImportError):
        import uvloop

        return cast(Callable[[], asyncio.AbstractEventLoop], uvloop.new_event_loop)
    return None


if __name__ == "__main__":
    main()
