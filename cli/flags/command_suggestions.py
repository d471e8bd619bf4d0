"""Suggests Shoal's command to users who typed a docker or compose command that Shoal lacks.

Does no I/O.
"""

import re
from collections.abc import Sequence

import click

from cli.flags.docker_compat import option_takes_value

_FILE_OPTIONS = ("-f", "--file", "-c", "--compose-file")
_OPTIONS_WITH_VALUE = (
    *_FILE_OPTIONS, "-p", "--project-name", "--profile", "--env-file", "--timeout",
    "--resolve-image",
)  # fmt: skip

# Command of `docker compose` -> the closest command of Shoal.
_COMPOSE = {
    "up": "stack deploy -f {file} {stack}",
    "down": "stack rm {stack}",
    "ps": "stack ps {stack}",
    "config": "stack config -f {file}",
    "ls": "stack ls",
    "build": "build -t NAME .",
    "logs": "stack logs {stack}",
    "scale": "service scale {stack}_SERVICE=REPLICAS",
    "pull": "stack deploy -f {file} {stack}",
    "stop": "stack stop {stack} [SERVICE]",
    "start": "stack start {stack} [SERVICE]",
    "kill": "stack kill -s SIGNAL {stack} [SERVICE]",
    "create": "stack deploy -f {file} {stack}",
    "run": "stack run {stack} SERVICE [COMMAND…]",
    "exec": "stack exec {stack} SERVICE COMMAND…",
    "restart": "stack restart {stack} [SERVICE]",
    "cp": "stack cp {stack} SOURCE TARGET",
    "push": "push IMAGE",
    "images": "image ls",
    "volumes": "volume ls",
    "events": "events",
    "version": "version",
}
# Unknown command that users often type -> the command of Shoal that they need.
_OTHERS = {
    "deploy": _COMPOSE["up"],
    "up": _COMPOSE["up"],
    "down": _COMPOSE["down"],
    "scale": "service scale SERVICE=REPLICAS",
    "services": "service ls",
    "nodes": "node ls",
    "stacks": "stack ls",
    "networks": "network ls",
    "volumes": "volume ls",
    "containers": "container ls",
    "secrets": "secret ls",
    "configs": "config ls",
    "tasks": "service ps SERVICE",
    "drain": "node drain NODE",
    "join": "swarm join",
    "join-token": "swarm join-token worker",
    "token": "swarm join-token worker",
    "init": "swarm init",
    "leave": "swarm leave",
    "rollback": "service rollback SERVICE",
    "status": "node ls",
    "health": "why",
    "cluster": "node ls",
    "delete": "service rm SERVICE",
    "remove": "service rm SERVICE",
    "bake": "build -t NAME .",
    "buildx": "build -t NAME .",
    "buildx du": "system df",
    "builder": "build -t NAME .",
    "context": "-H ssh://USER@HOST COMMAND",
}
# Command for a container -> the closest command for a service.
_OF_SERVICES = {
    "restart": "service update --force {name}",
    "stop": "service scale {name}=0",
    "kill": "service scale {name}=0",
    "pause": "service scale {name}=0",
    "start": "service scale {name}=1",
    "rm": "service rm {name}",
    "exec": "service exec {name} COMMAND",
    "cp": "service exec {name} cat FILE",
    "logs": "service logs {name}",
    "attach": "service logs --follow {name}",
    "top": "service ps {name}",
    "stats": "top",
    "port": "service ls --filter name={name}",
    "update": "service update {name}",
    "rename": "service create --name NAME IMAGE",
}
# Unknown word after `shoal service` -> the command that users need.
_IN_SERVICE = _OF_SERVICES | {
    "run": "service create IMAGE",
    "delete": "service rm {name}",
    "deploy": "service create IMAGE",
    "log": "service logs {name}",
    "status": "service ps {name}",
    "tasks": "service ps {name}",
}
_COPY_IN = "service exec -i {name} sh -c 'cat > PATH' < FILE"
_NOTHING_LIKE_IT = "Shoal has nothing like it"
_LEAVE_OUT = f"leave it out, because {_NOTHING_LIKE_IT}"
_FOR_WINDOWS = "leave it out, because it is only for Windows"
_NO_SIGNATURES = "Shoal does not check the signatures of images"
_NOT_CHECKED = f"leave it out, because {_NO_SIGNATURES}"
_NO_BUILDERS = "Shoal has no builders to choose from, because each node builds images itself"
_NO_CACHE_PRUNE = (
    "Nodes remove old results of builds automatically; `shoal system prune` removes them at once, "
    "with other unused objects"
)
_NO_SCANNER = "Shoal does not analyze images; use a program such as trivy or syft"
_ONLY_REGISTRY = "Use docker's command, which needs only the registry for this"
# Command of docker that no command of Shoal replaces -> what to do, or why there is none. Two words
# are for a subcommand.
_REASONS = {
    "ai": _NOTHING_LIKE_IT,
    "builder prune": _NO_CACHE_PRUNE,
    "buildx create": _NO_BUILDERS,
    "buildx imagetools": _ONLY_REGISTRY,
    "buildx inspect": _NO_BUILDERS,
    "buildx ls": _NO_BUILDERS,
    "buildx prune": _NO_CACHE_PRUNE,
    "buildx rm": _NO_BUILDERS,
    "buildx use": _NO_BUILDERS,
    "checkpoint": "Shoal cannot save the state of running containers",
    "compose": "Shoal has nothing like it, but docker compose works with Shoal, too",
    "desktop": _NOTHING_LIKE_IT,
    "docker-compose": "Shoal has nothing like it, but docker-compose works with Shoal, too",
    "extension": _NOTHING_LIKE_IT,
    "manifest": _ONLY_REGISTRY,
    "mcp": _NOTHING_LIKE_IT,
    "model": _NOTHING_LIKE_IT,
    "offload": _NOTHING_LIKE_IT,
    "plugin": "Start plugins yourself; Shoal finds their sockets in /run/docker/plugins",
    "sandbox": _NOTHING_LIKE_IT,
    "sbom": _NO_SCANNER,
    "scan": _NO_SCANNER,
    "scout": _NO_SCANNER,
    "trust": _NO_SIGNATURES,
}
# Option of docker that Shoal lacks -> what to do instead.
_OPTIONS = {
    "--cpu-count": _FOR_WINDOWS,
    "--cpu-percent": _FOR_WINDOWS,
    "--cpu-rt-period": _LEAVE_OUT,
    "--cpu-rt-runtime": _LEAVE_OUT,
    "--credential-spec": _FOR_WINDOWS,
    "--disable-content-trust": _NOT_CHECKED,
    "--io-maxbandwidth": _FOR_WINDOWS,
    "--io-maxiops": _FOR_WINDOWS,
    "--isolation": _FOR_WINDOWS,
    "--kernel-memory": "leave it out, because --memory includes the kernel's memory",
    "--link-local-ip": _LEAVE_OUT,
    "--use-api-socket": "use --volume to mount the daemon's socket",
}
_OF_SERVICE = {
    "--cpus": "use --limit-cpu",
    "--memory": "use --limit-memory",
    "-m": "use --limit-memory",
    "--memory-reservation": "use --reserve-memory",
    "--pids-limit": "use --limit-pids",
    "--restart": "use --restart-condition",
    "--rm": "leave it out, because ended tasks are always removed after some time",
}
_OF_UP = {
    "--force-recreate": "deploy without it, and then run: shoal stack restart STACK",
    "--scale": "deploy without it, and then run: shoal service scale STACK_SERVICE=REPLICAS",
}
# Command -> its options that users expect from docker -> what to do instead.
_OPTIONS_OF = {
    "": {
        "--config": "set the variable DOCKER_CONFIG",
        "--context": "use --host to choose the daemon",
        "-c": "use --host to choose the daemon",
        "--debug": _LEAVE_OUT,
        "-D": _LEAVE_OUT,
        "--log-level": _LEAVE_OUT,
        "-l": _LEAVE_OUT,
        "--tls": "use --tlsverify",
    },
    "build": {
        "--builder": _LEAVE_OUT,
        "--load": "leave it out, because the image is always stored on the node",
        "--output": "use --tag, and then: shoal save -o FILE IMAGE",
        "-o": "use --tag, and then: shoal save -o FILE IMAGE",
        "--progress": _LEAVE_OUT,
        "--push": "use --tag, and then: shoal push IMAGE",
    },
    "stack deploy": _OF_UP,
    "stack up": _OF_UP,
    "stack exec": {"--index": "write the number after the service, as in web.2"},
    "service create": {
        **_OF_SERVICE,
        "--add-host": "use --host",
        "--volume": "use --mount",
        "-v": "use --mount",
    },
    "service update": {
        **_OF_SERVICE,
        "--add-host": "use --host-add",
        "--volume": "use --mount-add",
        "-v": "use --mount-add",
    },
}
_NO_CONTAINER = re.compile(r"No such container: (\S+)")


