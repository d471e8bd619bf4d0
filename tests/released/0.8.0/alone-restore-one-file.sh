# A plain file comes back from a backup while its service runs.
. "$(dirname "$0")/../helpers.sh"

{
    app "volumes: [uploads:/uploads]"
    echo "volumes: {uploads: {}}"
} >compose.yaml
task() { shoal service ps -q --filter desired-state=running "${STACK}_app"; }
deploy
inside app 'echo logo >/uploads/logo'
shoal backup enable "$SHARED" --kit recovery.kit
trap 'shoal backup disable' EXIT
inside app 'echo broken >/uploads/logo; echo photo >/uploads/photo'
before=$(task)
shoal backup restore --path logo "${STACK}_uploads"
serves /uploads/logo logo
serves /uploads/photo photo
prints "$before" task
