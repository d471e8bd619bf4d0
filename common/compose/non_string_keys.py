"""Lists the keys of compose files whose values are written as numbers or flags, not as texts."""

from common.compose.error_collector import Keys

_SERVICE = """
    cpu_count cpu_percent cpu_period cpu_quota cpu_shares cpus init mem_swappiness
    oom_kill_disable oom_score_adj pids_limit privileged read_only scale stdin_open tty
    configs.*.mode secrets.*.mode depends_on.*.required depends_on.*.restart
    deploy.placement.max_replicas_per_node deploy.replicas
    deploy.resources.limits.pids
    deploy.resources.reservations.devices.*.count
    deploy.resources.reservations.generic_resources.*.discrete_resource_spec.value
    deploy.restart_policy.max_attempts
    deploy.rollback_config.max_failure_ratio deploy.rollback_config.parallelism
    deploy.update_config.max_failure_ratio deploy.update_config.parallelism
    develop.watch.*.initial_sync env_file.*.required gpus.*.count
    healthcheck.disable healthcheck.retries
    networks.*.gw_priority networks.*.priority ports.*.published ports.*.target
    ulimits.* ulimits.*.hard ulimits.*.soft use_api_socket
    volumes.*.bind.create_host_path volumes.*.read_only volumes.*.tmpfs.mode
    volumes.*.tmpfs.size volumes.*.volume.nocopy
"""
_OTHERS = """
    configs.*.external models.*.context_size networks.*.attachable
    networks.*.enable_ipv4 networks.*.enable_ipv6 networks.*.external networks.*.internal
    secrets.*.external volumes.*.external
"""
_PATTERNS = frozenset(
    [("services", "*", *path.split(".")) for path in _SERVICE.split()]
    + [tuple(path.split(".")) for path in _OTHERS.split()]
)
# Paths of lists and mappings whose items can have any key. In `_PATTERNS`, "*" means any key.
_HOLDERS = frozenset(path[: path.index("*", 2)] for path in _PATTERNS if "*" in path[2:])


def is_number_or_bool_key(keys: Keys) -> bool:
    """Whether the value at `keys` is written as a number or a flag."""
    path = tuple(str(key) for key in keys)
    if len(path) < 3:
        return False
    path = (path[0], "*", *path[2:])
    for end in range(2, len(path)):
        if path[:end] in _HOLDERS:
            path = (*path[:end], "*", *path[end + 1 :])
    return path in _PATTERNS
