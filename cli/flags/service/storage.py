"""Flags for the volumes, secrets and configs of a service, and for backups of its volumes."""

from cli.flags import flag_types
from cli.flags.service.flag_builders import (
    CONTAINER,
    FlagGroup,
    label_flag,
    list_flag,
    repeatable_flag,
)
from common.model import extension_labels

_REFERENCE = "NAME|source=…,target=…,mode=…"

FILES = FlagGroup(
    "Volumes, secrets and configs",
    (
        list_flag("mount", (*CONTAINER, "Mounts"), "type=…,source=…,target=…", "TARGET",
               "Mount a volume, or a directory of the node, at the path `target`.",
               "Remove the mount at the path TARGET.",
               read=flag_types.parse_mount, names=lambda item: (item["Target"],)),
        repeatable_flag("secret", _REFERENCE, "NAME|ID",
                "Give the tasks a secret, as a file under /run/secrets or at `target`.",
                "Remove a secret from the tasks."),
        repeatable_flag("config", _REFERENCE, "NAME|ID",
                "Give the tasks a config, as the file /NAME or at `target`.",
                "Remove a config from the tasks."),
        label_flag("--backup", extension_labels.BACKUP, has_details=True, metavar="CRON",
              help="When to back up the volumes, in UTC, such as '30 3 * * *' or @daily "
                   "(default: never)."),
        label_flag("--backup-by", extension_labels.BACKUP_BY, metavar="JOB",
              help="Job whose image and command make the backups."),
        label_flag("--backup-before", extension_labels.BACKUP_BEFORE, metavar="COMMAND",
              help="Command to run in the service's containers before each backup."),
        label_flag("--backup-restore", extension_labels.BACKUP_RESTORE, metavar="COMMAND",
              help="For a job that makes backups: the command that restores them."),
    ),
)  # fmt: skip
