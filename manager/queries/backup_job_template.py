"""Finds the job that the label shoal.backup.by names."""

from common.model.service import Service
from manager.specs import extensions
from manager.store.view import View


def find_backup_template(view: View, service: Service) -> Service | None:
    """Return the job that is the template for backups of `service`, or None."""
    found = extensions.parse_stored(service.spec).backup
    if found is not None:
        for name in extensions.candidate_service_names(service.spec, found.by):
            for template in view.find(Service, name=name):
                if template.spec.mode.is_job and not template.pending_delete:
                    return template
    return None
