"""The OCI command line of the built-in runtime. `cli.py` executes this file.

The main commands are:

    shoal-runtime create --bundle DIR ID        shoal-runtime start ID
    shoal-runtime state ID                      shoal-runtime kill ID [SIGNAL]
    shoal-runtime delete [--force] ID           shoal-runtime run --bundle DIR ID

It needs no daemon and no third-party packages.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from typing import Any

# With the option -I, Python does not find Shoal's packages by itself.
if __name__ == "__main__":
    sys.path.insert(0, __file__.rsplit("/", 4)[0])

from common.version import VERSION
from worker.runtime import cgroups
from worker.runtime.oci import activation, processes, signal_proxy
from worker.runtime.oci import bundle as bundles
from worker.runtime.oci.containers import Containers, ProcessOptions, RuntimeFailure

_ROOT = "/run/shoal-runtime"
_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}


def run(arguments: list[str]) -> int:
    """Execute one command, and return its exit code."""
    options = build_parser().parse_args(arguments)
    try:
        if options.systemd_cgroup:
            raise RuntimeFailure(
                "--systemd-cgroup is not supported: cgroups are created directly. Set "
                'SystemdCgroup = false in containerd, or cgroup_manager = "cgroupfs" in podman '
                "and CRI-O"
            )
        containers = Containers(options.root, cgroups.detect())
        return int(options.action(containers, options) or 0)
    except RuntimeFailure as error:
        _complain(options, str(error))
        return error.code
    except OSError as error:
        _complain(options, _describe(error))
    except ValueError as error:
        _complain(options, str(error))
    return 1


def _describe(error: OSError) -> str:
    return f"{error.filename}: {error.strerror}" if error.filename else error.strerror or str(error)


def _complain(options: argparse.Namespace, text: str) -> None:
    print(f"shoal-runtime: {text}", file=sys.stderr)  # noqa: T201
    if not options.log:
        return
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    line = f'time="{now}" level=error msg={json.dumps(text)}'
    if options.log_format == "json":
        line = json.dumps({"level": "error", "msg": text, "time": now})
    with contextlib.suppress(OSError), open(options.log, "a") as file:
        file.write(line + "\n")


def build_parser() -> argparse.ArgumentParser:
    """Return the parser for the command line of `shoal-runtime`."""
    top = argparse.ArgumentParser(
        prog="shoal-runtime", description="Run containers from OCI bundles."
    )
    _add_global_options(top)
    commands = top.add_subparsers(required=True, metavar="COMMAND")
    _add_life_commands(commands)
    _add_process_commands(commands)
    _add_resource_commands(commands)
    _add_information_commands(commands)
    _add_refused_commands(commands)
    return top


def _add_global_options(top: argparse.ArgumentParser) -> None:
    version = f"shoal-runtime version {VERSION}\nspec: {bundles.VERSION}"
    top.add_argument(
        "-v", "--version", action=_Version, nargs=0, text=version, help="print the version and exit"
    )
    top.add_argument(
        "--root",
        default=_ROOT,
        help="directory with the state of the containers (default: %(default)s)",
    )
    top.add_argument("--log", default="", help="write errors to this file, too")
    top.add_argument(
        "--log-format",
        choices=("text", "json"),
        default="text",
        help="format of --log (default: text)",
    )
    top.add_argument(
        "--debug",
        action="store_true",
        help="has no effect; accepted because other runtimes have it",
    )
    top.add_argument("--systemd-cgroup", action="store_true", help="not supported; fails")
    top.add_argument(
        "--rootless", default="auto", help="has no effect; accepted because other runtimes have it"
    )


def _add_life_commands(commands: Any) -> None:
    """Add the commands that create, start, pause, stop and delete containers."""
    command = _command(commands, "create", _create, "create a container, without starting it")
    _creation_options(command)
    command = _command(
        commands, "run", _run, "create and start a container, wait for it, and delete it"
    )
    _creation_options(command)
    command.add_argument(
        "-d", "--detach", action="store_true", help="return once the container has started"
    )
    _command(commands, "start", _start, "start a created container")
    command = _command(commands, "kill", _kill, "send a signal to a container")
    command.add_argument(
        "signal", nargs="?", default="TERM", help="name or number of the signal (default: TERM)"
    )
    command.add_argument(
        "-a", "--all", action="store_true", help="send the signal to all processes of the container"
    )
    _command(commands, "pause", _pause, "pause all processes of a container")
    _command(commands, "resume", _resume, "resume the processes of a paused container")
    command = _command(commands, "delete", _delete, "delete a stopped container")
    command.add_argument(
        "-f", "--force", action="store_true", help="kill the container if it still runs"
    )


def _add_process_commands(commands: Any) -> None:
    """Add the commands that start and list processes in a container."""
    command = _command(commands, "exec", _exec, "run another process in a container")
    command.add_argument("-p", "--process", default="", help="JSON file that describes the process")
    command.add_argument("-t", "--tty", action="store_true", help="give the process a terminal")
    command.add_argument(
        "-d", "--detach", action="store_true", help="return once the process has started"
    )
    command.add_argument("--cwd", default="", help="directory in which the process starts")
    command.add_argument(
        "-e",
        "--env",
        action="append",
        default=[],
        help="set an environment variable, NAME=VALUE; repeatable",
    )
    _console_options(command)
    command.add_argument(
        "args",
        metavar="COMMAND",
        nargs=argparse.REMAINDER,
        help="program to run, with its arguments; not with --process",
    )
    command = _command(commands, "ps", _ps, "list the processes of a container")
    _format_option(command, "json")
    command.add_argument("args", nargs=argparse.REMAINDER, help="options of ps, for --format table")


def _add_resource_commands(commands: Any) -> None:
    """Add the commands that show a container's use of resources, and change its limits."""
    command = _command(commands, "events", _events, "print the resource usage of a container")
    command.add_argument(
        "--stats", action="store_true", help="print it once, instead of until the container ends"
    )
    command.add_argument(
        "--interval", default="5s", help="time between two lines (default: %(default)s)"
    )
    command = _command(commands, "update", _update, "change the resource limits of a container")
    command.add_argument(
        "-r",
        "--resources",
        default="-",
        help="JSON file with the new OCI resources (default: standard input)",
    )


