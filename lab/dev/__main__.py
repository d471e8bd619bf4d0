"""The steps of `shoal dev` outside of the namespaces. The command may not import the lab."""

import contextlib
import os
import signal
import sys
import time
import tomllib
from pathlib import Path

import msgspec

from common import trial_cluster
from common.config import HttpProxyConfig, load_config
from lab.dev import requirements
from lab.dev.proxies import loopback_warning
from lab.dev.sandbox import NotOurs, Sandbox, is_listening
from lab.dev.settings import dropped_settings, stored_settings
from lab.namespaces import LabError

_NETWORK = (
    "--net=slirp4netns",
    "--cidr=192.168.232.0/24",  # the default is in the pool of overlay networks
    "--mtu=1500",
    "--disable-host-loopback",
    "--port-driver=builtin",
    "--copy-up=/etc",
)


def _check(sandbox: Sandbox, config: Path | None) -> None:
    """Raise LabError with all that is missing. Print a warning in any case."""
    complaint = requirements.complaint(sandbox.directory, is_demo=False)
    if warning := loopback_warning(_proxy_settings(sandbox, config), os.environ):
        print(f"WARNING: {warning}", file=sys.stderr)
    if complaint:
        raise LabError(complaint)


def _proxy_settings(sandbox: Sandbox, config: Path | None) -> HttpProxyConfig:
    if config:
        return load_config(config).proxies
    try:
        return msgspec.convert(stored_settings(sandbox.directory)["proxies"], HttpProxyConfig)
    except (KeyError, ValueError):
        return HttpProxyConfig()


def _name_dropped_settings(sandbox: Sandbox, config: Path) -> None:
    """Their values are not shown, because a proxy's address may have a password."""
    new = tomllib.loads(config.read_text(encoding="utf-8-sig"))
    if dropped := dropped_settings(stored_settings(sandbox.directory), new):
        print(
            f"WARNING: {config} replaces all earlier settings, and lacks: {', '.join(dropped)}",
            file=sys.stderr,
        )


def _launch(sandbox: Sandbox, config: Path | None) -> None:
    """Start the supervisor unless it runs, and wait until it answers."""
    if not sandbox.is_running:
        _check(sandbox, config)
        if config:
            _name_dropped_settings(sandbox, config)
    log = sandbox.directory / trial_cluster.LOG
    with sandbox.locked():
        if not sandbox.is_running:
            with log.open("wb") as output:
                sandbox.start("supervisor", _NETWORK, output)
        while not is_listening(sandbox.directory / trial_cluster.CONTROL_SOCKET):
            if not sandbox.is_running:
                sandbox.kill()
                said = log.read_text(errors="replace").strip()
                raise LabError(f"the trial cluster cannot start; {log} says:\n{said}")
            time.sleep(0.05)


def _demo(sandbox: Sandbox) -> int:
    if complaint := requirements.complaint(sandbox.directory, is_demo=True):
        raise LabError(complaint)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with sandbox.locked():
        sandbox.clear()
        try:
            return sandbox.start("demo").wait()
        finally:
            sandbox.remove()


def _remove(sandbox: Sandbox) -> None:
    if sandbox.directory.is_dir():
        with sandbox.locked():
            sandbox.remove()


def main() -> None:
    sandbox = Sandbox(Path(trial_cluster.directory()))
    demo = Sandbox(sandbox.directory.with_name("demo"))
    try:
        match sys.argv[1:]:
            case ["launch"]:
                _launch(sandbox, None)
            case ["launch", config]:
                _launch(sandbox, Path(config))
            case ["kill"]:
                with sandbox.locked():
                    sandbox.kill()
            case ["remove"]:
                _remove(sandbox)
                # A killed demo leaves its files behind. A running demo holds its lock, and stays.
                with contextlib.suppress(NotOurs):
                    _remove(demo)
            case ["demo"]:
                sys.exit(_demo(demo))
            case _:
                raise LabError("this is a part of `shoal dev`; see: shoal dev --help")
    except (LabError, OSError) as error:
        sys.exit(f"Error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
