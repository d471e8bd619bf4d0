"""Reads what decides whether the running services of a stack can become sidecars."""

from cli.client.client import Client
from common.compose.shared_networks import RELEASE, RunningStack
from common.model.extension_labels import STACK
from common.release_versions import is_older, release_in_engine_version


def fetch_running_stack(client: Client, stack: str) -> RunningStack:
    """Raises CliError."""
    services = client.get("/services", filters={"label": [f"{STACK}={stack}"]})
    keys = {one["ID"]: one["Spec"]["Name"].removeprefix(f"{stack}_") for one in services}
    tasks = client.get("/tasks", filters={"service": list(keys)}) if keys else ()
    # After a rollback, an owner may still report the ports of its former sidecar.
    shared = {task.get("NetworkTaskID") for task in tasks}
    ports: dict[str, set[int]] = {}
    for task in tasks:
        status = task["Status"]
        if task["DesiredState"] == "running" and status["State"] in ("starting", "running"):
            own = ports.setdefault(keys[task["ServiceID"]], set())
            if task["ID"] not in shared:
                own.update(status.get("ListeningPorts") or ())
    used = {task.get("NodeID") for task in tasks if task["DesiredState"] == "running"}
    old_nodes = [
        node["Description"]["Hostname"]
        for node in client.get("/nodes")
        if node["Status"]["State"] == "ready" or node["ID"] in used
        if is_older(
            release_in_engine_version(node["Description"]["Engine"]["EngineVersion"]), RELEASE
        )
    ]
    return RunningStack(ports, sorted(old_nodes))
