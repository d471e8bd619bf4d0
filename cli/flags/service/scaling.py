"""Flags for the number of a service's tasks, and for when a job runs."""

import click

from cli.flags.flag_types import OptionalChoice
from cli.flags.service.flag_builders import (
    FlagGroup,
    create_and_update_flag,
    create_only_flag,
    label_flag,
)
from common.model import extension_labels

SCALING = FlagGroup(
    "Number of tasks",
    (
        create_only_flag(
            "--mode", type=click.Choice(["replicated", "global", "replicated-job", "global-job"]),
            help="Run a fixed number of tasks (replicated), or one on each node (global). The "
                 "tasks of a job end by themselves. Default: replicated."),
        create_and_update_flag("--replicas", type=int,
             help="Number of tasks; for a job, the number that must complete (default: 1)."),
        create_and_update_flag("--max-concurrent", type=int,
             help="For a job: number of tasks that run at the same time (default: all)."),
        label_flag("--autoscale", extension_labels.AUTOSCALE, has_details=True, metavar="MIN-MAX",
              help="Let the cluster change the number of tasks within this range, such as 2-10."),
        label_flag("--autoscale-cpu", extension_labels.AUTOSCALE_CPU, metavar="CPUS|N%",
              help="CPU use of each task to aim for: 0.5 CPUs, or 60% of its limit or "
                   "reservation."),
        label_flag("--autoscale-memory", extension_labels.AUTOSCALE_MEMORY, metavar="BYTES|N%",
              help="Memory use of each task to aim for: 200m, or 60% of its limit or "
                   "reservation."),
        label_flag("--autoscale-cooldown", extension_labels.AUTOSCALE_COOLDOWN, metavar="DURATION",
              help="Remove tasks only after fewer tasks were enough for this long (default: 3m)."),
        label_flag("--schedule", extension_labels.SCHEDULE, has_details=True, metavar="CRON",
              help="Run a job at these times, such as '*/5 * * * *' or @daily. They are in UTC, "
                   "unless they begin with a time zone: 'CRON_TZ=Europe/Berlin 30 3 * * *'."),
        label_flag("--schedule-overlap", extension_labels.SCHEDULE_OVERLAP,
              type=OptionalChoice(["forbid", "allow", "replace"]),
              help="If the last run has not ended: skip the new run (forbid), run both (allow), "
                   "or stop the last one (replace). Default: forbid."),
        label_flag("--schedule-history", extension_labels.SCHEDULE_HISTORY, metavar="RUNS",
              help="Number of earlier runs to keep in the list of tasks (default: 3)."),
        label_flag("--time-limit", extension_labels.TIME_LIMIT, metavar="DURATION",
              help="For a job: stop a run that has not ended after this time, such as 30m. It "
                   "counts as failed (default: no limit)."),
    ),
)  # fmt: skip
