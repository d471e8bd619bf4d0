# A database does not start on an empty volume because of a new name. --rename-volume takes the data along.
. "$(dirname "$0")/../helpers.sh"

database() {
    app "  labels: {shoal.stateful: 'on'}" "volumes: [$1:/data]"
    echo "volumes: {$1: {}}"
}
database data >compose.yaml
deploy
inside app 'echo row >/data/table'
database rows >compose.yaml
exits 1 deploy
serves /data/table row
deploy --rename-volume data=rows
serves /data/table row
database empty >compose.yaml
deploy --accept-losses
lacks /data/table
