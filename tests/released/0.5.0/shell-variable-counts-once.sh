# The next deployment forgets a variable of the shell.
. "$(dirname "$0")/../helpers.sh"

app 'environment: {DEBUG: "${DEBUG}"}' >compose.yaml
(export DEBUG=1 && deploy)
runs_with DEBUG 1
deploy
runs_with DEBUG ""
