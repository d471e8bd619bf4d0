# A drain with `--move-volumes` takes a service to the other node with its files.
. "$(dirname "$0")/../helpers.sh"

{
    app "volumes: [data:/data]"
    echo "volumes: {data: {}}"
} >compose.yaml
node() { shoal service ps --format '{{.Node}} {{.CurrentState}}' "${STACK}_app" | sed -n 's/ Running.*//p'; }
deploy
inside app 'echo row >/data/table'
drained=$(node)
if [ "$drained" = m1 ]; then other=m2; else other=m1; fi
trap 'shoal node update --availability active "$drained"' EXIT
shoal node drain --move-volumes "$drained"
prints "$other" node
serves /data/table row
