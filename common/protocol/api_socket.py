"""Where the containers of a service with the label shoal.api find the API, and where nodes do."""

SOCKET = "/var/run/docker.sock"  # in the container: a link to the socket in `DIRECTORY`
# In the container. A whole directory is mounted, because each daemon creates the socket anew.
DIRECTORY = "/run/shoal-api"
# On a manager's cluster listener: a stream with the bytes of one connection of the task
PATH = "/api-socket/{task}"

DOCKER_SOCKETS = (SOCKET, "/run/docker.sock")  # on a machine with Docker
NODE_SOCKET = "/run/shoal/shoal.sock"  # that of a node's daemon, with the default settings
