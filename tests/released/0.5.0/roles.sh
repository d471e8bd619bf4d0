# A role does only what it may, and only until it is revoked.
. "$(dirname "$0")/../helpers.sh"

add_role ann view
add_role ci deploy
app >compose.yaml
as ci deploy
as ann shoal why --check "$STACK"
exits 1 as ann shoal service scale "${STACK}_app=0"
exits 1 as ci shoal stack deploy --resolve-image never "$STACK-other"
app "volumes: [/etc:/host]" >compose.yaml
exits 1 as ci deploy
shoal access rm "$STACK-ci"
soon exits 1 as ci shoal stack ls
