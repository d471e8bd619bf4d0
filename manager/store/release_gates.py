"""The table of all features that have to wait until the nodes have a release.

    "expiry": Gate("0.6.0", "stacks that expire", fields={"Stack": ("expiry",)}),

The store refuses a gate's `fields` by itself (`new_fields.py`). For a label or a message, pass the
gate's name to a function of `node_version_checks.py`. No node is older than `FLOOR`, so a gate
is deleted when the floor reaches its release.
"""

import msgspec


class Gate(msgspec.Struct, frozen=True):
    """A feature that needs `release` or later.

    `purpose` names it in error messages, in the plural. `fields` has the paths of its stored
    fields, with dots between structs. If such a field is not used, its value is empty, 0 or None.
    The keys are names of classes, because the store does not import the platform's objects.
    """

    release: str
    purpose: str
    fields: dict[str, tuple[str, ...]] = {}


GATES: dict[str, Gate] = {
    "outer_links": Gate("0.9.0", "links into other mounts"),
    "task_signals": Gate("0.8.0", "signals to tasks"),
    "stack_stop": Gate(
        "0.8.0",
        "stopped services",
        fields={
            "Service": ("stopped_at",),
            "Task": ("was_stopped", "resumes"),
            "Deployment": ("steps.starts",),
        },
    ),
    "written_volumes": Gate(
        "0.8.0",
        "the rules for unwritten volumes and for the dumps of Redis",
        fields={"Service": ("anonymous_volumes.is_unwritten",), "Task": ("has_stale_dump",)},
    ),
    "partial_deployments": Gate(
        "0.8.0",
        "deployments of single services",
        fields={"Deployment": ("left_out",), "Stack": ("inputs.held", "leftover.inputs.held")},
    ),
    "removed_stacks": Gate(
        "0.8.0",
        "histories of removed stacks",
        fields={
            "Deployment": ("is_suspended", "readers"),
            "Stack": ("inputs.overruled", "leftover.inputs.overruled"),
        },
    ),
    "volume_renewal": Gate(
        "0.8.0", "renewed anonymous volumes", fields={"Deployment": ("steps.renewed_volumes",)}
    ),
    "online_restore": Gate(
        "0.8.0", "restores without a stop", fields={"Service": ("volume_move.is_online",)}
    ),
    "earlier_files": Gate(
        "0.9.0",
        "options of single services",
        fields={"Stack": ("inputs.options.earlier", "leftover.inputs.options.earlier")},
    ),
    "displaced_variables": Gate(
        "0.9.0", "variables of earlier holders of a name", fields={"Stack": ("displaced",)}
    ),
    "carried_steps": Gate("0.9.0", "corrections that carry on other services"),
    "container_names": Gate(
        "0.8.0", "container names on external networks", fields={"Network": ("container_names",)}
    ),
    "front_checks": Gate(
        "0.8.0", "checks through a front", fields={"Task": ("is_standby", "front_error")}
    ),
    "front_connections": Gate("0.9.0", "checks through kept connections"),
    "sidecars": Gate(
        "0.8.0",
        "sidecars",
        fields={
            "Service": (
                "spec.task_template.container_spec.network_of",
                "previous_spec.task_template.container_spec.network_of",
            ),
            "Task": ("spec.container_spec.network_of", "network_task_id"),
        },
    ),
    "overlay_check": Gate(
        "0.8.0",
        "overlay checks of new nodes",
        fields={"Node": ("checks.is_unreached", "checks.connects_from")},
    ),
    "tunnel_check": Gate(
        "0.9.0", "checks of encrypted networks", fields={"Node": ("checks.closed_tunnels",)}
    ),
    "join_withdrawal": Gate("0.8.0", "withdrawn joins", fields={"Node": ("join_digest",)}),
    "proven_revisions": Gate(
        "0.9.0",
        "proven revisions",
        fields={"Service": ("revision.proven_at", "revisions.proven_at")},
    ),
    "default_order": Gate(
        "0.9.0",
        "update orders that were not named",
        fields={"Service": ("revision.has_default_order", "revisions.has_default_order")},
    ),
}

# The store looks for new fields only in these kinds, so that other writes stay cheap.
GATED_KINDS = {kind for gate in GATES.values() for kind in gate.fields}
