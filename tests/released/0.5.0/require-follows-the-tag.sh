# `--resolve-image require` takes the tag's present image, also for a database.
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
    shoal stack deploy --resolve-image require "$STACK"
    soon prints "$release" version
done
