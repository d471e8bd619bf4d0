"""Builds the advice for what has to be done on one machine. `name` is its host name.

A server has a shell, systemd and a file of settings. A machine of the trial cluster has none of
them: its user types everything on the computer.
"""

from common import trial_cluster
from common.model.remedy import Remedy, Words, command, shell_command


def is_trial() -> bool:
    return bool(trial_cluster.own_directory())


def on_machine(name: str, advised: Remedy) -> Remedy:
    """Return `advised`, which is one `shoal` command, so that it reaches that machine's daemon."""
    if not is_trial():
        return advised
    [part] = advised.parts
    program, *words = part.command
    return shell_command(program, "-H", f"unix://{trial_cluster.machine_socket(name)}", *words)


def show_log(name: str) -> Remedy:
    return shell_command(*trial_cluster.log_command(name))


def check_machine(name: str) -> Remedy:
    """In the trial cluster, `shoal check` would judge the computer as a server."""
    return show_log(name) if is_trial() else command("check")


def find_port_user(name: str) -> Remedy:
    """On a machine of the trial cluster, only a container can have the port."""
    return on_machine(name, command("ps")) if is_trial() else shell_command("ss", "-tulpn")


def start_machines(text: str, *names: str) -> Words:
    """Return "start `text`", with the command if there is one. No `names` stand for all."""
    if is_trial():
        return f"start {text}: " + command("dev", "start", *names)
    return f"start {text}"


def start_or_examine(name: str) -> Remedy:
    if is_trial():
        return start_machines(name, name) + "; if it runs, see: " + show_log(name)
    status = shell_command("systemctl", "status", "shoald")
    return f"start {name}; if it runs, see there: " + status + "; " + show_log(name)


def restart_trial() -> Remedy:
    return command("dev", "stop") + "; " + command("dev", "start")


def load_module(name: str, module: str) -> Remedy:
    if is_trial():
        return "run: " + shell_command("sudo", "modprobe", module) + "; " + restart_trial()
    restart = shell_command("systemctl", "restart", "shoald")
    return f"on {name}, run: " + shell_command("modprobe", module) + "; " + restart


def set_sysctl(setting: str) -> Remedy:
    """The machines of the trial cluster share the computer's kernel, which only root can change."""
    if is_trial():
        return "run: " + shell_command("sudo", "sysctl", "-w", setting)
    return "run there: " + shell_command("sysctl", "-w", setting)


def change_setting(name: str, setting: str) -> Remedy:
    """Return how to give a daemon `setting`, which it can reload."""
    if is_trial():
        again = command("dev", "stop") + "; " + command("dev", "up", "--config", "shoald.toml")
        # `--config` replaces all settings.
        return f"put {setting} and your earlier settings in a file shoald.toml, and run: " + again
    reload = shell_command("systemctl", "reload", "shoald")
    return f"on {name}, set {setting} in shoald.toml, and run: " + reload


def add_third_manager() -> Remedy:
    if is_trial():
        return command("dev", "up", "--machines", 3)
    return command("node", "add", "--manager", "HOST")