def suggest_command(words: Sequence[str]) -> str:
    """Return what to do instead of the command line `words`, or "".

    The first word is an unknown command.
    """
    if words[0] in ("docker", "shoal"):
        other = suggest_command(words[1:]) if len(words) > 1 else ""
        return other or f"Use instead: {' '.join(['shoal', *words[1:]])}"
    file, others = _file(list(words))
    if words[0] in ("compose", "docker-compose"):
        name = next(iter(others[1:]), "up")
        form = _COMPOSE.get(name) or _for_container_command(others[1:])
    else:
        subcommand = " ".join(others[:2])
        if reason := _REASONS.get(subcommand):
            return reason
        form = _OTHERS.get(subcommand) or _OTHERS.get(words[0], "")
    if form:
        values = {"file": file or "compose.yaml", "stack": "STACK", "name": "STACK_SERVICE"}
        return f"Use instead: shoal {form.format(**values)}"
    return _REASONS.get(words[0], "")


def suggest_service_command(words: Sequence[str]) -> str:
    """Return the command line to suggest for `service WORDS` with an unknown command, or ""."""
    names = [word for word in words[1:] if not word.startswith("-")]
    form = _for_container_command(words) or _IN_SERVICE.get(words[0], "") if words else ""
    if words[:1] == ["cp"]:
        names = [name.partition(":")[0] for name in names if ":" in name]
    return f"shoal {form.format(name=names[0] if names else 'SERVICE')}" if form else ""


