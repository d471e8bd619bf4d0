# A rollback undoes edits and additions of a project without git, and leaves the application's files.
. "$(dirname "$0")/../helpers.sh"

mkdir data
echo one >data/page
app "volumes: [./data:/data]" >compose.yaml
deploy
echo two >data/page
echo new >data/added
deploy -m "Add a page"
serves /data/added new
inside app 'echo photo >/data/upload'
shoal stack rollback "$STACK"
serves /data/page one
serves /data/upload photo
lacks /data/added
