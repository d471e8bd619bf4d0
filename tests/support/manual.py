"""Finds the commands in the README and the guides, and says how to type them on a lab."""

import re
import textwrap
from pathlib import Path

from tests.support.paths import ROOT

# test_first_day.py types the commands of first-day.md, on machines with sshd, and test_migrate.py
# those of from-docker.md, on machines with dockerd. test_shared_variables.py types variables.md,
# test_database_upgrade.py stateful-services.md, and test_tutorial.py tutorial.md.
_ELSEWHERE = ("first-day", "from-docker", "variables", "stateful-services", "tutorial")
# These need packages from the internet, a spare machine or Trivy. Their commands are only parsed.
_NOT_TYPED = ("how-deployments-work", "replace-a-machine", "lost-machine", "production")
_NOT_TYPED += ("staging",)  # tests/databases/test_staging_guide.py types it, with backups
_NOT_TYPED += ("redis",)  # tests/databases/test_redis_guide.py runs it on real Redis
_NOT_TYPED += ("trial-cluster",)  # test_trial_cluster.py runs such commands as an ordinary user
GUIDES = {path.stem: path for path in sorted(ROOT.glob("docs/guides/*.md"))}
PAGES = {"README": ROOT / "README.md"} | {
    name: path for name, path in GUIDES.items() if name not in _ELSEWHERE + _NOT_TYPED
}
REGISTRY = "localhost:5001"

# Lab machines share this computer's files, so nothing else is ever typed.
HARMLESS = r"(m\d# )?(\w+=\w+ |(printf|cat|echo) [^|]+\| )?(shoal (?!uninstall|dev )|busybox wget )"

# Pattern of a command -> why it is not typed.
LEFT_OUT = {
    r"ssh://|^ssh |node add": "needs machines with sshd: test_first_day.py, test_node_add.py",
    r"^shoal dev ": "manages a cluster of its own: test_trial_cluster.py",
    r"^make ": "starts a lab, the tests or the package's build",
    r"^export DOCKER_HOST=unix": "the test's lab has another name",
    r"^(sudo|apt|ufw|firewall-cmd|rm|python3|pipx) |^/opt/|ln -s": "changes this computer",
    r"/swapfile": "gives this computer swap",
    r"-m lab (up|images)|greedy:1": "needs machines with a size: test_lab_sizes.py",
    r"swarm join": "needs a machine behind NAT: test_node_add.py",
    r"-H (tcp|unix:///tmp)": "needs the TLS listener or the tunnel of the step before",
    r"certificate (enable|renew)": "would ask Let's Encrypt: test_certificates.py has pebble",
    r"< dump\.sql": "needs a database: test_real_deployments.py gives input to a command",
    r"^shoal backup ": "needs a repository, and versions of earlier days",
    r"stack port-forward": "runs until Ctrl-C: test_stack_streams.py",
    r"exec -it": "needs a terminal",
    r"--env-file test\.env": "leads to a refusal: test_pipelines.py",
    r"\.set-aside:": "needs a volume that two overlapping tasks have left",
}

# Pattern -> what stands for it on the lab.
REPLACED = {
    r"^\.venv/bin/python -m lab shell (m\d)": r"\1#",
    r"^\.venv/bin/": "",
    r"(service (create|update))\b": r"\1 --no-resolve-image",
    r"(stack (deploy|plan))\b": r"\1 --resolve-image never",
    r"registry\.example\.(com|org)": REGISTRY,
    r"shoal login": "echo secret | shoal login --username me --password-stdin",
    r"-v /run/shoal": "-v $RUN_DIR",
    r"/dev/net/tun": "/dev/zero",
    r"(route maintenance .*)app\.example\.com": r"\1app.test",
    r"logs -f": "logs",
    r"\bm4\b": "m3",
    r"\bCOMMAND\b": "true",
    r"…": "--rm web:1 true",
}

ANSWERS = "until busybox wget -qO- {}; do sleep 0.1; done"
_CREATE = "shoal service create --update-monitor 1ms --rollback-monitor 1ms --name"

# Page -> the beginning of a command -> what the page expects that the reader has done before.
BEFORE = {
    "lab": {
        ".venv/bin/python": "m2# " + ANSWERS.format("localhost:8080"),
    },
    "builds": {
        "shoal build --secret": "ssh-agent -a $SSH_AUTH_SOCK >/dev/null 2>&1",
        "shoal build --platform": r"printf 'FROM scratch\nCOPY new.txt /' >Dockerfile",
    },
    "compose-projects": {
        "shoal stack plan": "for file in nginx.conf init.sql; do echo >$file; done",
        "shoal stack deploy -m": "echo 'gzip on;' >nginx.conf",
        "shoal stack cp": "mkdir -p uploads; cp new.txt uploads",
    },
    "deployments": {
        "shoal stack deploy": "echo '#!/bin/sh' >python;"
        " echo COPY --chmod=755 python /bin/ >>Dockerfile",
        "shoal stack rollback": "echo LABEL version=2 >>Dockerfile; shoal stack deploy shop",
    },
    "registries": {
        "shoal push localhost": ANSWERS.format("localhost:5000/v2/"),
        "shoal push registry.example.com/team/web:latest": (
            "shoal tag web:1 registry.example.com/team/web:latest"
        ),
    },
    "services": {
        "shoal service create --name web --depends-on": f"{_CREATE} db postgres:17;"
        " shoal service create --name migrate --mode replicated-job report:1",
        "shoal service update --detach --update-delay": f"{_CREATE} web --replicas 2 web:1",
        "shoal service exec agent": f"{_CREATE} agent --mode global agent:1",
    },
    "backups": {
        "shoal service ps": "until shoal service inspect db-backup; do sleep 0.1; done",
    },
    "volumes": {
        "shoal volume move": "! shoal volume homes | grep '^blog_data .* m3 '"
        " || shoal volume move blog_data m2",
    },
}


def commands(page: str) -> list[str]:
    """Return the commands of a guide and then of its reference page, without their comments."""
    paths = PAGES[page], ROOT / f"docs/reference/{page}.md"
    text = re.sub(r" *\\\n +", " ", "".join(path.read_text() for path in paths if path.exists()))
    return re.findall(r"^    +\w*[$#] (.+?)(?:  +# .*)?$", text, re.MULTILINE)


def compose_files(page: Path) -> list[str]:
    """Return the page's compose files. The first is complete, and each later one overrides it."""
    indented = r"^(?:    x-.+\n(?:      .+\n)+)*    services:\n(?:    .+\n)+"
    pattern = indented + r"|(?<=```yaml\n)services:\n(?:(?!```).+\n)+"
    return [textwrap.dedent(block) for block in re.findall(pattern, page.read_text(), re.MULTILINE)]


def is_left_out(command: str) -> bool:
    return any(re.search(pattern, command) for pattern in LEFT_OUT)


def typed(page: str) -> list[str]:
    return [command for command in commands(page) if not is_left_out(command)]


def on_lab(command: str) -> str:
    for pattern, replacement in REPLACED.items():
        command = re.sub(pattern, replacement, command)
    return command
