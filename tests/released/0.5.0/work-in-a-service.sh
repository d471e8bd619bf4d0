# `exec`, `cp`, `run` and `restart` of a stack, with the role deploy.
. "$(dirname "$0")/../helpers.sh"

add_role ci deploy
{
    app "volumes: [data:/data]"
    echo "volumes: {data: {}}"
} >compose.yaml
as ci deploy
echo dump | as ci shoal stack exec "$STACK" app sh -c 'cat >/data/loaded'
exits 7 as ci shoal stack exec "$STACK" app sh -c 'exit 7'
echo photo >upload
as ci shoal stack cp "$STACK" ./upload app:/data
as ci shoal stack cp "$STACK" app:/data ./copy
prints dump cat copy/loaded
exits 5 as ci shoal stack run "$STACK" app sh -c 'cat /data/upload; exit 5' >output
prints photo cat output
inside app 'touch /tmp/mark'
as ci shoal stack restart "$STACK" app
lacks /tmp/mark
serves /data/upload photo
