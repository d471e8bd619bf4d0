# A stateful task keeps the files outside of its volumes in a restart.
. "$(dirname "$0")/../helpers.sh"

app "  labels: {shoal.stateful: 'on'}" >compose.yaml
deploy
inside app 'echo row >/table'
shoal stack restart "$STACK"
prints row inside app 'cat /table'
shoal stack inspect "$STACK"
