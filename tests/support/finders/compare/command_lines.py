"""Makes command lines from a seed: flags of `run`, sequences of commands, services. Does no I/O.

All names come from a few short lists, so that the commands meet each other's objects.
`commands.py` replaces the words PROBE, FILES, IDLE and HOST, and carries out the line TASK.
"""

import re
from random import Random
from typing import Any

_SHARED = {
    "env": ["A=1", "A=", "A=b=c", "B='x y'", "PATH=/bin", "HOME=/h", "HOSTNAME=e", "a.b=é"],
    "label": ["k=v", "k=", "k", "l=a=b", "'m=x y'"],
    "user": ["7", "7:8", "nobody", "nobody:8", "root", "0:50", "absent", "7:absent", ":8", "65534"],
    "place": ["/m", "/m/", "/m/n", "/etc", "/tmp", "/root", "/m/../n", "/etc/passwd", "/dev/shm"],
    "directory": ["/", "/w", "/w/x/", "/tmp", "/m", "/m/w", "/etc/passwd"],
    "cap": ["ALL", "NET_ADMIN", "chown", "CAP_SYS_TIME", "NET_RAW", "MKNOD", "SETUID"],
    "ulimit": ["nofile=100", "nofile=100:200", "core=0", "nproc=500", "stack=1000000", "core=-1"],
    "sysctl": ["net.core.somaxconn=77", "net.ipv4.ip_unprivileged_port_start=99", "net.no=1"],
    "host": ["h:10.1.1.1", "h:10.1.1.2", "g:::1", "localhost:10.1.1.3"],
    "size": ["32m", "64M", "1g", "33554433"],
    "time": ["0s", "1s", "1m30s", "1.5s", "1h"],
    "mount": [
        "type=volume,src=v1,dst=<place>", "src=v2,dst=<place>,ro", "dst=<place>",
        "src=v1,dst=<place>,volume-nocopy", "src=v2,dst=<place>,volume-label=k=v",
        "type=tmpfs,dst=<place>", "type=tmpfs,dst=/m,tmpfs-size=1m,tmpfs-mode=750",
        "type=tmpfs,dst=<place>,ro", "type=bind,src=HOST,dst=<place>",
        "type=bind,src=HOST/f,dst=<place>,readonly", "type=bind,src=HOST/no,dst=/m",
        "type=bind,src=HOST,dst=/m,bind-propagation=rprivate",
    ],
    "both": [
        "-e <env>", "-e <env>", "-u <user>", "-w <directory>", "--hostname <hostname>",
        "--cap-add <cap>", "--cap-drop <cap>", "--ulimit <ulimit>", "--sysctl <sysctl>",
        "--mount <mount>", "--mount <mount>", "--read-only", "--dns-search <domain>",
        "--dns-option <option>", "--dns 127.0.0.9", "--stop-signal <signal>", "--label <label>",
        "--health-cmd true --health-interval 1h", "--no-healthcheck", "--health-retries 2",
        "--health-timeout <time>", "--oom-score-adj 300", "--log-driver <driver>",
        "--log-driver json-file --log-opt <log>", "-t",
    ],
    "hostname": ["h", "h.example", "H_1"],
    "domain": ["a.test", "b.test", "."],
    "option": ["ndots:2", "timeout:1", "rotate"],
    "signal": ["9", "SIGINT", "term", "KILL"],
    "driver": ["none", "local", "json-file"],
    "log": ["max-size=1m", "max-size=1m --log-opt max-file=2", "mode=non-blocking", "tag=t"],
    "group": ["50", "root", "7", "absent"],
    "limit": [
        "--memory <size> --memory-swap 2g", "--cpus 0.5", "--cpu-shares 200", "--pids-limit 50",
        "--pids-limit -1", "--cpu-quota 20000", "--cpu-period 50000", "--cpuset-cpus 0",
        "--memory-reservation 16m", "--restart <restart>",
    ],
    "restart": ["no", "on-failure", "on-failure:2"],
}  # fmt: skip
_RUN = _SHARED | {
    "flag": [
        *["<both>"] * 22, *["<limit>"] * 4, *["-v <volume>"] * 5, "--tmpfs <place><tmpfs>",
        "--tmpfs <place><tmpfs>", "--group-add <group>", "--add-host <host>", "-m <size>",
        "--domainname d.test", "--network <network>", "--network <network>", "-p <port>",
        "-p <port>", "-P", "--expose <exposed>", "--shm-size <size>", "--ipc <ipc>", "--uts host",
        "--security-opt <security>", "--device <device>", "--entrypoint <entrypoint>", "-i", "--rm",
        "--network-alias al", "--mac-address 02:00:00:00:00:07", "--stop-timeout 3", "--privileged",
        "--memory-swappiness 10", "--annotation k=v", "--cgroupns host", "-e A", "--pid host",
    ],
    "volume": [
        "<place>", "v1:<place>", "v1:<place>:ro", "v2:<place>:nocopy", "HOST:<place>",
        "HOST:<place>:ro", "HOST/f:<place>", "HOST/new:<place>", "HOST:/m:z", "v1:/m:ro,rw", "v1:m",
    ],
    "tmpfs": ["", "", ":ro", ":exec", ":size=1m,uid=7", ":suid,dev", ":noatime", ":wrong",
              ":ro,rw", ":exec,noexec,relatime"],
    "network": ["none", "host", "bridge", "n1", "n1", "name=n1,alias=x", "absent"],
    "port": [
        "8080:80", "127.0.0.1:8080:80", "127.0.0.1::80", "80", "8081:53/udp", "8080-8081:80-81",
        "8082:80", "127.0.0.2:8080:81",
    ],
    "exposed": ["80", "53/udp", "70-72"],
    "ipc": ["none", "private", "shareable"],
    "security": ["no-new-privileges", "no-new-privileges=false", "seccomp=unconfined",
                 "systempaths=unconfined", "label=disable"],
    "device": ["/dev/null:/dev/n", "/dev/zero:/dev/z:r", "/dev/absent", "/dev/full:/d/f:rw"],
    "entrypoint": ["env", "''", "absent", "/etc/passwd", "/etc"],
}  # fmt: skip
_SEQUENCE = _SHARED | {
    "c": ["c1", "c1", "c2"], "n": ["n1", "n1", "n1", "n2", "bridge", "bridge", "none"],
    "v": ["v1", "v2"], "d": ["1", "2", "2"],
    "i": ["im:1", "im:2", "im"], "image": ["box:1"] * 4 + ["<i>"], "f": ["", "-f "],
    "new": ["--name <c> --stop-timeout 0 <with><with><image>"],
    "with": [
        "", "", "", "--network <n> ", "-v <v>:/m ", "-v /m ", "--rm ", "-p 127.0.0.1:8080:80 ",
        "--label <label> ", "--volumes-from <c> ", "--network container:<c> ", "-u 7 ",
        "--read-only ", "-e <env> ", "-w /w ", "--pid container:<c> ", "--restart always ",
        "--link <c>:al ", "--network n1 --network-alias al ", "-v <v>:/etc ", "--tmpfs /m ",
    ],
    "file": ["/f", "/m/f", "/etc/passwd", "/tmp", "/m", "/d/", "/d/e/f", "/w/."],
    "shell": [
        "echo a ><file>", "rm -r <file>", "mkdir -p <file>", "cat <file>", "ln -s /etc <file>",
        "chmod 700 <file>", "id; pwd; echo $A $HOME", "exit 7", "stat -c %a:%u:%F <file>",
        "ping -c1 -W2 <peer> >/dev/null 2>&1", "chown -R 7:8 <file>", "mv /etc/group <file>",
    ],
    "line": [
        *["run -d <new> sleep 1000"] * 3, "create <new> sleep 1000", "run <new> sh -c '<shell>'",
        "start <c>", "start <c>", "stop <c>", "restart <c>", "kill <c>", "kill -s HUP <c>",
        "kill -s TERM <c>",
        "pause <c>", "unpause <c>", "rm <f><c>", "rm -v <f><c>", "rename <c> <c>", "rename <c> c3",
        *["exec <as><c> sh -c '<shell>'"] * 4, "exec <c> /etc", "logs <c>", "logs --tail 1 <c>",
        "port <c>", "port <c> 80", "diff <c>", "update <limit> <c>", "cp HOST/f <c>:<file>",
        "cp <a>HOST<dot> <c>:<file>", "cp <c>:<file> HOST/out", "commit <change><c> <i>",
        "tag <image> <i>", "rmi <f><i>", "network create -d bridge <kind>n<d>", "network rm <f><n>",
        *["network connect <alias><n> <c>", "network disconnect <f><n> <c>"] * 2,
        "volume create <v>", "volume create --label <label> <v>", "volume rm <f><v>",
        "container prune -f", "volume prune -f", "volume prune -af", "network prune -f",
        "image prune -f", *["ps -a --filter <filter> --format {{.Names}}"] * 2,
        "volume ls -q --filter dangling=true", "images --format {{.Repository}}:{{.Tag}} <i>",
    ],
    "peer": ["c1", "c2", "al"],
    "as": ["", "", "-u <user> ", "-w /tmp ", "-e <env> "], "a": ["", "-a "], "dot": ["", "/."],
    "change": ["", "", "-c 'ENV A=2' ", "-c 'CMD a' ", "-c 'USER 7' -m text ", "-c 'EXPOSE 81' ",
               "-c 'VOLUME /d' ", "-c 'WORKDIR /d/e' ", "-c 'LABEL k=i' "],
    "kind": ["", "--internal ", "--label k=v ", "--subnet 10.77.0.0/24 "],
    "alias": ["", "", "--alias al ", "--ip 10.77.0.9 "],
    "filter": [
        "status=exited", "status=paused", "status=created", "exited=137", "exited=0", "name=^c1$",
        "label=k", "label=k=v", "network=<n>", "volume=<v>", "volume=/m", "ancestor=<image>",
        "before=<c>", "since=<c>", "publish=8080", "expose=80", "health=none",
    ],
}  # fmt: skip
_SERVICE = _SHARED | {
    "flag": [
        *["<both>"] * 10, *["<set>"] * 10, "--group <group>", "--host <host>", "--network <net>",
        "--secret <secret>", "--config <config>", "-p <port>", "--constraint <constraint>",
        "--container-label <label>", "--placement-pref spread=node.labels.z", "-e <template>",
    ],
    "set": [
        "--limit-memory <size>", "--reserve-memory <size>", "--limit-cpu 0.5", "--limit-pids 50",
        "--reserve-cpu <cpu>", "--restart-condition <condition>", "--restart-delay <time>",
        "--restart-max-attempts 2", "--restart-window <time>", "--stop-grace-period <time>",
        "--<way>-delay <time>", "--<way>-parallelism <count>", "--<way>-order <order>",
        "--<way>-failure-action <action>", "--<way>-monitor <time>", "--endpoint-mode <mode>",
        "--<way>-max-failure-ratio 0.5", "--replicas-max-per-node <count>", "--hostname <name>",
    ],
    "change": [
        *["<set>"] * 8, "--env-add <env>", "--env-rm A", "--label-add <label>", "--label-rm k",
        "--mount-add <mount>", "--mount-rm /m", "--publish-add <port>", "--publish-rm 80",
        "--secret-add <secret>", "--secret-rm x1", "--config-add <config>", "--config-rm f1",
        "--network-add <net>", "--network-rm o1", "--constraint-add <constraint>", "--force",
        "--constraint-rm node.role==manager", "--host-add <host>", "--host-rm h", "-u <user>",
        "--cap-add <cap>", "--cap-drop <cap>", "--ulimit-add <ulimit>", "--ulimit-rm nofile",
        "--group-add <group>", "--group-rm 50", "--sysctl-add <sysctl>", "--read-only=false",
        "--dns-search-add <domain>", "--container-label-add <label>", "--no-healthcheck",
        "--health-retries 3", "-w <directory>", "--env-add <template>", "--log-driver <driver>",
    ],
    "line": [
        *["service update -d <change> <change> s1", "service update -d <change> s1"] * 3,
        "service rollback -d s1", "service update -d --rollback s1", "secret rm x1", "config rm f1",
        "service create -d --no-resolve-image --replicas 0 --name <s> <flag> box:1",
        "network rm o1", "secret create x1 HOST/f", "config create f1 HOST/f", "service rm s2",
        "network create -d overlay o1",
    ],
    "s": ["s1", "s2", "s2", "S1", "s.2"], "way": ["update", "rollback"], "count": ["0", "1", "3"],
    "cpu": ["0.1", "0.75"], "condition": ["none", "on-failure", "any"], "mode": ["vip", "dnsrr"],
    "order": ["start-first", "stop-first"], "action": ["pause", "continue", "rollback"],
    "net": ["o1", "o1", "name=o1,alias=al", "host", "bridge", "absent"],
    "secret": ["x1", "src=x1,target=t", "src=x1,target=/m/t,uid=7,gid=8,mode=0440", "absent"],
    "config": ["f1", "src=f1,target=/etc/t", "src=f1,target=t,uid=7,mode=0600"],
    "port": ["8080:80", "80", "8080:81", "8080:80/udp", "mode=host,target=80,published=8081"],
    "constraint": ["node.role==manager", "'node.role != worker'", "node.labels.a==b",
                   "node.hostname==M1", "node.platform.os==linux", "node.role"],
    "template": ["T={{.Service.Name}}.{{.Task.Slot}}", "T={{.Node.Hostname}}", "T={{.No}}",
                 "T={{.Service.Labels.k}}", "'T={{index .Service.Labels \"k\"}}'", "T={{"],
    "name": ["h", "{{.Service.Name}}-{{.Task.Slot}}"],
}  # fmt: skip
_NEEDS = {
    "n1": "network create -d bridge n1",
    "o1": "network create -d overlay o1",
    "x1": "secret create x1 HOST/f",
    "f1": "config create f1 HOST/f",
}


