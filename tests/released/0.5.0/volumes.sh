# A volume's files follow a move, and outlast the stack.
. "$(dirname "$0")/../helpers.sh"

{
    app "volumes: [data:/data]"
    echo "volumes: {data: {}}"
} >compose.yaml
node() { shoal service ps --filter desired-state=running --format '{{.Node}}' "${STACK}_app"; }
deploy
inside app 'echo row >/data/table'
if [ "$(node)" = m1 ]; then other=m2; else other=m1; fi
shoal volume move "${STACK}_data" "$other"
prints "$other" node
serves /data/table row
shoal stack rm "$STACK"
deploy
serves /data/table row
