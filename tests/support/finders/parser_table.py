"""Lists Shoal's own parsers of what users, images, registries and other nodes send."""

import datetime as dt
import functools
import gzip
import io
import random
import ssl
import tarfile
import tempfile
from pathlib import Path

import click
import msgspec

from cli.backups import recovery_kit
from cli.client import ssh
from cli.client.errors import CliError
from cli.flags import container_create, flag_types, swarm_settings
from cli.output import logs
from common import config, generic_resources
from common.compose import decode_text, env_files, project, stack_spec
from common.compose.error_collector import ComposeProblems
from common.crypto import der
from common.crypto.encryption import DataKey
from common.docker import (
    detach_keys,
    dockerignore,
    go_template,
    image_reference,
    list_filters,
    value_syntax,
)
from common.errors import ShoalError
from common.model import route_label, task_template
from common.model.container import ContainerCreate, HostConfig, LogConfig
from common.model.node import NodeDescription
from common.model.service import ServiceSpec
from common.protocol import dispatcher
from common.state_backups import backup_file, backup_key
from common.wire import protobuf, rpc
from manager.acme import dns_lookup
from manager.allocator import ipam
from manager.ca import join_tokens
from manager.raft import keyring, wal
from manager.raft import message as raft
from manager.specs import constraint, cron, extensions
from node.api.server import params
from node.buildkit import frontend_attrs
from node.buildkit import messages as buildkit
from node.host import address
from tests.support import dns_wire
from tests.support.finders.dockerfile_plan import carry_out
from tests.support.finders.fuzz import Parser
from tests.support.finders.inner_parsers import INNER_PARSERS
from tests.support.request_bodies import parse_json
from worker import signals
from worker.builder import chmod_flag, git_source
from worker.dockerfile import shell_lexer
from worker.engine.config import container_settings, cpuset, devices, mount_points
from worker.engine.logs import driver_options
from worker.images.registry import auth, registry_client
from worker.images.store import manifest
from worker.images.tar import tar_reader
from worker.network.dns import message as dns
from worker.network.dns.resolv_conf import parse_resolv_conf
from worker.runtime import user_lookup
from worker.runtime.seccomp import profile
from worker.volumes import local_driver_options
from worker.volumes.transfer import stream_format

VALUE = (ShoalError, ValueError)  # these parsers document ValueError, which their callers convert
FLAG = (ShoalError, click.ClickException, CliError)
TAR = (ShoalError, tarfile.TarError)
NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
DIGEST = "sha256:" + "1f" * 32

DOCKERFILE = """\
# escape=\\
ARG BASE=box:1 V=${BASE#*:}
FROM --platform=$BUILDPLATFORM ${BASE:-a} AS one
RUN --mount=type=cache,target=/c --network=none a \\
  b
COPY --chmod=644 <<-EOF /f
\ttext
EOF
FROM one
ENV A="x $B" C='y'
HEALTHCHECK --interval=1m30s --retries=3 CMD ["a", "b"]
EXPOSE 80 8000-8002/udp
ONBUILD ADD --link a b
STOPSIGNAL 15
"""
COMPOSE = """\
x-a: &a {image: "web:${TAG:-1}", ports: ["80:80/tcp"]}
services:
  web:
    <<: *a
    command: run "a b"
    volumes: [data:/d:ro]
    healthcheck: {test: a, interval: 1m30s}
    deploy: {replicas: 2, resources: {limits: {memory: 64m, cpus: 0.5}}}
volumes: {data: }
"""
SECCOMP = """{"defaultAction":"SCMP_ACT_ERRNO","defaultErrnoRet":1,"architectures":
["SCMP_ARCH_X86"],"syscalls":[{"names":["socket","read"],"action":"SCMP_ACT_ALLOW","args":[{"index"
:0,"value":2,"op":"SCMP_CMP_EQ"}],"includes":{"minKernel":"4.8"}}]}"""
MANIFEST = f"""{{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json",
"config":{{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"{DIGEST}","size":7}},
"layers":[{{"mediaType":"application/vnd.oci.image.layer.v1.tar+gzip","digest":"{DIGEST}",
"size":9}}]}}"""
IMAGE = f"""{{"architecture":"amd64","os":"linux","config":{{"Env":["A=b"],"Cmd":["sh"]}},
"rootfs":{{"type":"layers","diff_ids":["{DIGEST}"]}}}}"""
# only the outline of a certificate: version, four fields, subject, key
CERTIFICATE = bytes.fromhex("3015 3013 a003020102 020101 3000 3000 3000 300105 3000")
KEY_TEXT = backup_key.new_backup_key(random.Random(1))
KIT = f"""\
SHOAL_KIT_FORMAT=1
RESTIC_REPOSITORY=/srv
RESTIC_PASSWORD='a b'"'"
SHOAL_BACKUP_KEY={KEY_TEXT}
"""
KEY: DataKey = backup_key.parse_backup_key(KEY_TEXT)
WAL = wal.RecordWriter().encode([wal.Record(wal.RecordKind.ENTRY, 1, n, b"\0data") for n in (1, 2)])
ENTRY = raft.Entry(1, 2, raft.EntryKind(0), b"x")
RAFT = raft.encode("a", "a:1", raft.Append("a", "b", 2, 0, 0, 0, (ENTRY,)))
HELLO = dispatcher.Hello(description=NodeDescription(hostname="a"), address="a")
FROM_AGENT, TO_AGENT = map(dispatcher.encode, (HELLO, dispatcher.StatusStored(number=1)))


