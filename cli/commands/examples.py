"""Examples for the most important commands. The help of each command ends with its example."""

import click

# Name of a command -> an example of its use. Tests check that all examples can be parsed.
EXAMPLES = {
    "swarm init": "shoal swarm init --advertise-addr 10.0.0.1",
    "swarm join": "shoal swarm join --token SWMTKN-1-… 10.0.0.1:2377",
    "swarm join-token": "shoal swarm join-token manager",
    "swarm backup": "shoal swarm backup --output cluster.backup",
    "swarm restore": "shoal swarm restore --dry-run cluster.backup",
    "node add": "shoal node add --new-cluster root@203.0.113.1 root@203.0.113.2 root@203.0.113.3",
    "node ls": "shoal node ls --filter role=manager",
    "node ps": "shoal node ps worker-2",
    "node inspect": "shoal node inspect --pretty worker-2",
    "node promote": "shoal node promote worker-2",
    "node drain": "shoal node drain worker-2 --wait",
    "node update": "shoal node update --label-add zone=a worker-2",
    "service create": "shoal service create --name web --replicas 3 -p 8080:80 web:1",
    "service update": "shoal service update --image web:2 --update-order start-first web",
    "service ls": "shoal service ls --filter name=web",
    "service inspect": "shoal service inspect --pretty web",
    "service rm": "shoal service rm web",
    "service scale": "shoal service scale web=5 api=2",
    "service refresh": "shoal service refresh shop_web shop_app",
    "service rollback": "shoal service rollback --to 3 web",
    "service logs": "shoal service logs -f --tail 20 web",
    "service exec": "shoal service exec -it web.2 sh",
    "service ps": "shoal service ps --filter desired-state=running web",
    "stack deploy": "shoal stack deploy -f compose.yaml -f production.yaml shop",
    "stack plan": "shoal stack plan -f compose.yaml shop",
    "stack ps": "shoal stack ps shop",
    "stack services": "shoal stack services shop",
    "stack run": "shoal stack run shop db psql -h db -U shop",
    "stack rm": "shoal stack rm shop",
    "stack logs": "shoal stack logs -f --tail 20 shop",
    "stack config": "shoal stack config -f compose.yaml --profile debug",
    "secret create": "shoal secret create db_password ./password.txt",
    "secret update": "shoal secret update db_password ./new-password.txt",
    "config create": "shoal config create site.conf ./site.conf",
    "config update": "shoal config update site.conf ./site.conf",
    "network create": "shoal network create --subnet 10.9.0.0/24 backend",
    "network connect": "shoal network connect --alias db backend postgres",
    "network inspect": "shoal network inspect --format '{{json .IPAM}}' backend",
    "volume create": "shoal volume create --label tier=db data",
    "volume inspect": "shoal volume inspect --format '{{.Mountpoint}}' data",
    "volume move": "shoal volume move data worker-2",
    "backup enable": "shoal backup enable s3:https://s3.example.com/backups --kit recovery.kit",
    "backup ls": "shoal backup ls shop_db",
    "backup restore": "shoal backup restore --version 2026-03-01 shop_db",
    "container run": "shoal run -d --name web -p 8080:80 web:1",
    "container create": "shoal create --name web -p 8080:80 web:1",
    "container start": "shoal start web",
    "container stop": "shoal stop --timeout 30 web",
    "container restart": "shoal restart web",
    "container rm": "shoal rm -f web",
    "container inspect": "shoal container inspect --format '{{.State.Status}}' web",
    "container stats": "shoal stats --no-stream web",
    "container top": "shoal container top web -o pid,cmd",
    "container exec": "shoal exec -it web sh",
    "container logs": "shoal logs -f --since 10m web",
    "container cp": "shoal cp web:/etc/hosts ./hosts",
    "container ls": "shoal ps --filter status=running --format '{{.Names}}: {{.Status}}'",
    "container update": "shoal container update --memory 512m --cpus 1.5 web",
    "image build": "shoal build -t web:2 .",
    "image pull": "shoal pull registry.example.com/web:1",
    "image push": "shoal push registry.example.com/web:1",
    "image ls": "shoal images web",
    "image rm": "shoal rmi web:1",
    "image tag": "shoal tag web:1 registry.example.com/web:1",
    "image save": "shoal save -o web.tar web:1",
    "image load": "shoal load -i web.tar",
    "image inspect": "shoal image inspect --format '{{json .Config}}' web:1",
    "login": "shoal login registry.example.com",
    "system df": "shoal system df --verbose",
    "system prune": "shoal system prune --all",
    "debug": "shoal debug web",
    "events": "shoal events --since 1h --filter type=service",
    "inspect": "shoal inspect --format '{{.ID}}' web",
    "top": "shoal top",
    "incidents": "shoal incidents --since 24h shop",
    "why": "shoal why web",
}


def with_examples(command: click.Command, path: str) -> click.Command:
    """Add examples to the help of `command` and its subcommands. `path` is the command's name."""
    if path in EXAMPLES and not command.epilog:
        command.epilog = f"\b\nExample:\n  {EXAMPLES[path]}"
    # LazyCommands is no dict. It adds the examples of a command when it imports the command.
    if isinstance(command, click.Group) and isinstance(command.commands, dict):
        for name, each in command.commands.items():
            with_examples(each, f"{path} {name}")
    return command
