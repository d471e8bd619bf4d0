# A single replica with a volume keeps its host name.
. "$(dirname "$0")/../helpers.sh"

{
    app "volumes: [data:/data]"
    echo "volumes: {data: {}}"
} >compose.yaml
deploy
runs_with HOSTNAME app
shoal stack restart "$STACK"
runs_with HOSTNAME app
