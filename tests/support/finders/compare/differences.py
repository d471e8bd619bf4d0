"""Compares what Docker and Shoal have shown. Does no I/O."""

import re
from typing import Any, NamedTuple


class Intended(NamedTuple):
    """A difference that is no fault.

    `subject` is its row in docs/compatibility.md. `difference` is the pattern for a line of
    `differences`. It applies only if `case` is found in the case's text, followed by all the lines
    and Docker's errors.
    """

    subject: str
    case: str
    difference: str


_ADD = r"ADD .*\.(tar|\*)|ADD .*\* "
_IMPLIED = r"/(i|j|a|n): Docker: "  # the directories that the generated archives only imply
_REFUSED = r": error: Docker: None; Shoal: .*"
INTENDED = (
    Intended("`COPY --chmod=644`", "--chmod=644", r"Docker: 644 (\S+) directory; Shoal: 755 \1 "),
    Intended("`ADD` of an archive", "ADD .*--chown",
             _IMPLIED + r"(\d+) 0:\d+ directory; Shoal: \2 "),
    Intended("`ADD` of an archive", _ADD, _IMPLIED + r"755 \S+ directory; Shoal: 2755 "),
    Intended("`ADD` of an archive", _ADD, _REFUSED + "cannot overwrite directory"),
    Intended("`COPY --exclude`", "--exclude=/f ", r"/f: Docker: \d+ \S+ b'\w*'; Shoal: None"),
    Intended("`COPY --exclude`", r"--exclude=\*.txt g.txt", r" /x/g.txt: Docker: .*; Shoal: None"),
    Intended("`WORKDIR /a/../b/`", r"WORKDIR \S*(//|\.\.|/\n)",
             r"WorkingDir: Docker: [^;]*(//|/\.\.|\w/;)"),
    Intended("`COPY a b /file`", r"(COPY|ADD) .*[*?].*[^/]\n",
             _REFUSED + "more than one source file"),
    Intended("`COPY` or `ADD` of a directory onto a link in the image",
             "ln -s", "error: Docker: .*cannot copy to non-directory.*; Shoal: None"),
    Intended("`COPY` or `ADD` of a directory onto a link in the image",
             rf"({_ADD})(?s:.*)/[ask]: Docker: \d+ \S+ directory; Shoal: 777 \S+ -> ",
             r"/[askntluvh]: Docker: "),
    Intended("`inspect` of a container", "", r"CgroupnsMode: Docker: host; Shoal: private"),
    Intended("`inspect` of a container", "--privileged|--pid host",
             r"SecurityOpt: Docker: \[.*'label=disable'"),
    Intended("`inspect` of a container", "--mac-address",
             r"MacAddress: Docker: (None|02:00:00:00:00:07); Shoal: (None|02:00:00:00:00:07)"),
    Intended("`inspect` of a container", " rename ", r"bridge.DNSNames: Docker: .*; Shoal: None"),
    Intended("`--uts host`", "--uts host",
             r"(Hostname|env|hosts|DNSNames): Docker: .*ID.*; Shoal: .*m1"),
    Intended("`diff` and `commit`", r" -v | --tmpfs | --volumes-from ",
             r"diff c\d: output: Docker: \[(.*?)(?:, )?'A /m'(?:, )?(.*)\]; Shoal: \[\1(, )?\2\]"),
    Intended("secrets and configs of a task", "--secret|--config",
             r"TASK: mount \S+: Docker: \['ro'\]; Shoal: \['nodev', 'nosuid', 'ro', 'size=\w+'\]"),
    Intended("OOM score of a task", "", r"TASK: oom: Docker: \['0'\]; Shoal: \['300'\]$"),
    Intended("published ports", r" -p | --publish-add ", r"TASK: links: Docker: \['eth0', 'eth1'"),
    Intended("`inspect` of a service", r"--network\S* (bridge|host)",
             r"Networks: Docker: .*Target=ID.*; Shoal: .*Target=(bridge|host)"),
    Intended("`service rollback`", "service update",
             "rollback.*" + _REFUSED + "does not have a previous spec"),
    Intended("`service rollback`", "network rm o1",
             "rollback.*" + _REFUSED + "network .*not found"),
    Intended("what could never start", "container:c", r": container c\d: Docker: 1; Shoal: None"),
    Intended("what could never start", "container:c",
             _REFUSED + "Mode: No such container"),
    Intended("errors", "",
             "Docker: .*is already in use.*; Shoal: .*(No such container|Duplicate|cannot link)"),
    Intended("what could never start", r"--network\S* host", _REFUSED + "host cannot be combined"),
    Intended("a `run` that fails", "OCI runtime create failed(?!.*exec: )",
             r"(exit|ExitCode): Docker: 12[67]; Shoal: 12[58]"),
    Intended("a `run` that fails", "/etc/passwd|cannot attach both|specified multiple times",
             r": (container c\d|volume \w+): Docker: None; Shoal: \d"),
    Intended("a `run` that fails", "Duplicate mount point",
             r": volume \w+: Docker: \d; Shoal: None"),
    Intended("a `run` that fails", "",
             r"error: Docker: .*is specified multiple times.*; Shoal: None"),
    Intended("`inspect` of a container", "",
             r"Networks\.\w+\.(NetworkID|DNSNames): Docker: None; Shoal: (ID|\['ID', .*\])"),
    Intended("`inspect` of a container", "create --name",
             r"^\d+ (re)?start .*\.n\d\.(NetworkID|DNSNames): Docker: .*ID.*; Shoal: None"),
    Intended("`inspect` of a container", "--network none",
             r"none\.\w+ID: Docker: (ID|gone); Shoal: None"),
    Intended("`inspect` of a container", "network disconnect",
             r"Settings.Ports.80/tcp: Docker: (gone|None); Shoal: (empty|gone)"),
    Intended("a `run` that fails", r"[ :=]/etc[ :,]",
             "error: Docker: .*(volume over existing file|passwd is not directory).*; Shoal: None"),
    Intended("`shoal cp` from a container", r"shoal cp c\d:",
             r"HOST/out\S*: Docker: 41777 (\S+); Shoal: 40755 \1"),
    Intended("`inspect` of a service", "-monitor 0s", "Monitor: Docker: 5000000000; Shoal: None"),
    Intended("`inspect` of a network", "--subnet",
             r"IPAM.Config: .* Shoal: \['Gateway=ADDRESS Subnet="),
    Intended("`--ipc none`", "--ipc none",
             r"(file /dev/shm: Docker: None|writable: .*Shoal: .*/dev/shm)"),
    Intended("`--network none`", "--network none", "disconnect .*none" + _REFUSED + "private"),
    Intended("`--ipc none`", r"--ipc none(?s:.*)mounting HOST/f at /dev/shm", ": (error|exit): "),
    Intended("`{{.Service.Labels.k}}`", r"label(-add)? k\b",
             "error: Docker: .*map has no entry for key.*; Shoal: None"),
    Intended("files that serve as mount points", "HOST",
             r": HOST/\S+: Docker: 100755 0:0; Shoal: 100644 0:0"),
    Intended("`inspect` of a container", "", r"bridge.NetworkID: Docker: ID; Shoal: None"),
    Intended("published ports", r" -p | --publish-add ",
             r"TASK: (resolv: Docker: .*ndots:0|hosts: Docker: (?!.*ADDRESS.*; ).*ADDRESS)"),
    Intended("what could never start", ":wrong", r": container c1: Docker: 1; Shoal: None"),
    Intended("names of users and groups", r"[:= ]/etc(/passwd)?[:, ]",
             _REFUSED + "no matching entries"),
    Intended("errors", "^shoal ", r": exit: Docker: (1|125); Shoal: 2$"),
    Intended("errors", "network (dis)?connect",
             r"Docker: .*network n\d not found; Shoal: .*(not|cannot be) connected"),
    Intended("`docker exec` as a user that does not exist", "",
             r"^\d+ exec -u \S*absent .*: exit: Docker: 1; Shoal: 126"),
    Intended("`kill` of a paused container", r" pause (?s:.*) kill -s HUP",
             r"State\.(Paused|Status): |(is|already|not) paused"),
    Intended("`--link`", "--link", _REFUSED + "could not get container for"),
    Intended("`--link`", "not attached to default bridge network",
             r": (container c\d|volume \w+): Docker: \d; Shoal: None"),
    Intended("`--tmpfs /a/../b`", "--tmpfs /m/../n",
             r"(Docker: .*mount /m/../n, flags.*|: container c1: Docker: 1); Shoal: None"),
    Intended("a tmpfs without `mode=`", r"--tmpfs /m(?s:.*)start c",
             r"output: Docker: (.*)'/m 755 (.*); Shoal: \1'/m 1777 \2$"),
    Intended("a tmpfs with `mode=`", "tmpfs-mode=750",
             r"file /m: Docker: \['755 (.*); Shoal: \['750 \1$"),
    Intended("published ports", r"-p (80|\S+::80) .*-p (80|\S+::80) ",
             "error: Docker: .*address already in use.*; Shoal: None"),
    Intended("names of services", "--name S1",
             "error: Docker: .*service s1 not found; Shoal: None"),
    Intended("capabilities in `shoal service`", r"^shoal (?s:.*--cap-.*--cap-)",
             r"ContainerSpec.Capability(Add|Drop): "),
    Intended("`shoal service update`", r"^shoal (?s:.*)--group(-add)? (\w+) (?s:.*)--group-add \2 ",
             r"ContainerSpec.Groups: "),
    Intended("`shoal service update`", r"^shoal (?s:.*)--(secret|config)-add",
             "update.*error: Docker: .*conflicting target.*; Shoal: None"),
    Intended("what could never start", "--privileged", _REFUSED + "Devices: /dev/absent"),
    Intended("`--ulimit nofile=100:200`", "nofile=100:200",
             r"TASK: limits: Docker: (.*)files 200 200(.*); Shoal: \1files 100 200\2$"),
    Intended("`ADD` of an archive", "ADD --chown=nobody",
             _IMPLIED + r"775 0:65534 directory; Shoal: 2775 65534:65534 "),
    Intended("`shoal cp` into a container", r"shoal cp (-a )?HOST(/\.)? c\d:/w/\.",
             r" cp .*error: Docker: .*Could not find the file /w .*; Shoal: None"),
    Intended("`cp` into a tmpfs", r"--tmpfs /m(?s:.*) cp \S* ?HOST\S* c\d:/m",
             r"(diff c\d: output: Docker: .*'A /m/|output: Docker: .*; Shoal: .*'/m/)"),
    Intended("a `run` that fails", "--device /dev/absent", "exit: Docker: 127; Shoal: 125"),
    Intended("what could never start", r"--network\S* host", _REFUSED + "publish none"),
    Intended("`--tmpfs /a/../b`", "--tmpfs /m/../n", _REFUSED + "Duplicate mount point: /n"),
    Intended("what could never start", "container:c", r": volume \w+: Docker: 1; Shoal: None"),
    Intended("a file mounted at `/dev/shm`", "", _REFUSED + "/dev/shm: cannot mount a file onto"),
)  # fmt: skip

