# Build arguments that only name a release may be left out, also by the job that promotes.
. "$(dirname "$0")/../helpers.sh"

staging=$STACK-staging
trap 'shoal stack rm --force "$staging"' EXIT
printf 'FROM busybox\nARG GIT_SHA CACHEBUST RELEASE\nENV STAMP=$RELEASE$GIT_SHA\n' >Dockerfile
{
    echo "services:"
    idle app 'build: {context: ., args: ["GIT_SHA=${GIT_SHA:-}", CACHEBUST, RELEASE]}' | grep -v image:
} >compose.yaml
STACK=$staging RELEASE=v11 GIT_SHA=1a2b3c4 CACHEBUST=1 deploy
STACK=$staging RELEASE=v12 deploy
deploy --images-from "$staging"
prints v12 inside app 'echo $STAMP'
