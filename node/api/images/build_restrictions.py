"""Limits the builds of callers with the role `deploy`, so that they reach only their stacks."""

from msgspec.structs import replace

from common.errors import Forbidden
from common.model.access_control import Caller
from node.api.server.caller_permissions import needs_pull_authorization
from node.api.server.daemon_interface import Backend
from worker.builder.build_request import BuildRequest, BuildTenant


def restrict_build(daemon: Backend, wanted: BuildRequest, caller: Caller) -> BuildRequest:
    """Return the build with its tenant. Raises Forbidden for what needs the role admin."""
    host = wanted.host
    for what, is_asked in {
        # The tasks of all stacks find their images by these names.
        "tag images of a node (`build:` in a stack needs no tag)": wanted.names,
        "let the daemon download a build context": wanted.remote,
        "choose the network of a build": wanted.allowed
        or host.network_mode not in ("default", "none"),
        "set the cgroup, ulimits or security options of a build": host.cgroup_parent
        or host.ulimits
        or host.security_opt,
    }.items():
        if is_asked:
            raise Forbidden(f"{caller.name} may not {what}: that needs the role admin")
    tenant = BuildTenant(
        caller.tenant_key, lambda name: needs_pull_authorization(daemon, caller, name)
    )
    return replace(wanted, tenant=tenant)
