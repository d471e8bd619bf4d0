# When --timeout passes, the exit code is 1.
. "$(dirname "$0")/../helpers.sh"

app "healthcheck: {test: 'false', interval: 1s, start_period: 1h}" >compose.yaml
exits 1 deploy --timeout 3s
