# Two stacks from one file write to the same volume, as the service's label allows.
. "$(dirname "$0")/../helpers.sh"

green=$STACK-green
trap 'shoal stack rm --force "$green"' EXIT
{
    echo "services:"
    idle app "  labels: {shoal.volumes: shared}" "volumes: [uploads:/uploads]"
    echo "volumes: {uploads: {name: $STACK-uploads}}"
} >compose.yaml
deploy
inside app 'echo photo >/uploads/a'
STACK=$green deploy
prints photo shoal stack exec "$green" app cat /uploads/a
