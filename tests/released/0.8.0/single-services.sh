# A deployment of one service changes it and what it depends on, and leaves the others for later.
. "$(dirname "$0")/../helpers.sh"

release() {
    app "environment: {RELEASE: '$1'}" "depends_on: [db]"
    idle db "environment: {RELEASE: '$1'}"
    idle worker "environment: {RELEASE: '$1'}" 'env_file: worker.env'
    service seed "image: busybox" "profiles: [tools]" "command: [echo, seeded]"
}
releases() { for name in app db worker; do inside $name 'echo $RELEASE'; done | xargs; }
echo COLOR=blue >worker.env
release 1 >compose.yaml
deploy
release 2 >compose.yaml
shoal stack plan --resolve-image never "$STACK" app
shoal stack deploy --resolve-image never --no-deps "$STACK" app
prints "2 1 1" releases
shoal stack deploy --resolve-image never "$STACK" app
prints "2 2 1" releases
shoal stack env set "$STACK" COLOR=red
prints "1 red" inside worker 'echo $RELEASE $COLOR'
prints seeded shoal stack run --rm --resolve-image never "$STACK" seed
deploy
prints "2 2 2" releases
prints 3 services