def _compose(data: bytes) -> object:
    def read(path: Path) -> bytes:
        if path.name != "c.yaml":
            raise FileNotFoundError(2, "No such file or directory")
        return data

    request = project.LoadOptions(directory=Path("/nowhere"), files=(Path("c.yaml"),))
    return stack_spec.convert_stack(project.load_project(request, {}, read), "s")


def _tar(kind: int) -> bytes:
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", format=kind) as tar:
        member = tarfile.TarInfo("a" * 101)
        member.size = 1
        member.pax_headers = {"GNU.sparse.map": "0,1", "GNU.sparse.size": "1", "mtime": "1.5"}
        tar.addfile(member, io.BytesIO(b"x"))
    return data.getvalue()[:2048]


def _read_tar(data: bytes) -> None:
    for member in tar_reader.iter_members(tar_reader.open_tar(io.BytesIO(data))):
        assert member.size >= 0


def _tar_header(fields: bytes) -> None:
    """Read a header with a right checksum. `fields`: size, type and the old sparse fields."""
    block = bytearray(tarfile.TarInfo("a").tobuf(tarfile.GNU_FORMAT))
    fields = fields.ljust(39, b"\0")
    block[124:136], block[156], block[386:410] = fields[:12], fields[12], fields[13:37]
    block[482], block[148:156] = fields[37] & 1, b" " * 8
    block[148:155] = b"%06o\0" % sum(block)
    _read_tar(bytes(block) + fields[39:] + bytes(0 if fields[38] else 1024))


def _labels(text: str) -> object:
    pairs = (line.partition("=") for line in text.split("\n"))
    labels = {f"shoal.{name}": value for name, _, value in pairs}
    return extensions.parse_labels(ServiceSpec(name="a", labels=labels))


def _settings(data: bytes) -> object:
    with tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        return config.load_config(Path(file.name))


def _expand(text: str) -> None:
    for expand in (shell_lexer.expand, shell_lexer.expand_words, shell_lexer.expand_heredoc):
        expand(text, {"A": "a/b c.d"}, "\\")


def _mounts(text: str) -> object:
    return mount_points.mount_requests(ContainerCreate(), HostConfig(binds=(text,)))


def _options(text: str) -> dict[str, str]:
    return {name: value for name, _, value in (line.partition("=") for line in text.split("\n"))}


def _log_options(text: str) -> object:
    driver, _, rest = text.partition("\n")
    return driver_options.parse_rotation(
        HostConfig(log_config=LogConfig(type=driver, config=_options(rest)))
    )


