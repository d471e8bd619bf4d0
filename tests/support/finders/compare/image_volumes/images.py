"""Makes the images of cases. Their files have one size and time, so only contents differ."""

from collections.abc import Iterable
from pathlib import Path

from lab import images
from tests.support.finders.compare.image_volumes import cases
from tests.support.finders.compare.image_volumes.cases import BROKEN_BUILD, Case, image_name
from tests.support.finders.compare.image_volumes.shop.layers import Layers

PROGRAM = Path(__file__).with_name("program.sh").read_bytes()


def archive(batch: Iterable[Case], directory: Path) -> Path:
    """Write each image that a case of `batch` needs. Raises LabError."""
    needed = {}
    for case in batch:
        for step in case.steps:
            build = BROKEN_BUILD if step.action == "failed release" else step.version.build
            needed[image_name(case, build)] = case, build
    shops = Layers(directory)
    base, libraries = images.base_layer(), shops.libraries()
    config = {"Volumes": {"/data": {}}}
    contents: dict[str, images.Image] = {}
    for name, (case, build) in needed.items():
        if case.shop:
            contents[name] = [base, libraries, shops.release(case.shop, build)], config
        else:
            contents[name] = [base, _layer(case, build)], {"Entrypoint": ["/bin/program"], **config}
    return images.archive_all(directory / "images.tar", contents)


def _layer(case: Case, build: int) -> bytes:
    paths = ["build"]
    files = {
        "bin/program": images.File(PROGRAM, 0o755),
        "header": images.File(_header(case, build)),
    }
    if case.content == "code":
        # The broken build lacks the page, so visitors notice if its files reach the old task.
        files["www/index.html"] = images.File(link="/data/index.php")
        paths.append("data/typo.php" if build == BROKEN_BUILD else "data/index.php")
    else:
        paths.append("www/index.html")
    if case.content in cases.WITH_FILES:
        paths += ["data/changing.yml", "data/deep/changing.yml", f"data/only-{build}/file.yml"]
        files["data/constant.yml"] = images.File(b"build 0\n")
    if case.content == "stray script" and build == 2:
        paths.append("data/deep/view.php")
    if case.content == "filled at start":
        paths.append("source.php")
    if build == BROKEN_BUILD:
        paths.append("broken")
    files |= dict.fromkeys(paths, images.File(f"build {build}\n".encode()))
    return images.layer(files, ("conf.d", "data", "own"))


def _header(case: Case, build: int) -> bytes:
    """Return the start of each file that the program writes."""
    if case.kind != "redis":
        return b""
    version = cases.REDIS_VERSIONS[build].encode()
    return b"REDIS%04d\xfa\x09redis-ver\x05%s\n" % (cases.DUMP_FORMATS[build], version)
