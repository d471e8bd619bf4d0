# A promotion ships the deployment that it names. Another site's address stops it, and another commit's name does not.
. "$(dirname "$0")/../helpers.sh"

staging=$STACK-staging
trap 'shoal stack rm --force "$staging"' EXIT
printf 'FROM busybox\nARG SITE_URL\nARG GIT_SHA\nENV BUILT="$SITE_URL $GIT_SHA"\n' >Dockerfile
{
    echo "services:"
    idle app 'build: {context: ., args: {SITE_URL: "${SITE_URL}", GIT_SHA: "${GIT_SHA}"}}' | grep -v image:
} >compose.yaml
export SITE_URL=https://example.com GIT_SHA=1111111
tested=$(STACK=$staging deploy --format '{{.Deployment.Number}}')
GIT_SHA=2222222
STACK=$staging deploy

SITE_URL=https://other.example.com
exits 1 deploy --images-from "$staging@$tested"
SITE_URL=https://example.com
deploy --images-from "$staging@$tested" --rollback-on-failure
prints "https://example.com 1111111" inside app 'echo $BUILT'
