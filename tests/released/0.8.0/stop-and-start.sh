# A stopped stack keeps its replicas and its containers' own files. A change is stored for the next start.
. "$(dirname "$0")/../helpers.sh"

{
    app 'environment: {COLOR: "${COLOR}"}' "depends_on: [db]"
    idle db
    idle worker
} >compose.yaml
echo COLOR=blue >.env
running() { shoal service ps --format '{{.CurrentState}}' "${STACK}_$1" | grep -c '^Running' || true; }
deploy
shoal service scale "${STACK}_worker=2"
inside db 'echo row >/table'
shoal stack stop "$STACK"
for name in app db worker; do prints 0 running $name; done
shoal stack env set "$STACK" COLOR=red
prints 0 running app

shoal stack start "$STACK" app
runs_with COLOR red
prints row inside db 'cat /table'
prints 0 running worker
shoal stack start "$STACK"
prints 2 running worker

shoal stack stop "$STACK" worker
prints 0 running worker
prints 1 running app
deploy
prints 2 running worker
