# A volume's name may have the release in it. The old volume stays.
. "$(dirname "$0")/../helpers.sh"

{
    app "volumes: [static:/static]"
    echo "volumes: {static: {name: '$STACK-static-\${RELEASE}'}}"
} >compose.yaml
(export RELEASE=1 && deploy)
inside app 'echo 1 >/static/file'
(export RELEASE=2 && deploy)
lacks /static/file
shoal stack rollback "$STACK"
serves /static/file 1
