# CI builds ./dist outside of git, with new names in each job.
. "$(dirname "$0")/../helpers.sh"

add_role ci deploy
mkdir origin
(
    cd origin
    app "volumes: [./dist:/www:ro]" >compose.yaml
    echo dist >.gitignore
    commit
)
job() (
    git clone -q origin "job$1"
    cd "job$1"
    mkdir dist
    echo "$1" | tee dist/index.html >"dist/app-$1.js"
    as ci deploy --path ./dist=copy
)
job 1
job 2
serves /www/app-2.js 2
lacks /www/app-1.js
as ci shoal stack rollback "$STACK"
serves /www/app-1.js 1
serves /www/index.html 1