def suggest_option(words: Sequence[str], option: str) -> str:
    """Return what to do instead of using `option`, which a command does not have, or "".

    `words` is the command with its arguments, or empty for the options before the command.
    """
    own = _OPTIONS_OF.get(" ".join(words[:2])) or _OPTIONS_OF.get(" ".join(words[:1]), {})
    return own.get(option) or _OPTIONS.get(option, "")


def missing_container_names(message: str) -> list[str]:
    """Return the names of the containers that an error message reports as missing."""
    # matches text: Docker's, on which its clients rely, too
    return _NO_CONTAINER.findall(message)


def service_command_line(words: Sequence[str], name: str) -> str:
    """Return the command line to suggest for service `name`.

    `words` are the command for containers that the user typed, and its arguments.
    """
    form = _for_container_command(words) or "service ps {name}"
    return f"shoal {form.format(name=name)}"


def _for_container_command(words: Sequence[str]) -> str:
    """Return the closest command for a service, or "". That for `cp` depends on its direction."""
    paths = [word for word in words[1:] if not word.startswith("-")]
    if words[0] == "cp" and paths and re.match(r"[^/.][^/]*:", paths[-1]):
        return _COPY_IN
    if words[0] == "kill" and any(word.startswith(("-s", "--signal")) for word in words):
        return "stack kill -s SIGNAL STACK SERVICE"
    return _OF_SERVICES.get(words[0], "")


def move_options_before_image(command: click.Command, image: str, arguments: Sequence[str]) -> str:
    """Return `arguments` and `image` as text, with the options of `command` before the image.

    The user wrote `arguments` after the image, so even options among them go to the container, as
    in Docker. Returns "" if `arguments` do not begin with options of `command`.
    """
    options = _options(command)
    moved: list[str] = []
    left = list(arguments)
    while left and left[0].partition("=")[0] in options:
        moved.append(left.pop(0))
        if left and "=" not in moved[-1] and option_takes_value(moved[-1], options):
            moved.append(left.pop(0))
    return " ".join([*moved, image, *left]) if moved else ""


def _options(command: click.Command) -> dict[str, click.Option]:
    return {
        name: param
        for param in command.params
        if isinstance(param, click.Option)
        for name in param.opts
    }


def _file(words: list[str]) -> tuple[str, list[str]]:
    """Return the compose file in `words`, and all words that do not belong to options."""
    file, others = "", []
    left = iter(words)
    for word in left:
        if word in _OPTIONS_WITH_VALUE:
            value = next(left, "")
            file = value if word in _FILE_OPTIONS else file
        elif not word.startswith("-"):
            others.append(word)
    return file, others


def suggest_deploy_command(stack: click.Group, words: Sequence[str]) -> str:
    """Return the command line to suggest if a user typed `stack deploy FILE` without `-f`.

    Return "" if no argument is a compose file.
    """
    options, others = _options(stack.commands["deploy"]), []
    left = iter(words)
    for word in left:
        if not word.startswith("-"):
            others.append(word)
        elif option_takes_value(word, options):
            next(left, "")
    files = [word for word in others if word.endswith((".yaml", ".yml"))]
    names = [word for word in others if word not in files] or ["STACK"]
    return f"shoal stack deploy -f {files[0]} {names[0]}" if files else ""
