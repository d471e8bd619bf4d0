"""Tells services that have to keep running from those whose command may end."""

from common.model.service import Service
from common.volumes.service_kind import ServiceRole, classify_service


def must_keep_running(service: Service) -> bool:
    """Whether `service` has to answer, so that even an end with exit code 0 is an outage."""
    return classify_service(service).role is ServiceRole.SERVER