# Scripts and SDKs look for these words in errors. Where Docker has them, Shoal must have them.
_MATCHED = re.compile(
    r"(network with name|secret|config|service) [a-z0-9]+ already exists|already exists"
    r"|is already in use|does not have a previous spec|no suitable node"
    r"|(network|service) \w+ not found"
    r"|No such (image|container|network)|no such volume|is not running|is not paused"
    r"|is already paused|is paused|volume is in use|has active endpoints|is not connected"
    r"|port is already allocated|is in use by|must be forced|must force|cannot be forced"
    r"|name conflicts with an existing object|executable file not found|map has no entry for key"
)
_OBJECT = re.compile(r"(container|image|network|volume|service) \S+")


def differences(text: str, docker: dict[str, Any], shoal: dict[str, Any]) -> list[str]:
    """Return the differences that are not intended. Of an error, only the matched words count."""
    found = []
    for step, right in docker.items():
        seen, is_build = shoal[step], step.startswith("build")
        names = [one for one in sorted(right | seen) if right.get(one) != seen.get(one)]
        if ("error" in right) != ("error" in seen):
            parted = ["error"]
        else:
            parted = [one for one in names if _OBJECT.fullmatch(one)]
            words = () if is_build else _MATCHED.finditer(right.get("error", ""))
            if all(match[0] in seen["error"] for match in words):
                names = [one for one in names if one != "error"]
        found += [
            f"{step}: {name}: Docker: {right.get(name)}; Shoal: {seen.get(name)}"
            for name in parted or names
        ]
        if parted and not is_build:
            break  # the next commands meet other objects
    whole = "\n".join([text, *found, *(one.get("error", "") for one in docker.values())])
    allowed = [one.difference for one in INTENDED if re.search(one.case, whole)]
    return [line for line in found if not any(re.search(one, line) for one in allowed)]
