# A database keeps its image when the tag moves, until `--resolve-image always`.
. "$(dirname "$0")/../helpers.sh"

image=$REGISTRY/$STACK/redis:7
{
    echo "services:"
    service db "image: $image" "ports: ['$PORT:80']" "volumes: [data:/data]"
    echo "volumes: {data: {}}"
} >compose.yaml
version() { visit / | cut -d ' ' -f 3; }
for release in 1 2; do
    shoal tag "web:$release" "$image"
    shoal push "$image"
    shoal stack deploy "$STACK"
    soon prints 1 version
done
shoal stack deploy --resolve-image always "$STACK"
soon prints 2 version
