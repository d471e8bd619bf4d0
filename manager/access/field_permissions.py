"""Lists, for each model, the fields that `deploy` may set and those that `discover` sees.

A field that is on no list is closed, also one that a later release adds. The lists are by model,
so they hold at every depth. `spec_allow_list.py` limits the values of some open fields.
"""

import functools
from collections.abc import Iterator
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from common.model import base, mounts, network, node, secret, service, task
from common.model.deployment import DeploymentRequest, RollbackRequest, ServiceSelection
from common.model.image import RegistryAuth
from common.model.stack import CheckoutFiles, FileOrigins, SentForms, Stack, StackSpec
from common.model.stack_inputs import (
    ContentOptions,
    EarlierFiles,
    EnvFile,
    EnvVariable,
    HeldVariable,
    StackInputs,
)
from common.model.stack_run import RunConfig
from manager.access import label_permissions

M = TypeVar("M", bound=Struct)


class FieldPermissions(NamedTuple):
    """The names of a model's fields. `closed` only tells a test that somebody has decided."""

    open: str
    closed: str = ""


# These are judged when they are stored, so that a stack can keep what an admin has put into it.
PARTS = (service.ServiceSpec, network.NetworkSpec, secret.SecretSpec, secret.ConfigSpec)
REQUESTS = (StackSpec, DeploymentRequest, RollbackRequest, RunConfig, ServiceSelection)

WRITTEN: dict[type[Struct], FieldPermissions] = {
    service.ServiceSpec: FieldPermissions(
        "name labels task_template mode update_config rollback_config endpoint_spec", "networks"
    ),
    service.ServiceMode: FieldPermissions("replicated global_ replicated_job global_job"),
    service.ReplicatedService: FieldPermissions("replicas"),
    service.GlobalService: FieldPermissions(""),
    service.ReplicatedJob: FieldPermissions("max_concurrent total_completions"),
    service.GlobalJob: FieldPermissions(""),
    service.UpdateConfig: FieldPermissions(
        "parallelism delay failure_action monitor max_failure_ratio order"
    ),
    service.EndpointSpec: FieldPermissions("mode ports"),
    task.PortConfig: FieldPermissions(
        "name protocol target_port published_port publish_mode host_ip"
    ),
    task.TaskSpec: FieldPermissions(
        "container_spec resources restart_policy placement force_update runtime networks"
        " log_driver",
        "plugin_spec network_attachment_spec",
    ),
    task.ContainerSpec: FieldPermissions(
        "image labels command args hostname env dir user groups privileges init tty open_stdin"
        " read_only mounts stop_signal stop_grace_period healthcheck hosts dns_config secrets"
        " configs isolation sysctls capability_add capability_drop ulimits oom_score_adj"
        " api_socket restricted_image network_of",
        "devices privileged",
    ),
    task.HealthConfig: FieldPermissions(
        "test interval timeout start_period start_interval retries"
    ),
    task.DNSConfig: FieldPermissions("nameservers search options"),
    task.SecretReference: FieldPermissions("file secret_id secret_name"),
    task.ConfigReference: FieldPermissions("file config_id config_name", "runtime"),
    task.FileTarget: FieldPermissions("name uid gid mode"),
    task.Ulimit: FieldPermissions("name soft hard"),
    task.ResourceRequirements: FieldPermissions("limits reservations swap_bytes memory_swappiness"),
    task.Resources: FieldPermissions("nano_cpus memory_bytes pids generic_resources"),
    task.RestartPolicy: FieldPermissions("condition delay max_attempts window"),
    task.Placement: FieldPermissions("constraints preferences max_replicas platforms"),
    task.PlacementPreference: FieldPermissions("spread"),
    task.SpreadOver: FieldPermissions("spread_descriptor"),
    task.Platform: FieldPermissions("architecture os"),
    task.NetworkAttachmentConfig: FieldPermissions("target aliases driver_opts"),
    task.LogDriver: FieldPermissions("name options"),
    mounts.Mount: FieldPermissions(
        "type source target read_only consistency bind_options volume_options tmpfs_options",
        "image_options",
    ),
    mounts.BindOptions: FieldPermissions("", "propagation non_recursive create_mountpoint"),
    mounts.VolumeOptions: FieldPermissions("no_copy labels driver_config subpath"),
    mounts.DriverConfig: FieldPermissions("name options"),
    mounts.TmpfsOptions: FieldPermissions("size_bytes mode options"),
    network.NetworkSpec: FieldPermissions(
        "name labels driver scope internal attachable config_from enable_ipv4 enable_ipv6 ipam"
        " options check_duplicate",
        "ingress config_only",
    ),
    network.IPAM: FieldPermissions("driver options config"),
    network.IPAMConfig: FieldPermissions("subnet ip_range gateway aux_address"),
    secret.SecretSpec: FieldPermissions("name labels data driver templating"),
    secret.ConfigSpec: FieldPermissions("name labels data templating"),
    secret.Driver: FieldPermissions("name options"),
    StackSpec: FieldPermissions(
        "name labels services networks secrets configs source credentials kept_secrets kept_configs"
        " inputs checkout file_origins left_out"
    ),
    CheckoutFiles: FieldPermissions(
        "directory tracked unsent deleted state paths_in_git paths_with_local_run chosen_paths"
        " keep_files private_modes"
    ),
    FileOrigins: FieldPermissions("has_git in_git inherited senders checkouts"),
    SentForms: FieldPermissions("sender forms"),
    StackInputs: FieldPermissions(
        "files project_files template directory shell scopes fixed limited_to untrusted options"
        " build_digests build_variables untrusted_paths overruled held",
        "approvals",
    ),
    HeldVariable: FieldPermissions("service path name text is_unset"),
    EnvFile: FieldPermissions("path variables sources"),
    ContentOptions: FieldPermissions(
        "files env_files profiles build_all keeps_other_services is_untrusted earlier"
    ),
    EarlierFiles: FieldPermissions("services files env_files"),
    EnvVariable: FieldPermissions("name text is_pinned source stored_by"),
    RegistryAuth: FieldPermissions(
        "username password auth serveraddress identitytoken registrytoken"
    ),
    DeploymentRequest: FieldPermissions(
        "message after request_id author stack prune rollback_on_failure notes accepted_losses"
        " renew_anon_volumes overwrite_env expires start no_compare only_variables began_at"
    ),
    ServiceSelection: FieldPermissions("services no_deps"),
    RollbackRequest: FieldPermissions("message after request_id author to accepted_losses stack"),
    RunConfig: FieldPermissions(
        "service cmd entrypoint env user working_dir tty console_size stack"
    ),
}

