"""Stores runs: the jobs of `stack run`. The dispatcher removes them (`one_off_runs.py`)."""

from msgspec.structs import replace

from common.model.extension_labels import RUN_OF
from common.model.stack_run import RunConfig
from manager.api import admission, services
from manager.deployments import one_off_jobs
from manager.queries import pull_credentials
from manager.store.store import Tx


def store_one_off_job(tx: Tx, id: str, stack: str, config: RunConfig) -> None:
    """Store the job `id`. Raises NotFound, Invalid, NotSupported and Conflict.

    The sender's rights are checked as for any other new service.
    """
    service = one_off_jobs.find_stack_service(tx, stack, config.service)
    spec = one_off_jobs.build_job_spec(tx, service, config, id)
    spec = admission.admit_spec(spec)  # before the label, which it refuses
    spec = replace(spec, labels=spec.labels | {RUN_OF: service.spec.name})
    auth = pull_credentials.find(service, spec.task_template)
    run = services.store_new_service(tx, id, spec, tx.now, auth)
    # A new service gets the newest secrets and configs. After a failed deployment, these are not
    # the ones that `service` has.
    template, asked = run.spec.task_template, spec.task_template.container_spec
    if template.container_spec is not None and asked is not None:
        container = replace(template.container_spec, secrets=asked.secrets, configs=asked.configs)
        template = replace(template, container_spec=container)
        tx.put(replace(run, spec=replace(run.spec, task_template=template)))
