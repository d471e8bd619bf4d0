# The application writes to a mounted file that began empty, and its next task finds the lines.
. "$(dirname "$0")/../helpers.sh"

app "volumes: [./subscribers.txt:/subscribers.txt]" 'environment: {RUN: "${RUN}"}' >compose.yaml
touch subscribers.txt
RUN=1 deploy
inside app 'echo first >>/subscribers.txt'
RUN=2 deploy
runs_with RUN 2
serves /subscribers.txt first
