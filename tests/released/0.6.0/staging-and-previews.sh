# Staging has its own variables, its images are promoted, and a preview starts with its variables.
. "$(dirname "$0")/../helpers.sh"

staging=$STACK-staging
trap 'shoal stack rm --force "$staging"' EXIT
printf 'FROM busybox\nCOPY release /release\n' >Dockerfile
{
    echo "services:"
    idle app "build: ." 'env_file: ${ENV_FILE:-.env}' | grep -v image:
} >compose.yaml
echo KEY=production >.env
printf 'ENV_FILE=.env.staging\nKEY=staging\n' >.env.staging
echo tested >release
STACK=$staging deploy --env-file .env.staging
echo untested >release
deploy --images-from "$staging" --rollback-on-failure
prints "tested production" inside app 'echo $(cat /release) $KEY'

rm .env .env.staging
STACK=$STACK-pr deploy --env-from "$staging" --expires 7d
prints staging shoal stack env get "$STACK-pr" KEY
shoal stack rm --volumes "$STACK-pr"
shoal stack rm --force "$STACK-pr"
