"""Flags for the volumes, secrets and configs of a service, and for backups of its volumes."""

from cli.flags import types
from cli.flags.service.flag import CONTAINER, Group, label, listed, several
from common.model import extension_labels

_REFERENCE = "NAME|source=…,target=…,mode=…"

FILES = Group(
    "Volumes, secrets and configs",
    (
        listed("mount", (*CONTAINER, "Mounts"), "type=…,source=…,target=…", "TARGET",
               "Mount a volume, or a directory of the node, at the path `target`.",
               "Remove the mount at the path TARGET.",
               read=types.mount, names=lambda item: (item["Target"],)),
        several("secret", _REFERENCE, "NAME",
                "Give the tasks a secret, as a file under /run/secrets or at `target`.",
                "Remove a secret from the tasks."),
        several("config", _REFERENCE, "NAME",
                "Give the tasks a config, as the file /NAME or at `target`.",
                "Remove a config from the tasks."),
        label("--backup", extension_labels.BACKUP, has_details=True, metavar="CRON",
              help="When to back up the volumes, in UTC, such as '30 3 * * *' or @daily "
                   "(default: never)."),
        label("--backup-by", extension_labels.BACKUP_BY, metavar="JOB",
              help="Job whose image and command make the backups."),
        label("--backup-before", extension_labels.BACKUP_BEFORE, metavar="COMMAND",
              help="Command to run in the service's containers before each backup."),
        label("--backup-restore", extension_labels.BACKUP_RESTORE, metavar="COMMAND",
              help="For a job that makes backups: the command that restores them."),
    ),
)  # fmt: skip
