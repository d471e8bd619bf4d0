# `x-shoal` is an extension like any other, and may hold an anchor.
. "$(dirname "$0")/../helpers.sh"

{
    echo "x-shoal: &common"
    echo "  environment: {FROM: anchor}"
    app "<<: *common"
} >compose.yaml
deploy
runs_with FROM anchor
