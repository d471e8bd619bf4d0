"""Makes a Dockerfile, its context and a change for a rebuild from a seed. Does no I/O.

All names come from a few short lists, so that the instructions meet each other's files.
"""

import re
from random import Random
from typing import Any

# Path -> "MODE TEXT" for a file, "MODE/" for a directory, "-> TARGET" for a symbolic link,
# "=> PATH" for a hard link, "tar NAME" for one of the ARCHIVES, or "" for nothing.
CONTEXT = {
    "f": "644 f", "g.txt": "600 g", "x.sh": "4755 x", "a b": "664 ab", "[i].js": "644 i",
    "d": "750/", "d/a.txt": "644 a", "d/f": "755 df", "d/.h": "640 h", "d/s": "2775/",
    "d/s/b.txt": "444 b", "d/s/c.md": "644 c", "d/l": "-> ../f", "d/z": "=> d/a.txt", "e": "1777/",
    "o": "755/", "o/s": "700/", "o/s/n": "644 n", "o/a": "755/", "o/a/f": "644 oaf",
    "o/k": "755/", "o/k/f": "644 okf", "lf": "-> f", "ld": "-> d", "la": "-> /d/s",
    "o/no": "-> nowhere", "t.tar": "tar plain", "u.tar": "tar links",
}  # fmt: skip
ARCHIVES = {
    "plain": {"s": "750/", "s/t": "640 t", "s/l": "-> t", "i/j/k": "4711 k", "f": "600 tf"},
    "links": {".": "700/", "a/u": "644 u", "h": "=> a/u", "k": "2770/", "k/n/v": "644 v"},
}
_WORDS = {
    "source": [
        "f", "g.txt", "x.sh", "d", "d/", "d/.", "./d/s", "d/a.txt", "d/l", "e", "o", "o/s", "lf",
        "ld", "ld/", "ld/s", "la", ".", "/f", "../f", "d/../f", "t.tar", "u.tar", "<pattern>",
        "<pattern>", "<pattern>", "<pattern>",
    ],
    "pattern": [
        "*.txt", "d/*", "d/*.txt", "*/s", "*/*/*.txt", "?", "[fg]*", "l?", "no*", "d/no*", "t.*",
        "[[]i].js", "ld/*.txt", "o/*", "d/**/*.md", "*",
    ],
    "directory": [
        "/a", "/a/s", "/a/n/m", "/k", "/k/n", "/s", "/tmp", "a", "n", "../s", "/a/../k", "/k//m/",
        "n/..", "/w$B", '"/q r"',
    ],
    "target": ["<directory>/"] * 6 + ["<directory>", "/", ".", "./", "/a/.", "/a/f", "/y", "/k/y"],
    "place": ["/a", "/k", "/s", "/a/s", "/a/f", "/y", "/a/n"],
    "owner": ["7", "7:8", "0:50", "root", "nobody", "nobody:8", "${N:-9}", "7:root", "08"],
    "mode": ["644", "700", "777", "0750", "2775", "4755", "1777", "u+x", "go-rwx", "a=rX,u+w"],
    "flag": [""] * 5 + ["--chown=<owner> "] * 2 + ["--chmod=<mode> "] * 2 + [
        "--chown=<owner> --chmod=<mode> ", "--link ", "--link --chown=7:8 ",
    ],
    "ignored": ["*.txt", "**/*.txt", "s", "d/s", "*/s", "**/f", "d/*", "**/.*", "o", "l?", "/f"],
    "rule": ["<ignored>", "<ignored>", "!d/s/b.txt", "!**/f", "!d", " e/ ", "# f"],
    "name": ["A", "B", "C"],
    "text": [
        "v", "a.b.c", "/p/q", "$<name>", "${<name>}x", "${<name>:-<text>}", "${<name>:+<text>}",
        "${<name>-u}", "${<name>+w}", "${<name>#*.}", "${<name>%%.*}", "${<name>/./_}", "\\$A",
        "${<name>##*/}", "${<name>//b/<text>}", "'$A b'", '"$B c"', '"q\\"r"', "a\\ b", '""', "é",
        "a\\\\b", "$$", "a=b", "#c", "$PATH", "$TARGETOS", "<text><text>", "$1", "'a\\b'",
    ],
    "command": ['["a", "b c"]', "a  $A 'b'", "[]", '["a", 1]', "['a']", '[""]', "a \\\n  b"],
    "shell": [
        "mkdir -p <place>", "mkdir -p <place> && chmod 2775 <place>", "rm -rf <place>",
        "mkdir -p /a/s && chown -R 5:50 /a && chmod 2770 /a", "rm -rf /a; mkdir /a; echo r >/a/r",
        "ln -s <directory> <place>", "ln -s a /k", "echo w ><place>", "chmod -R g+w /a",
        "mv <place> <place>", "ln /a/f /tmp/h", "mkfifo /tmp/p", "chown 3 <place>",
        "(id -u; id -G; pwd; umask; echo $HOME $A,$B,$C) >/tmp/w$(id -u)",
    ],
    "mount": [
        "type=bind,source=<source>", "type=bind,rw", "type=tmpfs", "type=cache,uid=7,mode=0700",
        "type=cache", "type=bind,from=first,source=/a",
    ],
    "files": [
        *["COPY <flag><source> <target>"] * 6, "COPY <flag><source> <source> <directory>/",
        *["ADD <flag><archive> <target>"] * 2, "ADD <flag><source> <target>",
        'COPY <flag>["a b", "<target>"]', "COPY <flag><<E <target>\n<text> <text>\nE",
        'COPY <<-"E" /h\n\t<text>\nE', *["WORKDIR <directory>"] * 2,
        *["RUN <shell>; true"] * 4, "RUN <<E\n<shell>\ntrue\nE", "USER <owner>",
        "COPY --exclude=<ignored> <tree> <target>", "COPY --exclude=*.txt g.txt f /x/",
        *["COPY --from=first <flag><built> <target>"] * 3,
        "RUN --mount=<mount>,target=/m stat -c '%n %a %u:%g' /m /m/* >/tmp/m$(id -u); true",
    ],
    "tree": ["d", "d/", "o", ".", "d/."],
    "archive": ["t.tar", "u.tar"],
    "built": ["/a", "/a/", "a/s", "/a/*", "/a/l", "/a/f", "/a/*.txt", "/a/z", "/tmp", "/a/no*"],
    "setting": [
        "ENV <name>=<text>", "ENV <name>=<text> <name>=<text>", "ENV <name> <text> <text>",
        "ARG <name>", "ARG <name>=<text>", "ARG <name>=<text> <name>=<text>",
        "ARG <name> <name>=<text>",
        "LABEL l<name>=<text>", 'LABEL "k $A"=<text> m=<text>', "CMD <command>",
        "ENTRYPOINT <command>", "EXPOSE <port> <port>", "VOLUME /v/$A", 'VOLUME ["/v/w/", "/v/x"]',
        "STOPSIGNAL <signal>", 'SHELL ["/bin/sh", "-xc"]', "HEALTHCHECK NONE", "MAINTAINER <text>",
        "HEALTHCHECK <period>CMD a b", 'HEALTHCHECK <period>CMD ["a"]', "ONBUILD ENV C=<text>",
        "ONBUILD COPY f <directory>/",
    ],
    "port": ["80", "53/udp", "80/TCP", "70-72", "${N:-81}", "8:80", "9/sctp", "82/", "[::1]:8:83"],
    "signal": ["9", "SIGINT", "term", "SIGRTMIN+3"],
    "period": ["", "--interval=1m30s ", "--retries=2 --timeout=0s ", "--start-period=1.5s "],
    "changed": ["f", "g.txt", "d/f", "d/s/b.txt", "d/new.txt", "o/s/n", "d/l", "lf", "e/n"],
    "change": ["644 other", "700 f", "755/", "-> g.txt", "-> /d/f", ""],
}  # fmt: skip


