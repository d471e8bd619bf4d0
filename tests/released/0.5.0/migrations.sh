# The application gets its new code only after the migration. The history and --json say how it went.
. "$(dirname "$0")/../helpers.sh"

release() {
    app "environment: {RELEASE: '$1'}" "depends_on: {migrate: {condition: service_completed_successfully}}"
    service migrate "image: busybox" "command: ['$2', '$1']" "restart: 'no'"
}
state() { shoal stack history --format json "$STACK" | json 'it["Number"], it["State"]'; }
release 1 true >compose.yaml
deploy --json >result
prints succeeded json 'it["Deployment"]["State"]' <result
release 2 false >compose.yaml
exits 1 deploy
prints "2 failed" state
runs_with RELEASE 1
release 3 true >compose.yaml
shoal stack plan --resolve-image never "$STACK"
prints "2 failed" state
deploy
runs_with RELEASE 3