def _backup() -> bytes:
    said = dict.fromkeys(("cluster_id", "made_at", "release", "node_id", "hostname"), "a")
    summary = backup_file.BackupSummary(**said, index=1, term=1, is_current=True, objects={})
    return b"".join(backup_file.encode_backup(KEY, summary, [b"state"]))


def _user(text: str) -> object:
    user, _, files = text.partition("\n")
    return user_lookup.resolve(user, (), files, files)


PARSERS = {
    # files
    "dockerfile": Parser(carry_out, [DOCKERFILE], VALUE, memory=40 << 20, steps_per_byte=1000),
    "dockerfile_words": Parser(
        _expand, ["""a"$A"'b'\\$ ${A:-${B:+c}} ${A##*/} ${A%.?} ${A//b*/e}"""], VALUE, 2000
    ),
    "dockerignore": Parser(
        lambda text: "a/b/c.log" in dockerignore.DockerIgnore(text),
        ["# a\n**/*.log\n!a/[b-d]?/\\*\n/a/**/b"], VALUE, steps_per_byte=1000, steps=500_000,
    ),
    "compose": Parser(_compose, [COMPOSE.encode()], steps_per_byte=600, memory=40 << 20),
    "env_file": Parser(
        lambda text: project.evaluate_env(env_files.parse_lines(text, "f: "), {},
            ComposeProblems()),
        ["export A=a # b\nB=\"x\\n${A:-c}$A\"\nC='y'\nD\n"], steps_per_byte=200, memory=20 << 20,
    ),
    "raw_env_file": Parser(lambda text: env_files.parse_raw(text, {}), ["A=b\n# c\n D\n"], ()),
    "text_file": Parser(lambda data: decode_text.decode_file(data, "f"),
                        [b"a\r\n", "a\n".encode("utf-16")]),
    "settings": Parser(_settings, [b'dns = ["10.0.0.53"]\n[labels]\na = "b"\n']),
    "seccomp": Parser(
        lambda text: profile.to_oci_profile(text, frozenset(), (6, 1), "x86_64"),
        [SECCOMP], (profile.ProfileError,),
    ),
    "passwd": Parser(_user, ["a:a\na:x:1:1:A:/home/a:/bin/sh\n", "1:2\nb:x:2:a,c"],
                     (user_lookup.UserError,)),
    "resolv_conf": Parser(parse_resolv_conf, ["nameserver fe80::1%lo\nsearch a b\n"], ()),
    "certificate": Parser(der.subject_and_key, [ssl.DER_cert_to_PEM_cert(CERTIFICATE).encode()]),
    "backup": Parser(
        lambda data: backup_file.BackupReader(io.BytesIO(data), "f", KEY).verify(), [_backup()],
        memory=20 << 20,
    ),
    "raft_log": Parser(wal.scan_segment, [WAL], ()),
    # archives and registries
    "tar": Parser(
        _read_tar, [_tar(tarfile.PAX_FORMAT), _tar(tarfile.GNU_FORMAT),
                    gzip.compress(_tar(tarfile.PAX_FORMAT), mtime=0)], TAR,
    ),
    "tar_header": Parser(
        _tar_header, [b"%011o\0S%011o\0%011o\0\0" % (0, 0, 0), b"%011o\0" % 0 + b"0"], TAR
    ),
    "manifest": Parser(lambda data: manifest.parse(data, "it"), [MANIFEST.encode()]),
    "image_config": Parser(lambda data: manifest.parse_config(data, 1, "it"), [IMAGE.encode()]),
    "challenge": Parser(auth.parse_challenges,
        ['Bearer realm="https://a/t",scope="a\\"b", Basic'], ()),
    "retry_after": Parser(
        lambda text: registry_client.parse_retry_after(text, 0.0),
        ["120", "Fri, 31 Dec 2027 23:59:59 GMT"], (),
    ),
    # messages
    "dns": Parser(dns.parse_query, [dns_wire.make_query(7, "tasks.web.net", dns.A)],
        (dns.MalformedMessage,)),
    "dns_answer": Parser(
        lambda data: dns_lookup._records(data, 12, dns.A),
        [bytes.fromhex("0007818000000001000000000161c00c000100010000003c0004c0000201")],
        dns_lookup.MALFORMED,
    ),
    "protobuf": Parser(
        functools.partial(protobuf.decode, buildkit.SOLVE.request),
        [protobuf.encode(buildkit.SOLVE.request,
                         {"ref": "a", "attrs": {"a": "b"}, "exporters": [{"type": "moby"}]})],
        (protobuf.BadMessage,),
    ),
    "agent_message": Parser(dispatcher.decode_from_agent, [FROM_AGENT], (msgspec.DecodeError,)),
    "manager_message": Parser(dispatcher.decode_to_agent, [TO_AGENT], (msgspec.DecodeError,)),
    "raft_message": Parser(raft.decode, [RAFT], (raft.ProtocolError,)),
    "rpc_error": Parser(functools.partial(rpc.error_from_response, 400), [b'{"message":"a"}'], ()),
    "volume_stream": Parser(
        lambda data: list(stream_format.StreamParser().feed(data)),
        [stream_format.encode(stream_format.Data(1, b"abc"))
         + stream_format.encode(stream_format.Failed("why"))],
    ),
    "api_body": Parser(
        lambda data: parse_json(data, ContainerCreate),
        [b'{"image":"a","Cmd":"b","ExposedPorts":{"80/tcp":{}},"HostConfig":{"Memory":1}}'],
    ),
    # values in requests
    "template": Parser(
        lambda text: go_template.Template(text, None,
            go_template.RenderBudget(2000, 1 << 20)).render(
            {"A": [1.5]}, 100_000
        ),
        ['{{if eq .B "1"}}{{printf "%5s" .A | upper}}{{else}}{{pad "a" 1 2}}{{end}}',
         '{{- range $i, $v := split "a,b" ","}}{{join (split $v "a") `b`}}{{/* c */}}{{end}}'],
        (go_template.BadTemplate,), steps_per_byte=400,
    ),
    "task_template": Parser(
        task_template.check, ['{{.Service.Name}}-{{index .Service.Labels "a"}}'], steps_per_byte=400
    ),
    "labels": Parser(_labels, [
        "depends_on=a:healthy,b\nloss_grace=1m30s\nnear=a\ndevices=/dev/a:/dev/b:rw",
        "autoscale=1-5\nautoscale.cpu=70%\npublish.at=10.0.0.0/8",
    ]),
    "cron": Parser(cron.parse, ["*/5 1-3,7 * jan mon-fri", "@daily"], steps_per_byte=200),
    "route": Parser(functools.partial(route_label.parse.__wrapped__, "x"), ["a.test:80,n=b/c:9"]),
    "redirect": Parser(route_label.parse_hosts, ["www.a.test,*.b.test"], errors=(ValueError,)),
    "constraint": Parser(constraint.parse, ["node.labels.a == b", "node.ip != 10.0.0.0/8"]),
    "name_filter": Parser(
        lambda text: list_filters.name_matches(text, "a" * 40 + "_web.1"),
        ["^(a|bc)+_[a-z]{2,3}\\.\\d$"], steps_per_byte=1000, steps=1_000_000,
    ),
    "reference": Parser(image_reference.parse, [f"a.example:5000/b/c-d_e:1.0@{DIGEST}", "web"]),
    "platform": Parser(manifest.parse_platform, ["linux/arm64/v8"]),
    "api_moment": Parser(lambda text: params.parse_filter_time(text, NOW),
                         ["1700000000.5", "2026-01-02T03:04:05Z", "1h30m"]),
    "build_options": Parser(
        lambda text: frontend_attrs.parse_build_request(_options(text)),
        ['ulimit=nofile=1:2\nmemory=9\nadd-hosts=a=1.2.3.4\ncache-imports=[{"Type":"registry"}]'],
    ),
    "git_address": Parser(git_source.parse_git_url,
                          ["https://a.example/b.git#main:c", "git://a.example/b.git?tag=v1"]),
    "file_mode": Parser(chmod_flag.parse_chmod, ["u=rwX,go-w+s", "0755"], VALUE),
    "bind": Parser(_mounts, ["/a:/b:ro,rslave", "data:/d:nocopy"]),
    "volume_options": Parser(lambda text: local_driver_options.parse_mount_spec(_options(text)),
                             ["type=nfs\ndevice=:/a\no=addr=10.0.0.1,ro"]),
    "cpuset": Parser(cpuset._members, ["0-3,6"], VALUE),
    "subnet": Parser(ipam.parse_subnet, ["10.1.0.0/16", "fd00:1::/64"],
        (ShoalError, ipam.BadSubnet)),
    "log_options": Parser(_log_options, [
        "json-file\nmax-size=1m\nmax-file=3\ncompress=true\nmode=non-blocking\nmax-buffer-size=4k",
        "syslog\nsyslog-address=tcp://a:514\nsyslog-facility=3\ntag={{.Name}}\nenv-regex=^a",
        "gelf\ngelf-address=udp://[::1]:1\ngelf-compression-level=2",
        "fluentd\nfluentd-address=a:1",
    ], steps_per_byte=400),
    "device_rule": Parser(devices.parse_device_rule, ["c 1:* rwm"]),
    "exposed_port": Parser(container_settings.parse_port, ["80/udp"]),
    "signal": Parser(signals.parse_signal, ["SIGRTMIN+3", "15"]),
    "resources": Parser(lambda text: generic_resources.parse(text.split(",")), ["gpu=a,ssd=2"]),
    "listen_address": Parser(lambda text: address.split_host_port(text, 1, "f"),
        ["[::1]:2377", "a:1"]),
    "join_token": Parser(join_tokens.parse, [f"SWMTKN-1-{'0' * 50}-{'0' * 25}"]),
    "backup_key": Parser(backup_key.parse_backup_key, [KEY_TEXT]),
    "kit": Parser(lambda text: recovery_kit.parse_kit(text.encode(errors="replace")), [KIT]),
    "unlock_key": Parser(keyring.parse_unlock_key, [f"SWMKEY-1-{'A' * 43}"]),
    # values of flags and compose files
    "duration": Parser(value_syntax.parse_duration, ["1h30m0.5s"]),
    "size": Parser(value_syntax.parse_size, ["1.5GiB"]),
    "words": Parser(value_syntax.split_command, ["""a "b\\"c" 'd' \\e # f"""]),
    "published": Parser(value_syntax.parse_published_ports, ["80-81:90-91/udp", "0.0.0.0:80:80"],
                        steps=1_000_000, memory=40 << 20),
    "restart": Parser(value_syntax.parse_restart_policy, ["on-failure:3"]),
    "detach_keys": Parser(detach_keys.parse_detach_keys, ["ctrl-p,a,ctrl-@"]),
    "flag_publish": Parser(flag_types.parse_publish, ["published=80,target=81,mode=host"], FLAG,
                           steps=1_000_000, memory=40 << 20),
    "flag_mount": Parser(flag_types.parse_mount, ['type=tmpfs,dst=/a,tmpfs-size=1m,tmpfs-mode=700',
                                       'src=v,"target=/b",ro,volume-opt=a=b'], FLAG),
    "flag_network": Parser(flag_types.parse_network, ["name=a,alias=b"], FLAG),
    "flag_gpus": Parser(flag_types.parse_gpus, ["device=a", "2"], FLAG),
    "flag_ulimit": Parser(flag_types.parse_ulimit, ["nofile=1024:2048"], FLAG),
    "flag_device": Parser(container_create.parse_device, ["/dev/a:/dev/b:rw"], FLAG),
    "flag_external_ca": Parser(swarm_settings.parse_external_ca, ["protocol=cfssl,url=https://a"],
        FLAG),
    "flag_since": Parser(lambda text: logs.parse_timestamp(text, "--since"),
                         ["10m", "2026-01-02T03:04:05", "1700000000"], FLAG),
    "ssh_address": Parser(ssh.parse_ssh_url, ["ssh://me@a.example:22/run/a.sock"], FLAG),
    **INNER_PARSERS,
}  # fmt: skip
