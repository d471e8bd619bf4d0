# A job deploys another user's checkout, sets a variable, and removes the stack on a terminal.
. "$(dirname "$0")/../helpers.sh"

app "env_file: app.env" "volumes: [./app.conf:/app.conf:ro, data:/data]" >compose.yaml
echo "volumes: {data: {}}" >>compose.yaml
echo committed >app.conf
echo COLOR=blue >app.env
echo FEATURE=off >.env
commit
chown -R 1001 .
export GIT_CONFIG_NOSYSTEM=1
exits 128 git status
deploy
serves /app.conf committed

shoal stack env set --resolve-image never "$STACK" FEATURE=on
runs_with FEATURE on

python3 -Ic 'import os, subprocess, sys
_, tty = os.openpty()
subprocess.run(sys.argv[1:], stdin=tty, stdout=tty, stderr=tty, timeout=120, check=True)
' shoal stack rm --volumes --force "$STACK"
exits 1 shoal stack services "$STACK"
