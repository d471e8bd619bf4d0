# `stack outdated` lists an image whose tag has moved, and exits with 0.
. "$(dirname "$0")/../helpers.sh"

image=$REGISTRY/$STACK/app:7
{
    echo "services:"
    service app "image: $image"
} >compose.yaml
publish() {
    shoal tag "web:$1" "$image"
    shoal push "$image"
}
state() { shoal stack outdated --all --format '{{.State}}' "$STACK"; }
publish 1
shoal stack deploy "$STACK"
prints current state
publish 2
prints outdated state
shoal stack up --resolve-image always "$STACK"
prints current state