def generate(seed: int) -> dict[str, Any]:
    """Return a case. Each of its `builds` has the changes to the context since the one before."""
    random = Random(seed)

    def filled(text: str) -> str:
        return re.sub(r"<([a-z]+)>", lambda kind: filled(random.choice(_WORDS[kind[1]])), text)

    def steps(most: int) -> list[str]:
        kinds = random.choices(["<files>", "<setting>"], [3, 2], k=random.randint(1, most))
        return [filled(kind) for kind in kinds]

    first = ["ARG A=<text>", "FROM box:1 AS first", "COPY --chown=4:5 d /a"]
    lines = [*map(filled, first), *(line for line in steps(3) if "from=first" not in line)]
    lines += [random.choice(["FROM first", "FROM first", "FROM box:1"]), *steps(12)]
    lines.append('LABEL variables="$A,$B,$C"')
    ignore = {".dockerignore": filled("644 <rule>\n<rule>")} if random.random() < 0.25 else {}
    change = {filled("<changed>"): filled("<change>") for _ in range(3)}
    return {
        "lines": lines,
        "options": random.choice([[], [], ["--build-arg=A=g.h"], ["--build-arg=B="]]),
        "builds": [ignore, change] if random.random() < 0.3 else [ignore],
        "client": random.choice(["shoal", "shoal", "docker"]),
    }
