"""Lists the commands of `shoal`, so that its help needs to import none of them.

A test compares the texts and the short forms with the commands themselves.
"""

START = "Start with `shoal dev up`, then `shoal stack deploy NAME` in your project."

# Heading in the help -> command -> its place, as for `cli.commands.lazy_loading.load_command`, and
# the first sentence of its help
SECTIONS = {
    "Run applications": {
        "stack": ("stacks.stack", "Deploy, show and remove stacks from compose files."),
        "service": ("services.service", "Create, show, change and remove services."),
        "route": ("networks.route", "Show host names of services, or close them for maintenance."),
        "certificate": ("networks.certificate", "Get and show the HTTPS certificates of routes."),
        "secret": ("services.secret", "Create, show, change and remove secrets for services."),
        "config": ("services.secret", "Create, show, change and remove configs for services."),
        "network": ("networks.network", "Create, show, connect and remove networks."),
        "volume": ("volumes.volume", "Create, show, move, restore and remove volumes."),
    },
    "Find out what happens": {
        "why": ("monitoring.why", "Explain what is wrong, and what to do."),
        "top": ("monitoring.top", "Show tasks, their resource use, and running updates."),
        "console": ("console", "Show the cluster in your web browser."),
        "incidents": ("monitoring.incidents", "List what went wrong in the last week."),
        "events": ("host.system", "Show events of the cluster and this node as they happen."),
        "audit": ("monitoring.audit", "Show who has changed what, and who was refused."),
        "alert": ("monitoring.alert", "Report the errors of the cluster to a chat."),
        "inspect": ("inspect", "Show all details of objects of any kind."),
    },
    "Run the cluster": {
        "dev": ("host.dev", "Run a trial cluster on this computer, without root."),
        "node": ("cluster.node", "Show and change the nodes of the cluster."),
        "swarm": ("cluster.swarm", "Create, join, change and leave a cluster."),
        "backup": ("cluster.backup", "Back up the cluster and its volumes, and restore them."),
        "access": ("cluster.access", "Give people and programs a role, with a client certificate."),
        "migrate": ("stacks.migrate", "Move stacks from Docker to Shoal, and back."),
    },
    "Images and single containers": {
        "image": ("images.image", "Build, pull, show and remove images."),
        "container": (
            "containers.container",
            "Run, show, change and stop containers of this node.",
        ),
        "debug": ("containers.debug", "Run a shell with tools beside a container."),
        "login": ("images.registry", "Log in to a registry."),
        "logout": ("images.registry", "Log out from a registry (default: Docker Hub)."),
        "search": ("images.registry", "Search for images in a registry."),
    },
    "This machine": {
        "check": ("host.check", "Check whether Shoal can run on this machine."),
        "info": ("host.info", "Show details of this node and its cluster."),
        "version": (
            "host.info:show_version",
            "Show the versions of this command and of the daemon.",
        ),
        "system": ("host.system", "Show this node's state, clean up its disk, report a bug."),
        "completion": ("completion", "Print a script that completes commands in your shell."),
        "uninstall": ("host.uninstall", "Delete all data of Shoal on this machine."),
    },
}
COMMANDS = {name: row for section in SECTIONS.values() for name, row in section.items()}

# The commands of `shoal container` and `shoal image` that also work without the group's name
SHORT_FORMS = (
    "attach", "build", "commit", "cp", "create", "diff", "exec", "export", "history", "images",
    "import", "kill", "load", "logs", "pause", "port", "ps", "pull", "push", "rename", "restart",
    "rm", "rmi", "run", "save", "share", "start", "stats", "stop", "tag", "unpause", "update",
    "wait",
)  # fmt: skip
