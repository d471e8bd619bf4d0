"""Flags for the container that each task of a service runs."""

from typing import Any

from cli.flags import flag_types
from cli.flags.flag_types import DURATION
from cli.flags.service.flag_builders import (
    CONTAINER,
    FlagGroup,
    create_and_update_flag,
    create_only_flag,
    field_flag,
    label_flag,
    list_flag,
    repeatable_flag,
    update_only_flag,
)
from common.model import extension_labels


def _log_driver(name: str) -> dict[str, Any]:
    """Return a log driver without options, because the old driver's options may not fit."""
    return {"Name": name}


GENERAL = FlagGroup(
    "General",
    (
        create_only_flag(
            "--name", help="Name of the service, also in DNS (default: a random name)."
        ),
        create_only_flag(
            "--image", "image_flag", help="The image, if it is not given as an argument."
        ),
        create_only_flag(
            "--command",
            "command_flag",
            help="The command and its arguments, if these are not given as arguments.",
        ),
        field_flag(
            "--image", path=(*CONTAINER, "Image"), help="Run this image from now on."
        )._replace(create=()),
        field_flag(
            "--args",
            path=(*CONTAINER, "Args"),
            through=list,
            help="Replace the arguments of the command; quote them as in a shell.",
        )._replace(create=()),
        update_only_flag(
            "--force", is_flag=True, help="Replace all tasks, even if nothing has changed."
        ),
        update_only_flag(
            "--rollback", is_flag=True, help="Return to the spec before the last update."
        ),
        repeatable_flag(
            "label",
            "NAME=VALUE",
            "NAME",
            "Set a label of the service.",
            "Remove a label of the service.",
            short=("-l",),
        ),
        label_flag(
            "--depends-on",
            extension_labels.DEPENDS_ON,
            multiple=True,
            metavar="SERVICE[:CONDITION]",
            help="Start tasks only after this service is started, healthy or completed "
            "(default condition: started).",
        ),
    ),
)

PROCESS = FlagGroup(
    "Container",
    (
        repeatable_flag(
            "env",
            "NAME=VALUE",
            "NAME",
            "Set an environment variable; NAME alone takes its value from your shell.",
            "Remove an environment variable.",
            short=("-e",),
        ),
        create_only_flag(
            "--env-file",
            multiple=True,
            metavar="FILE",
            help="Read environment variables from FILE, one NAME=VALUE on each line.",
        ),
        field_flag(
            "--entrypoint",
            path=(*CONTAINER, "Command"),
            through=lambda text: flag_types.split_command("--entrypoint", text),
            help="Run this instead of the image's entrypoint.",
        ),
        field_flag("-w", "--workdir", path=(*CONTAINER, "Dir"), metavar="DIR",
                help="Directory in which the command starts (default: the image's)."),
        field_flag("-u", "--user", path=(*CONTAINER, "User"), metavar="NAME|UID[:GROUP|GID]",
                help="User that runs the command (default: the image's)."),
        list_flag("group", (*CONTAINER, "Groups"), "NAME|GID", "NAME|GID",
               "Add the user to this group.", "Remove the user from this group."),
        field_flag("--hostname", path=(*CONTAINER, "Hostname"),
                help="Hostname of the containers; may contain templates such as {{.Task.Slot}}."),
        repeatable_flag("container-label", "NAME=VALUE", "NAME", "Set a label of the containers.",
                "Remove a label of the containers."),
        field_flag("-t", "--tty/--no-tty", path=(*CONTAINER, "TTY"),
                help="Give the command a terminal."),
        field_flag("--init/--no-init", path=(*CONTAINER, "Init"),
                help="Run a small init process first, which reaps zombie processes."),
        field_flag("--read-only/--no-read-only", path=(*CONTAINER, "ReadOnly"),
                help="Forbid writes to the image's files."),
        field_flag("--stop-signal", path=(*CONTAINER, "StopSignal"), metavar="SIGNAL",
                help="Signal that asks a container to stop (default: the image's, or SIGTERM)."),
        field_flag("--stop-grace-period", path=(*CONTAINER, "StopGracePeriod"), type=DURATION,
                help="Kill a container that runs for this long after the stop signal "
                     "(default: 10s)."),
        field_flag("--log-driver", path=("TaskTemplate", "LogDriver"), through=_log_driver,
                metavar="NAME",
                help="Where the output goes: local, none, syslog, fluentd and others (default: the "
                     "daemon's log_driver)."),
        field_flag("--log-opt", path=("TaskTemplate", "LogDriver", "Options"),
                through=lambda texts: flag_types.parse_key_values(texts, "--log-opt"),
                metavar="NAME=VALUE", multiple=True,
                help="Set an option of the log driver, such as max-size=10m; an update replaces "
                     "all earlier ones."),
        create_and_update_flag("--cap-add", metavar="NAME", multiple=True,
             help="Give the command a Linux capability, such as NET_ADMIN."),
        create_and_update_flag("--cap-drop", metavar="NAME", multiple=True,
             help="Take a Linux capability from the command."),
        repeatable_flag("sysctl", "NAME=VALUE", "NAME",
                "Set a kernel parameter of the containers, such as net.core.somaxconn=1024.",
                "Remove a kernel parameter."),
        list_flag("ulimit", (*CONTAINER, "Ulimits"), "NAME=SOFT[:HARD]", "NAME",
               "Set a ulimit, such as nofile=1024:2048 (-1: no limit).",
               "Remove a ulimit.",
               read=flag_types.parse_ulimit, names=lambda item: (item["Name"],)),
        label_flag("--device", extension_labels.DEVICES, multiple=True, metavar="PATH[:PATH[:rwm]]",
              help="Give the containers a device of their node, if the node's configuration "
                   "allows it."),
        label_flag("--privileged", extension_labels.PRIVILEGED, type=flag_types.ON_OFF,
              help="Give the containers all privileges of root on their node, if the node's "
                   "configuration allows it (default: off)."),
    ),
)  # fmt: skip
