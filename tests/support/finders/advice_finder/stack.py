"""Makes the image, and the compose file of a release."""

import json
from pathlib import Path
from typing import Any

from lab import greedy, images
from tests.support.finders.advice_finder.case import Case

IMAGE = "localhost:5999/advice:1"  # no look-up of this name can leave the lab
NETWORK = "sites"  # one for all but previews: nodes make and remove networks one at a time
# Labels of nodes. They decide where the volumes come to be; then all nodes get both.
EXPOSED, SAFE = "exposed", "safe"


def archive(directory: Path) -> Path:
    programs = {"bin/app": "app.sh", "www/cgi-bin/index.cgi": "page.sh"}
    files = {
        path: images.File(Path(__file__).with_name(source).read_bytes(), 0o755)
        for path, source in programs.items()
    }
    layers = [images.base_layer(), images.layer(files | greedy.programs())]
    return images.archive(directory / "app.tar", IMAGE, layers, {"Entrypoint": ["/bin/app"]})


def compose_file(case: Case, stack: str, release: int, fault: str = "") -> str:
    """Return a release, which changes web and the worker. `fault` is one of `BAD_RELEASES`."""
    variables = {"DB": f"{stack}_db", "RELEASE": str(release), "FAULT": fault}
    db = _service("database", is_safe=case.has("db-safe"))
    db["volumes"] = ["data:/data"]
    web = _service("web", is_safe=case.has("web-safe"))
    web |= {"environment": variables, "depends_on": ["db"], "volumes": ["uploads:/uploads"]}
    web["deploy"]["labels"]["shoal.route"] = f"{stack}.test:8000"
    worker = _service("worker", is_safe=case.has("db-safe"))
    worker |= {"environment": variables | {"FONT": "${FONT:-sans}"}, "depends_on": ["db"]}
    if case.has("fragile") or {"db-pause", "db-crashes"}.intersection(case.troubles):
        worker["environment"]["FRAGILE"] = "yes"
    volumes: dict[str, Any] = {"data": {}, "uploads": {}}
    if case.has("cache"):
        web["volumes"].append("cache:/cache")
        volumes["cache"] = {"labels": {"shoal.backup": "off"}}
    match fault:
        case "undone":
            web["deploy"]["update_config"]["failure_action"] = "rollback"
        case "no-image":
            worker["image"] = f"{IMAGE}-typo"
        case "low-limit":
            worker["deploy"]["resources"] = {"limits": {"memory": "16M"}}
    file = {"services": {"db": db, "web": web, "worker": worker}, "volumes": volumes}
    if not case.has("preview"):
        file["networks"] = {"default": {"external": True, "name": NETWORK}}
    return json.dumps(file)


def _service(program: str, *, is_safe: bool) -> dict[str, Any]:
    deploy = {
        "labels": {"shoal.loss_grace": "1s", "shoal.rebalance": "off"},
        "placement": {"constraints": [f"node.labels.{SAFE if is_safe else EXPOSED}==yes"]},
        "restart_policy": {"delay": "4s"},
        "update_config": {"monitor": "2s"},
    }
    return {"image": IMAGE, "command": [program], "deploy": deploy}
