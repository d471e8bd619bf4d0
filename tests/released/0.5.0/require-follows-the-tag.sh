# `--resolve-image require` takes the tag's present image.
. "$(dirname "$0")/../helpers.sh"

image=$REGISTRY/$STACK/app:7
{
    echo "services:"
    service app "image: $image" "ports: ['$PORT:80']"
} >compose.yaml
version() { visit / | cut -d ' ' -f 3; }
for release in 1 2; do
    shoal tag "web:$release" "$image"
    shoal push "$image"
    shoal stack deploy --resolve-image require "$STACK"
    soon prints "$release" version
done