def _add_information_commands(commands: Any) -> None:
    """Add the commands that describe containers, the runtime, and the format of bundles."""
    _command(commands, "state", _state, "print the state of a container as JSON")
    command = _parser(commands, "list", "list all containers")
    _format_option(command, "table")
    command.add_argument("-q", "--quiet", action="store_true", help="print only the ids")
    command.set_defaults(action=_list)
    command = _parser(commands, "features", "print the features of this runtime as JSON")
    command.set_defaults(action=_features)
    command = _parser(commands, "spec", "write an example config.json")
    _bundle_option(command)
    command.set_defaults(action=_spec)


def _add_refused_commands(commands: Any) -> None:
    """Add commands that are not supported, but that other runtimes have.

    They accept any option. So the error says that the command is not supported, and not that an
    option is unknown.
    """
    for name in ("checkpoint", "restore"):
        command = commands.add_parser(
            name, prefix_chars="\0", add_help=False, help="not supported; fails"
        )
        command.add_argument("args", nargs=argparse.REMAINDER)
        command.set_defaults(action=_refuse_checkpoints)


class _Version(argparse.Action):
    def __init__(self, text: str, **options: Any) -> None:
        super().__init__(**options)
        self._text = text

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        print(self._text)  # noqa: T201
        parser.exit()


def _parser(commands: Any, name: str, text: str) -> argparse.ArgumentParser:
    """Add a command. `text` is shown in the list of commands, and in the command's own help."""
    description = f"{text[0].upper()}{text[1:]}."
    command: argparse.ArgumentParser = commands.add_parser(name, help=text, description=description)
    return command


def _command(commands: Any, name: str, action: Any, text: str) -> argparse.ArgumentParser:
    command = _parser(commands, name, text)
    command.add_argument("id", help="name of the container")
    command.set_defaults(action=action)
    return command


def _creation_options(command: argparse.ArgumentParser) -> None:
    _bundle_option(command)
    command.add_argument("--no-pivot", action="store_true", help="not supported; fails")
    command.add_argument(
        "--no-new-keyring",
        action="store_true",
        help="has no effect; containers never get a new keyring",
    )
    _console_options(command)


def _bundle_option(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "-b",
        "--bundle",
        default=".",
        help="directory with config.json (default: the current directory)",
    )


def _format_option(command: argparse.ArgumentParser, default: str) -> None:
    command.add_argument(
        "-f",
        "--format",
        choices=("table", "json"),
        default=default,
        help="output format (default: %(default)s)",
    )


def _console_options(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--console-socket", default="", help="Unix socket to which the terminal is sent"
    )
    command.add_argument("--pid-file", default="", help="write the process id to this file")
    command.add_argument(
        "--preserve-fds",
        type=int,
        default=0,
        metavar="N",
        help="pass this number of further file descriptors, from 3 on (default: 0)",
    )


def _console(options: argparse.Namespace) -> ProcessOptions:
    return ProcessOptions(options.console_socket, options.pid_file, options.preserve_fds)


def _create(containers: Containers, options: argparse.Namespace) -> None:
    if options.no_pivot:
        raise RuntimeFailure("--no-pivot is not supported: the container could leave its root")
    console = _console(options)._replace(sockets=activation.listen_fd_count())
    containers.create(options.id, os.path.abspath(options.bundle), console)


