"""Lists the commands that the generator does not draw, with reasons. A group means all of it."""

UNDRAWN = {
    "It only reads.": """
        node inspect, node ls, node ps, service history, service inspect, service logs, service ls,
        service ps, route ls, secret history, secret inspect, secret ls, config history,
        config inspect, config ls, stack config, stack env export, stack env get, stack env ls,
        stack history, stack inspect, stack logs, stack ls, stack outdated, stack plan, stack ps,
        stack port-forward, stack services, volume homes, volume inspect, volume ls, volume wait,
        system df, system dial-stdio, system events, system info, system report, search, info,
        version, events, audit, top, incidents, why, inspect, completion, check
    """,
    "It changes no service, stack or node.": """
        swarm backup, swarm backup-key, swarm join-token, swarm unlock-key, network, secret rm,
        config rm, access, image, login, logout, alert, volume create, volume update, console
    """,
    "It changes one node's containers. A scenario's `crash` stands for one that ends a task.": """
        container, debug, system prune
    """,
    "The simulated cluster does this when it forms, and in a scenario's `join`.": """
        swarm init, swarm join
    """,
    "It needs a program in a container, which only a lab has.": """
        service exec, stack cp, stack exec, stack reset-password, stack run
    """,
    "It needs ssh, restic, a certificate authority, dockerd or the real machine: a lab.": """
        node add, node upgrade, node recover, backup, volume restore, certificate, migrate, dev,
        uninstall
    """,
    "It gives up or chooses data on purpose. The volume finder judges that.": """
        volume cancel, volume forget, volume prune, volume rm, volume set-home
    """,
    "It changes how managers trust and find each other. tests/sim/cluster has its stories.": """
        swarm ca, swarm restore, swarm unlock, swarm update
    """,
}


def undrawn_names() -> list[str]:
    return [name.strip() for names in UNDRAWN.values() for name in names.split(",")]