_OBJECT = "id version created_at updated_at"
_AS_WRITTEN = (
    service.ServiceMode, service.ReplicatedService, service.GlobalService, service.ReplicatedJob,
    service.GlobalJob, service.UpdateConfig, service.EndpointSpec, task.PortConfig, task.Resources,
    task.Placement, task.PlacementPreference, task.SpreadOver, task.Platform,
    task.NetworkAttachmentConfig, network.IPAM, network.IPAMConfig,
)  # fmt: skip

# Messages and errors are closed, because they can quote the output of a command.
VISIBLE: dict[type[Struct], FieldPermissions] = {kind: WRITTEN[kind] for kind in _AS_WRITTEN} | {
    base.Version: FieldPermissions("index"),
    base.Annotations: FieldPermissions("name labels"),
    service.Service: FieldPermissions(
        f"{_OBJECT} spec spec_version previous_spec_version endpoint update_status job_status"
        " pending_delete run_skipped stopped_at",
        "previous_spec autoscale revision revisions credentials volume_move prepared_run hostname"
        " image_env anonymous_volumes",
    ),
    service.ServiceSpec: WRITTEN[service.ServiceSpec],
    service.Endpoint: FieldPermissions("spec ports virtual_ips"),
    service.VirtualIP: FieldPermissions("network_id addr"),
    service.UpdateStatus: FieldPermissions(
        "state started_at completed_at rebalancing", "message reason_code"
    ),
    service.JobStatus: FieldPermissions(
        "job_iteration last_execution next_execution skipped_at replacing"
    ),
    task.TaskSpec: FieldPermissions(
        "container_spec placement runtime networks",
        "plugin_spec network_attachment_spec resources restart_policy force_update log_driver",
    ),
    task.ContainerSpec: FieldPermissions(
        "image labels",
        "command args hostname env dir user groups privileges init tty open_stdin read_only mounts"
        " stop_signal stop_grace_period healthcheck hosts dns_config secrets configs isolation"
        " sysctls capability_add capability_drop ulimits oom_score_adj devices privileged"
        " api_socket restricted_image network_of",
    ),
    task.Task: FieldPermissions(
        f"{_OBJECT} name labels spec service_id slot node_id service_annotations status"
        " desired_state spec_version job_iteration networks_attachments ports leaving start_after",
        "assigned_generic_resources volumes waits_for new_directories health_rule stops_first"
        " is_standby front_error network_task_id"
        " awaited_ports keeps_volumes has_stale_dump is_preview was_stopped resumes",
    ),
    task.TaskStatus: FieldPermissions(
        "timestamp state container_status port_status node_address boot_id",
        "message err reason_code reason_subject image_volumes image_env kept_files ran_s"
        " boot_s listening_ports anonymous_volumes unwritten_volumes",
    ),
    task.ContainerStatus: FieldPermissions("container_id pid exit_code"),
    task.PortStatus: FieldPermissions("ports"),
    task.NetworkAttachment: FieldPermissions(
        "network_id network_name addresses mac aliases encrypted internal", "options config"
    ),
    network.Network: FieldPermissions(
        f"{_OBJECT} spec vni ipam pending_delete", "allocation_error container_names"
    ),
    network.NetworkSpec: FieldPermissions(
        "name labels driver scope internal attachable ingress config_only config_from enable_ipv4"
        " enable_ipv6 ipam options check_duplicate"
    ),
    secret.Secret: FieldPermissions(f"{_OBJECT} data_version needed_by spec"),
    secret.Config: FieldPermissions(f"{_OBJECT} data_version needed_by spec"),
    secret.SecretSpec: FieldPermissions("name labels", "data driver templating"),
    secret.ConfigSpec: FieldPermissions("name labels", "data templating"),
    Stack: FieldPermissions(
        f"{_OBJECT} spec", "source inputs file_origins expiry leftover displaced"
    ),
    node.Node: FieldPermissions(
        f"{_OBJECT} spec description status role manager_status index boot_id spec_version",
        "certificate_issued_at certificate_digest certificate_before join_digest listener volumes"
        " checks",
    ),
    node.NodeSpec: FieldPermissions("name labels role availability"),
    node.NodeDescription: FieldPermissions(
        "hostname platform resources engine tls_info addresses6",
        "networks routes dns_servers addresses4 warnings service_rights network_configs tunnel_key "
        "csi_info",
    ),
    node.EngineDescription: FieldPermissions("engine_version labels plugins"),
    node.EnginePlugin: FieldPermissions("type name"),
    node.TLSInfo: FieldPermissions("trust_root cert_issuer_subject cert_issuer_public_key"),
    node.NodeStatus: FieldPermissions(
        "state addr down_since awaited_until reached_by", "message reason_code"
    ),
    node.ManagerStatus: FieldPermissions("leader reachability addr raft_id"),
}


