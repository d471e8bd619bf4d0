# The application's edits and deletions stay, until --conflict chooses the project's side.
. "$(dirname "$0")/../helpers.sh"

mkdir config
echo one | tee config/users >config/setup
app "volumes: [./config:/config]" >compose.yaml
commit
deploy
inside app 'echo mine >/config/users; rm /config/setup'
echo two >config/users
commit
deploy
serves /config/users mine
lacks /config/setup
deploy --conflict ./config/users=project
serves /config/users two
