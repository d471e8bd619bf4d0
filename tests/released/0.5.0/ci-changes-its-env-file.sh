# Each job of CI has a new directory, and writes its own .env. A key of `env set` stays.
. "$(dirname "$0")/../helpers.sh"

add_role ci deploy
job() (
    mkdir "job$1"
    cd "job$1"
    app "env_file: .env" >compose.yaml
    printf 'RELEASE=%s\nKEY=old\n' "$1" >.env
    as ci deploy
)
job 1
job 2
runs_with RELEASE 2
shoal stack env set "$STACK" KEY=rotated
job 3
runs_with RELEASE 3
runs_with KEY rotated