def _start(containers: Containers, options: argparse.Namespace) -> None:
    for complaint in containers.start(options.id):
        _complain(options, complaint)


def _run(containers: Containers, options: argparse.Namespace) -> int:
    waiting = signal_proxy.SignalProxy()
    _create(containers, options)
    pid = containers.require_alive(options.id).pid
    _start(containers, options)
    if options.detach:
        return 0
    code = waiting.forward_until_exit(pid)
    _delete(containers, options)
    return code


def _state(containers: Containers, options: argparse.Namespace) -> None:
    print(json.dumps(containers.state(options.id), indent=2))  # noqa: T201


def _kill(containers: Containers, options: argparse.Namespace) -> None:
    containers.kill(options.id, _signal(options.signal), options.all)


def _signal(text: str) -> int:
    if text.isdecimal() and 0 < int(text) < 65:
        return int(text)
    name = text.upper().removeprefix("SIG")
    number = getattr(signal, f"SIG{name}", None)
    if not isinstance(number, signal.Signals):
        raise RuntimeFailure(
            f"there is no signal {text!r}: give a name such as TERM, or a number from 1 to 64"
        )
    return int(number)


def _delete(containers: Containers, options: argparse.Namespace) -> None:
    for complaint in containers.delete(options.id, getattr(options, "force", False)):
        _complain(options, complaint)


def _exec(containers: Containers, options: argparse.Namespace) -> int:
    if options.process:
        with open(options.process) as file:
            process = json.load(file)
    else:
        process = containers.process_spec(options.id) | {
            "args": options.args,
            "terminal": options.tty,
        }
        process["env"] = [*(process.get("env") or ()), *options.env]
        process["cwd"] = options.cwd or process.get("cwd") or "/"
    waiting = signal_proxy.SignalProxy()
    pid, _ = containers.exec_process(options.id, process, _console(options))
    return 0 if options.detach else waiting.forward_until_exit(pid)


def _pause(containers: Containers, options: argparse.Namespace) -> None:
    containers.freeze(options.id, True)


def _resume(containers: Containers, options: argparse.Namespace) -> None:
    containers.freeze(options.id, False)


def _ps(containers: Containers, options: argparse.Namespace) -> None:
    pids = containers.pids(options.id)
    if options.format == "json":
        print(json.dumps(pids))  # noqa: T201
        return
    done = subprocess.run(
        ["ps", *(options.args or ["-ef"])], stdout=subprocess.PIPE, text=True, check=False
    )
    print("\n".join(processes.filter_ps_rows(done.stdout, pids)))  # noqa: T201


def _features(containers: Containers, options: argparse.Namespace) -> None:
    print(json.dumps(bundles.features(), indent=2))  # noqa: T201


def _events(containers: Containers, options: argparse.Namespace) -> None:
    pause = _seconds(options.interval)
    while True:
        print(json.dumps(containers.statistics(options.id)), flush=True)  # noqa: T201
        if options.stats or containers.wait_for_exit(options.id, pause):
            return


def _seconds(text: str) -> float:
    """Convert a duration in Go's form (500ms, 5s, 1m30s) to seconds. Raises RuntimeFailure."""
    parts = re.findall(r"(\d+(?:\.\d+)?)(ms|s|m|h)", text)
    total = sum(float(number) * _UNITS[unit] for number, unit in parts)
    if "".join(number + unit for number, unit in parts) != text or total <= 0:
        raise RuntimeFailure(f"--interval {text!r}: give a positive duration, such as 5s")
    return total


def _refuse_checkpoints(containers: Containers, options: argparse.Namespace) -> None:
    raise RuntimeFailure(
        "checkpoints are not supported by this runtime: stop the container and start it again"
    )


def _update(containers: Containers, options: argparse.Namespace) -> None:
    if options.resources == "-":
        resources = json.load(sys.stdin)
    else:
        with open(options.resources) as file:
            resources = json.load(file)
    containers.update(options.id, resources)


def _list(containers: Containers, options: argparse.Namespace) -> None:
    rows = containers.all()
    if options.format == "json":
        print(json.dumps(rows))  # noqa: T201
        return
    if options.quiet:
        print("\n".join(row["id"] for row in rows))  # noqa: T201
        return
    print(f"{'ID':<24} {'PID':<8} {'STATUS':<9} BUNDLE")  # noqa: T201
    for row in rows:
        print(f"{row['id']:<24} {row.get('pid', 0):<8} {row['status']:<9} {row['bundle']}")  # noqa: T201


def _spec(containers: Containers, options: argparse.Namespace) -> None:
    with open(f"{options.bundle}/config.json", "x") as file:
        json.dump(bundles.example_config(), file, indent=2)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
