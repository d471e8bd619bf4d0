"""Lists the commands of `shoal`, so that its help needs to import none of them.

A test compares the texts and the short forms with the commands themselves.
"""

# Command -> its module in cli.commands with the attribute, and the first sentence of its help
COMMANDS = {
    "swarm": ("swarm:swarm", "Create, join, change and leave a cluster."),
    "node": ("node:node", "Show and change the nodes of the cluster."),
    "service": ("service:service", "Create, show, change and remove services."),
    "network": ("network:network", "Create, show, connect and remove networks."),
    "route": ("route:route", "Show the host names under which services answer."),
    "secret": ("secret:secret", "Create, show, change and remove secrets for services."),
    "config": ("secret:config", "Create, show, change and remove configs for services."),
    "stack": ("stack:stack", "Deploy, show and remove stacks from compose files."),
    "certificate": ("certificate:certificate", "Get and show the HTTPS certificates of routes."),
    "access": ("access:access", "Give people and programs a role, by a client certificate."),
    "image": ("image:image", "Build, pull, show and remove images."),
    "container": ("container:container", "Run, show, change and stop containers of this node."),
    "volume": ("volume:volume", "Create, show, move, restore and remove volumes."),
    "backup": ("backup:backup", "Back up the cluster and its volumes, and restore them."),
    "login": ("registry:login", "Log in to a registry."),
    "logout": ("registry:logout", "Log out from a registry (default: Docker Hub)."),
    "search": ("registry:search", "Search for images in a registry."),
    "system": ("system:system", "Show this node's state, clean up its disk, report a bug."),
    "debug": ("debug:debug", "Run a shell with tools beside a container."),
    "info": ("info:info", "Show details of this node and its cluster."),
    "version": ("info:show_version", "Show the versions of this command and of the daemon."),
    "events": ("system:events", "Show events of the cluster and this node as they happen."),
    "audit": ("audit:audit", "Show who has changed what, and who was refused."),
    "top": ("top:top", "Show tasks, their resource use, and running updates."),
    "why": ("why:why", "Explain what is wrong, and what to do."),
    "alert": ("alert:alert", "Report the errors of the cluster to a chat."),
    "console": ("console:console", "Show the cluster in your web browser."),
    "inspect": ("inspect:inspect", "Show all details of objects of any kind."),
    "completion": (
        "completion:completion",
        "Print a script that completes commands in your shell.",
    ),
    "migrate": ("migrate:migrate", "Move stacks from Docker to Shoal, and back."),
    "check": ("check:check", "Check whether Shoal can run on this machine."),
    "uninstall": ("uninstall:uninstall", "Delete all data of Shoal on this machine."),
}

# The commands of `shoal container` and `shoal image` that also work without the group's name
SHORT_FORMS = (
    "attach", "build", "commit", "cp", "create", "diff", "exec", "export", "history", "images",
    "import", "kill", "load", "logs", "pause", "port", "ps", "pull", "push", "rename", "restart",
    "rm", "rmi", "run", "save", "share", "start", "stats", "stop", "tag", "unpause", "update",
    "wait",
)  # fmt: skip
