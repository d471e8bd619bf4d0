"""A command changes only what it names, and cancels no other work."""

import itertools
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import Command, History, StepEnd, listed
from tests.support.finders.cluster_finder.judges.expectations import (
    Finding,
    has_served,
    has_worked,
    is_disturbed,
    is_sound,
    is_sound_release,
    is_stopped,
    possible_replicas,
)

REPLACED = "scope: a service that no command names is changed"
CANCELLED = "scope: a command cancels the work on a service that it does not name"
ENV_SET = "scope: `env set` changes more than its variable"
CUT_OFF = "scope: a correction cancels the release of another service"
KINDS = (REPLACED, CANCELLED, CUT_OFF, ENV_SET)
_DEPLOYING = ("stack deploy", "stack env set", "stack rollback")
_DETACHED_S = 20  # so long the work of a detached command surely goes on


def findings(history: History) -> Iterator[Finding]:
    for before, end in itertools.pairwise(history.ends):
        commands = [one for one in history.commands if end.began_s <= one.began_s < end.at_s]
        is_calm = _is_at_rest(history, before) and not is_disturbed(history, end.began_s, end.at_s)
        if commands and is_calm:
            yield from _of_left_out(history, commands, end)
            yield from _of_env_set(commands, before, end)
    for command in history.commands:
        yield from _of_cancelled(history, command)


def _is_at_rest(history: History, end: StepEnd) -> bool:
    """Whether no earlier work goes on."""
    specs = list(history.servers(end.at_s))
    is_updating = any(spec.status in ("updating", "rollback_started") for spec in specs)
    is_working = is_updating or end.is_deploying
    return not is_working and all(node.is_active for node in end.nodes.values())


def _of_left_out(history: History, commands: list[Command], end: StepEnd) -> Iterator[Finding]:
    if any(command.request.command.startswith(("secret", "config")) for command in commands):
        return
    for spec in history.servers(end.began_s):
        # A sidecar has to follow its owner.
        names = {spec.service, *(end.needs.get(spec.service, ()) if spec.is_sidecar else ())}
        if any(command.request.names(name) for command in commands for name in names):
            continue
        runs = history.runs_of(spec.service)
        stopped = [run for run in runs if run.is_sound and end.began_s <= run.signal_s <= end.at_s]
        after = history.spec(spec.service, end.at_s)
        if stopped or after is None or after.release != spec.release:
            release = after.release if after else "nothing"
            text = f"{listed(commands)}: {spec.service} gets {release}, and {listed(stopped)} stops"
            yield Finding(REPLACED, end.at_s, text)


def _of_env_set(commands: list[Command], before: StepEnd, end: StepEnd) -> Iterator[Finding]:
    [command, *others] = commands
    if others or command.request.command != "stack env set" or not command.has_waited:
        return
    if before.outcome.failed or before.outcome.down or any(before.outcome.exit_codes):
        return  # it carries unfinished work on
    variable = command.request.arguments[1].partition("=")[0]
    old, new = (_settings(one, without=variable) for one in (before, end))
    if {service for service, _ in old} == {service for service, _ in new} and new - old:
        yield Finding(ENV_SET, end.at_s, f"{command} brings {sorted(new - old)}")


def _settings(end: StepEnd, without: str) -> set[tuple[str, str]]:
    return {
        (task.service, text)
        for task in end.outcome.running
        for text in (task.image, *task.variables, *map(str, task.files.items()))
        if not text.startswith(f"{without}=")
        if "/orders" not in text and "dump.rdb" not in text
    }


def _of_cancelled(history: History, command: Command) -> Iterator[Finding]:
    """Judge a deployment that a command for other services has overlapped."""
    end = history.ends[history.step_at(command.began_s)]
    until_s = max(command.ended_s, command.began_s + _DETACHED_S * (not command.has_waited))
    commands = history.commands_within(command.began_s, until_s)
    later = [one for one in commands if one.began_s > command.began_s]
    if not later or command.request.command != "stack deploy" or command.is_restricted:
        return
    if is_disturbed(history, command.began_s, end.at_s):
        return
    releases = command.request.releases
    is_accepted = command.exit_code == 0 or "was overtaken" in command.output
    is_good = all(
        all(map(is_sound_release, one.request.releases.values())) and not one.asks_too_much
        for one in (command, *later)
    )
    rolls_back = "--rollback-on-failure" in command.request.options
    since = history.commands_within(command.began_s, end.at_s)
    others = [one.request for one in since if one.began_s > command.began_s]
    corrections = [request for request in others if any(map(request.names, releases))]
    if any(request.command != "stack deploy" for request in corrections):
        return
    kind = CUT_OFF if corrections else CANCELLED
    for service, release in releases.items():
        spec = history.spec(service, end.at_s)
        if spec is None or spec.is_job:
            continue
        if any(request.names(service) for request in corrections):
            continue
        if is_stopped(history, service, end.at_s) or not possible_replicas(history, spec, end):
            continue
        is_over = not end.is_deploying and spec.status not in ("updating", "rollback_started")
        if has_worked(history, service, release, end.at_s) or not is_over:
            continue
        if is_sound(spec) and _has_lacked_room(history, service, release):
            continue  # it has failed by itself
        if _keeps_earlier_errors(history, command, service):
            continue  # it is unverified, and has not failed
        is_left_broken = spec.release == release and not is_sound(spec)
        if is_good and is_accepted and is_sound(spec):
            text = f"after {later[0]}, {release} of {command} does not start"
            yield Finding(kind, end.at_s, text)
        elif rolls_back and is_left_broken and _has_way_back(history, command, service):
            text = f"after {later[0]}, {release} of {command} is not rolled back"
            yield Finding(kind, end.at_s, text)


def _has_lacked_room(history: History, service: str, release: str) -> bool:
    """Whether `release` had to start first, and found no node to the last."""
    specs = [spec for spec in history.specs_of(service) if spec.release == release]
    return any(spec.may_lack_room and "no suitable node" in spec.message for spec in specs[-1:])


def _keeps_earlier_errors(history: History, command: Command, service: str) -> bool:
    """Whether the release answers with errors, as all tasks did right before it."""
    before = [run.release for run in history.runs_of(service) if run.runs_at(command.began_s)]
    releases = [command.request.releases[service], *before]
    return bool(before) and all(release.endswith("500") for release in releases)


def _has_way_back(history: History, command: Command, service: str) -> bool:
    """Whether a deployment may have succeeded before, or the named service has worked in one."""
    if not has_served(history, service, command.began_s):
        return False
    earlier = [one for one in history.commands if one.began_s < command.began_s]
    deployments = [one for one in earlier if one.request.command in _DEPLOYING]
    if any(deployment.exit_code != 1 for deployment in deployments):
        return True
    ends = [end for end in history.ends if end.at_s <= command.began_s]
    is_partial = not command.request.stack
    most = max((len(history.serving(service, end.at_s)) for end in ends), default=0)
    # A later scaling does not count, because a rollback would bring back the deployed replicas.
    deployed = (history.spec(service, deployment.ended_s) for deployment in deployments)
    return is_partial and any(spec and most >= (spec.replicas or 1) for spec in deployed)
