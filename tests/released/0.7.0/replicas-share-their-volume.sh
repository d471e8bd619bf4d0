# Replicas with a volume run on one node, unless each node may have its own files.
. "$(dirname "$0")/../helpers.sh"

{
    echo "services:"
    idle web "  replicas: 2" "volumes: [uploads:/uploads]"
    idle resizer "  replicas: 2" "  labels: {shoal.volumes: per-node}" "volumes: [thumbnails:/thumbnails]"
    echo "volumes: {uploads: {}, thumbnails: {}}"
} >compose.yaml
nodes() { shoal service ps --format '{{.Node}}' "${STACK}_$1" | sort -u | wc -l; }
deploy
prints 1 nodes web
prints 2 nodes resizer
