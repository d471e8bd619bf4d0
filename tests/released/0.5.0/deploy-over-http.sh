# A client that knows nothing of variables can deploy a stack that has some.
. "$(dirname "$0")/../helpers.sh"

app "env_file: .env" >compose.yaml
echo RELEASE=1 >.env
deploy
cat >request.json <<END
{"Stack": {"Name": "$STACK", "Services": [{
    "Name": "${STACK}_app",
    "TaskTemplate": {"ContainerSpec": {
        "Image": "busybox", "Env": ["RELEASE=2"], "StopSignal": "SIGKILL",
        "Args": ["sh", "-c", "env >/tmp/env; exec httpd -f -p 8001 -h /"]
    }},
    "EndpointSpec": {"Ports": [{"PublishedPort": $PORT, "TargetPort": 8001}]}
}]}}
END
curl -sS --fail-with-body --unix-socket "${DOCKER_HOST#unix://}" -H 'Content-Type: application/json' \
    -d @request.json "http://localhost/shoal/stacks/$STACK/deployments"
runs_with RELEASE 2
