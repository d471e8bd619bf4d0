"""The options of `run` and `create`, in the groups in which their help shows them."""

from collections.abc import Callable
from typing import Any

import click

from cli.flags.flag_types import DURATION, SIZE
from cli.flags.option_groups import combine_options, option_group
from cli.flags.resource_limits import limit_options

STREAMS = ("stdin", "stdout", "stderr")
_PAIR, _DISK = "NAME=VALUE", "PATH:RATE"

_GENERAL: tuple[Callable[..., Any], ...] = (
    click.option("--name", help="Name of the container (default: a random one)."),
    click.option(
        "-i", "--interactive", is_flag=True, help="Send your standard input to the container."
    ),
    click.option("-t", "--tty", is_flag=True, help="Give the container a terminal."),
    click.option(
        "-a",
        "--attach",
        multiple=True,
        type=click.Choice(STREAMS, case_sensitive=False),
        help="Connect only to this stream; repeatable.",
    ),
    click.option("--rm", "remove", is_flag=True, help="Remove the container after it ends."),
)
_ENVIRONMENT_AND_LABELS = option_group(
    "Environment and labels",
    click.option(
        "-e",
        "--env",
        metavar=_PAIR,
        multiple=True,
        help="Set an environment variable; NAME alone takes its value from your shell.",
    ),
    click.option(
        "--env-file",
        metavar="FILE",
        multiple=True,
        help="Read environment variables from FILE, one NAME=VALUE on each line.",
    ),
    click.option(
        "-l", "--label", metavar=_PAIR, multiple=True, help="Set a label of the container."
    ),
    click.option(
        "--label-file",
        metavar="FILE",
        multiple=True,
        help="Read labels from FILE, one NAME=VALUE on each line.",
    ),
)
_VOLUMES = option_group(
    "Volumes",
    click.option(
        "-v",
        "--volume",
        metavar="SOURCE:PATH[:ro]",
        multiple=True,
        help="Mount a volume, or a directory of this machine, at PATH.",
    ),
    click.option(
        "--volumes-from",
        metavar="CONTAINER[:ro]",
        multiple=True,
        help="Mount the volumes of another container, too.",
    ),
    click.option(
        "--volume-driver",
        metavar="NAME",
        help="Driver that creates the volumes of --volume.",
    ),
    click.option(
        "--mount",
        metavar="type=…,source=…,target=…",
        multiple=True,
        help="Mount a volume, a directory or a tmpfs at the path `target`.",
    ),
)
_NETWORK = option_group(
    "Network",
    click.option(
        "-p",
        "--publish",
        metavar="[ADDR:]PORT:PORT[/PROTOCOL]",
        multiple=True,
        help="Open a port of this machine, and forward it to a port of the container.",
    ),
    click.option(
        "-P",
        "--publish-all",
        is_flag=True,
        help="Publish all exposed ports at random ports of this machine.",
    ),
    click.option(
        "--expose",
        metavar="PORT[-PORT][/PROTOCOL]",
        multiple=True,
        help="Mark a port as used by the container, for --publish-all.",
    ),
    click.option(
        "--network",
        "--net",
        metavar="NAME|host|none|container:NAME",
        multiple=True,
        help=(
            "Connect the container to this network, or use the network of this machine "
            "(host), none, or that of another container (default: bridge)."
        ),
    ),
    click.option(
        "--network-alias",
        "--net-alias",
        metavar="NAME",
        multiple=True,
        help="Another name by which containers on the network can reach this one.",
    ),
    click.option(
        "--ip",
        metavar="ADDR",
        help="IPv4 address on the first network (default: a free one).",
    ),
    click.option(
        "--ip6",
        metavar="ADDR",
        help="IPv6 address on the first network (default: a free one).",
    ),
    click.option("--mac-address", metavar="ADDR", help="MAC address on the first network."),
    click.option(
        "--link",
        metavar="CONTAINER[:NAME]",
        multiple=True,
        help="Another container, and the name by which this one can reach it.",
    ),
    click.option(
        "--add-host",
        metavar="NAME:ADDR",
        multiple=True,
        help="Add a name to /etc/hosts of the container.",
    ),
    click.option(
        "--dns",
        metavar="ADDR",
        multiple=True,
        help="DNS server for the container (default: that of this machine).",
    ),
    click.option(
        "--dns-search",
        metavar="DOMAIN",
        multiple=True,
        help="Look for short names in this domain, too.",
    ),
    click.option(
        "--dns-option",
        "--dns-opt",
        metavar="OPTION",
        multiple=True,
        help="Set an option of resolv.conf, such as ndots:2.",
    ),
)
_NAMESPACES_AND_CGROUPS = option_group(
    "Namespaces and cgroups",
    click.option(
        "--pid",
        metavar="host|container:NAME",
        help="Share the process ids of this machine or of another container.",
    ),
    click.option(
        "--ipc",
        metavar="MODE",
        help="Shared memory and semaphores: private, shareable, host or container:NAME "
        "(default: private).",
    ),
    click.option(
        "--uts",
        metavar="host|container:NAME",
        help="Share the hostname of this machine or of another container.",
    ),
    click.option("--userns", metavar="host", help="Use the user ids of this machine."),
    click.option(
        "--cgroupns",
        metavar="host|private",
        help=(
            "Whether the container sees the cgroups of this machine (host) or only its own "
            "(private). Default: private."
        ),
    ),
    click.option(
        "--cgroup-parent",
        metavar="PATH",
        help="Cgroup in which the container's cgroup is created.",
    ),
)
_COMMAND = option_group(
    "Command",
    click.option("--entrypoint", help="Run this instead of the image's entrypoint."),
    click.option("-h", "--hostname", help="Hostname of the container (default: its id)."),
    click.option("--domainname", help="Domain name of the container."),
    click.option(
        "-u",
        "--user",
        metavar="NAME|UID[:GROUP|GID]",
        help="User that runs the command (default: the image's).",
    ),
    click.option(
        "--group-add", metavar="NAME|GID", multiple=True, help="Add the user to this group."
    ),
    click.option(
        "-w",
        "--workdir",
        metavar="DIR",
        help="Directory in which the command starts (default: the image's).",
    ),
    click.option(
        "--init",
        is_flag=True,
        help="Run a small init process first, which reaps zombie processes.",
    ),
    click.option("--read-only", is_flag=True, help="Forbid writes to the image's files."),
)
_RIGHTS_AND_DEVICES = option_group(
    "Privileges and devices",
    click.option(
        "--privileged",
        is_flag=True,
        help="Give the container all privileges of root on this machine.",
    ),
    click.option(
        "--cap-add",
        metavar="NAME",
        multiple=True,
        help="Give the container a Linux capability, such as NET_ADMIN.",
    ),
    click.option(
        "--cap-drop",
        metavar="NAME",
        multiple=True,
        help="Take a Linux capability from the container.",
    ),
    click.option(
        "--device",
        metavar="PATH[:PATH[:rwm]]",
        multiple=True,
        help="Give the container a device of this machine, such as /dev/fuse.",
    ),
    click.option(
        "--device-cgroup-rule",
        metavar="'c 1:3 rwm'",
        multiple=True,
        help="Allow access to devices by type and number, such as 'c 1:3 rwm'.",
    ),
    click.option(
        "--gpus",
        metavar="all|N|device=NAME",
        help="Give the container GPUs: all, a number of them, or certain ones.",
    ),
    click.option(
        "--security-opt",
        metavar="seccomp=FILE",
        multiple=True,
        help="Set a security option, such as seccomp=FILE or seccomp=unconfined.",
    ),
)
_MEMORY_FILE_SYSTEMS_AND_KERNEL_SETTINGS = option_group(
    "Memory file systems and kernel settings",
    click.option(
        "--tmpfs",
        metavar="PATH[:OPTIONS]",
        multiple=True,
        help="Mount an empty file system in memory at PATH.",
    ),
    click.option("--shm-size", type=SIZE, help="Size of /dev/shm, such as 128m (default: 64m)."),
    # Hidden, because the daemon always refuses --storage-opt, with the reason.
    click.option("--storage-opt", metavar=_PAIR, multiple=True, hidden=True),
    click.option(
        "--sysctl",
        metavar=_PAIR,
        multiple=True,
        help="Set a kernel parameter of the container, such as net.core.somaxconn=1024.",
    ),
    click.option(
        "--ulimit",
        metavar="NAME=SOFT[:HARD]",
        multiple=True,
        help="Set a ulimit, such as nofile=1024:2048 (-1: no limit).",
    ),
)
_HEALTH_CHECKS = option_group(
    "Health checks",
    click.option(
        "--health-cmd",
        metavar="COMMAND",
        help=("Shell command that succeeds if the container is healthy (default: the image's)."),
    ),
    click.option(
        "--health-interval", type=DURATION, help="Time between two checks (default: 30s)."
    ),
    click.option(
        "--health-timeout",
        type=DURATION,
        help="A check that takes longer counts as failed (default: 30s).",
    ),
    click.option(
        "--health-retries",
        type=int,
        help=("Number of failed checks in a row that make the container unhealthy (default: 3)."),
    ),
    click.option(
        "--health-start-period",
        type=DURATION,
        help="Ignore failed checks for this long after the start (default: 0s).",
    ),
    click.option(
        "--health-start-interval",
        type=DURATION,
        help="Time between two checks during the start period (default: 5s).",
    ),
    click.option(
        "--no-healthcheck",
        is_flag=True,
        help="Run no health checks, even if the image defines one.",
    ),
)
_LOGS_AND_RUNTIME = option_group(
    "Logs and runtime",
    click.option(
        "--log-driver",
        metavar="NAME",
        help="Where the output goes: local, none, syslog, fluentd and others (default: the "
        "daemon's log_driver).",
    ),
    click.option(
        "--log-opt",
        metavar=_PAIR,
        multiple=True,
        help="Set an option of the log driver, such as max-size=10m or tag={{.Name}}.",
    ),
    click.option(
        "--annotation",
        metavar=_PAIR,
        multiple=True,
        help="Set an annotation, which is passed to the OCI runtime.",
    ),
    click.option(
        "--runtime",
        metavar="NAME",
        help="Run the container with this OCI runtime, such as crun or runc (default: shoal).",
    ),
    click.option(
        "--stop-signal",
        metavar="SIGNAL",
        help="Signal that asks the container to stop (default: the image's, or SIGTERM).",
    ),
    click.option(
        "--stop-timeout",
        type=int,
        metavar="SECONDS",
        help="Kill the container if it runs for this long after the stop signal (default: 10; "
        "-1: never).",
    ),
)
_RESOURCES = option_group(
    "Resources",
    limit_options,
    click.option(
        "--memory-swappiness",
        type=int,
        help="How early the kernel moves memory to swap, from 0 (late) to 100 (early).",
    ),
    click.option(
        "--oom-score-adj",
        type=int,
        help=(
            "Which processes the kernel kills if memory runs out, from -1000 (never these) "
            "to 1000 (these first)."
        ),
    ),
    click.option(
        "--oom-kill-disable",
        is_flag=True,
        help=("If the container reaches its memory limit, pause it instead of killing a process."),
    ),
    click.option(
        "--blkio-weight-device",
        metavar="PATH:WEIGHT",
        multiple=True,
        help="I/O weight of one disk, from 10 to 1000.",
    ),
    click.option(
        "--device-read-bps",
        metavar=_DISK,
        multiple=True,
        help="Read at most RATE bytes per second from a disk, such as /dev/sda:10m.",
    ),
    click.option(
        "--device-write-bps",
        metavar=_DISK,
        multiple=True,
        help="Write at most RATE bytes per second to a disk, such as /dev/sda:10m.",
    ),
    click.option(
        "--device-read-iops",
        metavar=_DISK,
        multiple=True,
        help="Do at most RATE reads per second from a disk.",
    ),
    click.option(
        "--device-write-iops",
        metavar=_DISK,
        multiple=True,
        help="Do at most RATE writes per second to a disk.",
    ),
)
_IMAGE = option_group(
    "Image",
    click.option(
        "--pull",
        type=click.Choice(["always", "missing", "never"]),
        default="missing",
        help=(
            "Pull the image always, only if it is missing on this node, or never.  "
            "[default: missing]"
        ),
    ),
    click.option("-q", "--quiet", is_flag=True, help="Show no progress while pulling the image."),
    click.option(
        "--platform",
        metavar="OS/ARCH",
        help=("Use the image for this platform, such as linux/arm64 (default: this machine's)."),
    ),
    click.option("--cidfile", metavar="FILE", help="Write the id of the container to FILE."),
)


# The options and arguments that `run` and `create` have in common.
create_options = combine_options(
    *_GENERAL,
    _ENVIRONMENT_AND_LABELS,
    _VOLUMES,
    _NETWORK,
    _NAMESPACES_AND_CGROUPS,
    _COMMAND,
    _RIGHTS_AND_DEVICES,
    _MEMORY_FILE_SYSTEMS_AND_KERNEL_SETTINGS,
    _HEALTH_CHECKS,
    _LOGS_AND_RUNTIME,
    _RESOURCES,
    _IMAGE,
    click.argument("image"),
    click.argument("command", nargs=-1, type=click.UNPROCESSED),
)