def run(seed: int) -> dict[str, Any]:
    """Return a case that starts one container with a few flags, and looks around in it."""
    random = Random(seed)
    flags = "<flag> " * random.randint(1, 6)
    return _case(random, _RUN, [f"run --name c1 {flags}box:1 PROBE"])


def sequence(seed: int) -> dict[str, Any]:
    """Return a case with commands for containers, images, networks and volumes."""
    random = Random(seed)
    first = "run -d --name c1 --stop-timeout 0 <with>box:1 sleep 1000"
    second = random.choice([[], [first.replace("c1", "c2").replace("<with>", "<with><with>")]])
    lines = [first, *second, *["<line>"] * random.randint(4, 12), "exec -u 0 <c> FILES"]
    return _case(random, _SEQUENCE, lines)


def service(seed: int) -> dict[str, Any]:
    """Return a case that creates and changes a service, and may then look into a task."""
    random = Random(seed)
    flags = "<flag> " * random.randint(1, 6)
    first = f"service create -d --no-resolve-image --replicas 0 --name s1 {flags}box:1 IDLE"
    last = random.choice([[], ["service scale -d s1=1", "TASK"]])
    return _case(random, _SERVICE, [first, *["<line>"] * random.randint(0, 4), *last])


def _case(random: Random, words: dict[str, list[str]], lines: list[str]) -> dict[str, Any]:
    def filled(text: str) -> str:
        return re.sub(r"<([a-z]+)>", lambda kind: filled(random.choice(words[kind[1]])), text)

    lines = [filled(line) for line in lines]
    # Docker hangs over a link to a container that shares its own namespace.
    lines = [re.sub(r"(--name (c\d) .*)--\w+ container:\2 ", r"\1", line) for line in lines]
    # A command that ends and is always restarted would never come to rest.
    lines = [line.replace("--restart always ", "") if "sh -c" in line else line for line in lines]
    # Docker can roll back to a removed network, and then never starts the task.
    if "TASK" in lines and any("rollback" in line for line in lines):
        lines = [line for line in lines if line != "network rm o1"]
    needed = [line for name, line in _NEEDS.items() if any(name in one for one in lines)]
    return {"lines": needed + lines, "client": random.choice(["shoal", "docker"])}
