# The role for previews copies staging's variables, and cannot deploy staging.
. "$(dirname "$0")/../helpers.sh"

staging=$STACK-staging
trap 'shoal stack rm --force "$staging"' EXIT
{
    echo "services:"
    idle app 'environment: {KEY: "${KEY}"}'
} >compose.yaml
echo KEY=staging >.env
STACK=$staging deploy
rm .env
add_role pr deploy --env-from "$staging"
as pr deploy --env-from "$staging" --expires 7d
prints staging inside app 'echo $KEY'
exits 1 as pr shoal stack deploy --resolve-image never "$staging"