def forbidden_fields(value: Struct) -> Iterator[str]:
    """Yield the paths of the fields and labels in `value`, at any depth, that `deploy` may not set.

    A field is set if it differs from its default, so also by 0 or false.
    """
    defaults, nested = _plan(type(value), shown=False)
    for name, (title, default) in defaults.items():
        if getattr(value, name) != default:
            yield title
    yield from (
        f"Labels.{name}"
        for name in label_permissions.forbidden_labels(getattr(value, "labels", {}))
    )
    for name, title in nested.items():
        found = getattr(value, name)
        parts = found.values() if isinstance(found, dict) else found
        for part in (found,) if isinstance(found, Struct) else parts or ():
            if not isinstance(part, PARTS):
                yield from (f"{title}.{path}" for path in forbidden_fields(part))


def redact_fields(value: M) -> M:
    """Return `value` with the defaults in all fields that `discover` does not see."""
    defaults, nested = _plan(type(value), shown=True)
    changes = {name: default for name, (_, default) in defaults.items()}
    if "labels" not in changes and (given := getattr(value, "labels", None)):
        changes["labels"] = label_permissions.visible_labels(given)
    for name in nested:
        if isinstance(found := getattr(value, name), Struct):
            changes[name] = redact_fields(found)
        elif isinstance(found, dict):
            changes[name] = {key: redact_fields(part) for key, part in found.items()}
        elif found:
            changes[name] = tuple(map(redact_fields, found))
    return replace(value, **changes)


@functools.cache
def _plan(kind: type[Struct], *, shown: bool) -> tuple[dict[str, tuple[str, Any]], dict[str, str]]:
    """Return the closed fields of `kind` with their defaults, and the open ones to descend into.

    Those contain closed fields or labels. Each field comes with its name in the API.
    """
    listed = (VISIBLE if shown else WRITTEN).get(kind, FieldPermissions("")).open.split()
    defaults, nested = {}, {}
    for one in msgspec.structs.fields(kind):
        if one.name not in listed:
            has_factory = one.default_factory is not msgspec.NODEFAULT
            default = one.default_factory() if has_factory else one.default
            defaults[one.name] = (one.encode_name, default)
        elif any(
            any(_plan(inner, shown=shown)) or "labels" in inner.__struct_fields__
            for inner in nested_model_types(one.type)
        ):
            nested[one.name] = one.encode_name
    return defaults, nested


def nested_model_types(annotation: Any) -> Iterator[type[Struct]]:
    """Yield the models that a field of this type can hold, such as Mount for tuple[Mount, ...]."""
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        yield annotation
    for argument in getattr(annotation, "__args__", ()):
        yield from nested_model_types(argument)
