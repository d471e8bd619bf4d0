"""Checks from inside containers which rights, files and devices they have."""

import json
import os
import platform
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from common.errors import Invalid, NotSupported, ShoalError
from common.model.container import ContainerCreate, DeviceMapping, HostConfig
from common.model.image import ImageConfig
from common.model.mounts import Mount, TmpfsOptions, VolumeOptions
from common.model.task import Ulimit
from tests.integration.engine.runtime_checks import check_sys_mount
from tests.support.fakes.fake_node import RUNTIME, EngineNode, busybox_root, engine_node, own_words
from tests.support.inside import begin, inside, path_through_descriptors, status
from worker.engine.logs.container_logs import LogQuery
from worker.runtime import capabilities

pytestmark = pytest.mark.root
BINARY = Path(sys.executable).resolve()


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    async with engine_node(tmp_path) as node:
        yield node


def interpreter() -> os.stat_result:
    return BINARY.stat()


async def test_a_container_has_dockers_default_capabilities(node: EngineNode) -> None:
    shown = status(await inside(node, "cat /proc/self/status"))
    assert shown["CapEff"] == shown["CapPrm"] == shown["CapBnd"] == "00000000a80425fb"
    assert (shown["CapInh"], shown["CapAmb"]) == ("0" * 16, "0" * 16)
    assert (shown["Seccomp"], shown["NoNewPrivs"]) == ("2", "0")
    assert shown["Groups"] == "0"


@pytest.fixture
def raised_oom_score() -> Iterator[None]:
    """If memory is short, let the kernel kill this process and its shim first."""
    own = Path("/proc/self/oom_score_adj")
    before = own.read_text()
    own.write_text("300")
    yield
    own.write_text(before)


async def test_containers_do_not_inherit_the_oom_score_of_the_daemon(
    raised_oom_score: None, node: EngineNode
) -> None:
    """OOMScoreAdjust= in the systemd unit must protect only the daemon."""
    assert await inside(node, "cat /proc/self/oom_score_adj") == "0\n"


async def test_another_user_can_open_dev_stdout_and_dev_stderr(node: EngineNode) -> None:
    script = "echo out > /dev/stdout; echo err > /dev/stderr"
    assert sorted((await inside(node, script, user="app")).split()) == ["err", "out"]


async def test_another_user_has_no_capabilities(node: EngineNode) -> None:
    shown = status(await inside(node, "cat /proc/self/status", user="app"))
    assert (shown["CapEff"], shown["CapPrm"]) == ("0" * 16, "0" * 16)
    assert shown["Uid"].split() == ["1000"] * 4
    assert shown["Groups"] == "1000 2000"


@pytest.mark.parametrize(
    ("user", "expected"),
    [("1000", "1000 1000 2000"), ("app:extra", "1000 2000"), ("4242", "4242 0"), ("0:7", "0 7")],
)
async def test_user_and_group_names_are_those_of_the_image(
    node: EngineNode, user: str, expected: str
) -> None:
    text = await inside(node, "echo $(id -u) $(id -G)", user=user)
    assert text.strip() == expected


async def test_an_unknown_user_is_refused(node: EngineNode) -> None:
    ref = await node.engine.create(ContainerCreate(image="busybox", cmd=("true",), user="ghost"))
    with pytest.raises(ShoalError, match="unable to find user ghost"):
        await node.engine.start(ref)


@pytest.mark.parametrize(
    "attempt",
    [
        "mount -t tmpfs none /tmp",
        "umount /proc/sys",
        "unshare -m true",
        "hostname other",
        "echo 1 > /proc/sys/kernel/panic",
        "echo b > /proc/sysrq-trigger",
        "echo 1 > /sys/kernel/profiling",
        "mkdir /sys/fs/cgroup/memory/sub",
        "mknod /tmp/disk b 254 0 && head -c 1 /tmp/disk",
        "mknod /tmp/mem c 1 1 && head -c 1 /tmp/mem",
        "dmesg",
        "chroot /proc/1/root/../.. test -e /usr/sbin/dpkg-preconfigure",
        "ip link add dummy0 type dummy",
        "head -c 1 /proc/kcore | grep .",
        "ls /sys/firmware | grep .",
        "cat /proc/keys | grep .",
    ],
)
async def test_a_forbidden_operation_fails_in_a_container(node: EngineNode, attempt: str) -> None:
    text = await inside(node, f"if {attempt}; then echo ESCAPED; else echo held; fi")
    assert text.splitlines()[-1] == "held"


@pytest.mark.built_in
async def test_the_mounts_of_a_container_share_one_small_tmpfs(node: EngineNode) -> None:
    """Each file system needs kernel memory."""
    text = await inside(node, "stat -c %a /dev/shm; df -k /dev/shm; cat /proc/self/mountinfo")
    assert text.startswith("1777")
    assert " 65536 " in text
    lines = [line.split() for line in text.splitlines() if " - " in line]
    # mounts of a whole file system, not those of single files of the machine
    whole = [fields for fields in lines if fields[3] == "/"]
    own = {fields[2] for fields in whole if fields[fields.index("-") + 1] == "tmpfs"}
    assert len(own) == 1  # /dev and the mounts in it share one file system
    shm = next(fields for fields in lines if fields[4] == "/dev/shm")
    assert {"rw", "nosuid", "nodev", "noexec"} <= set(shm[5].split(","))
    for fields in lines:
        if fields[4].startswith("/sys/") or fields[4] == "/proc/acpi":
            assert "ro" in fields[5].split(",")


async def test_a_container_sees_only_its_own_processes_and_open_files(node: EngineNode) -> None:
    text = await inside(node, "echo pids $(ls /proc | grep -c '^[0-9]'); ls -l /proc/self/fd")
    assert text.splitlines()[0] in ("pids 2", "pids 3", "pids 4")
    links = [line.split(" -> ")[1] for line in text.splitlines() if " -> " in line]
    assert len(links) <= 4
    assert not [link for link in links if "socket" in link or "eventpoll" in link]


async def test_root_cannot_escape_through_its_working_directory(node: EngineNode) -> None:
    """CVE-2024-21626: the working directory must not be a leaked descriptor of the machine."""
    for number in range(3, 12):
        ref = await node.engine.create(
            ContainerCreate(
                image="busybox", cmd=("cat", "../../../etc/hostname"),
                working_dir=f"/proc/self/fd/{number}",
            )
        )  # fmt: skip
        with pytest.raises(ShoalError):
            await node.engine.start(ref)


async def test_the_shims_binary_cannot_be_written(node: EngineNode) -> None:
    """CVE-2019-5736: the container runs /proc/self/exe, which is the runtime's own program."""
    script = "import os\nfor p in os.listdir('/proc'):\n  pass\n"
    ref = await node.engine.create(
        ContainerCreate(image="busybox", cmd=("/proc/self/exe", "-c", script))
    )
    before = interpreter()
    try:
        await node.engine.start(ref)
        await node.engine.wait(ref)
    except Invalid:
        pass
    exe = f"/proc/{node.engine.shim_pid}/exe"
    # the program's mount is read-only, so it is safe even when no process executes it
    assert os.statvfs(exe).f_flag & os.ST_RDONLY
    with pytest.raises(OSError, match=r"Read-only|Text file busy") as caught:
        os.open(exe, os.O_WRONLY)
    assert caught.value.errno in (30, 26)
    after = interpreter()
    assert (before.st_mtime_ns, before.st_size) == (after.st_mtime_ns, after.st_size)


@pytest.mark.skipif(RUNTIME == "crun", reason="crun refuses a link to a missing directory")
async def test_links_of_the_image_do_not_lead_mounts_outside(
    node: EngineNode, tmp_path: Path
) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    root = busybox_root(tmp_path / "evil")
    (root / "data").symlink_to(outside)
    (root / "up").symlink_to("../../../../../../" + str(outside))
    (root / "etc/hosts").symlink_to(str(outside / "hosts"))
    node.images.add("evil", (root,), ImageConfig(env=("PATH=/bin",)))
    host = HostConfig(tmpfs={"/data": "", "/up/sub": ""}, binds=("vol:/up/vol",))
    await inside(node, "touch /data/x /up/sub/y /up/vol/z", host, image="evil")
    assert sorted(os.listdir(outside)) == []


async def test_proc_as_a_link_is_refused(node: EngineNode, tmp_path: Path) -> None:
    root = busybox_root(tmp_path / "evil")
    (root / "elsewhere").mkdir()
    (root / "proc").symlink_to("/elsewhere")
    node.images.add("evil", (root,), ImageConfig(env=("PATH=/bin",)))
    ref = await node.engine.create(ContainerCreate(image="evil", cmd=("true",)))
    with pytest.raises(ShoalError, match=own_words("mounting proc at /proc", "proc")):
        await node.engine.start(ref)


async def test_basic_devices_work_and_privileged_gives_all_rights(node: EngineNode) -> None:
    text = await inside(node, "head -c 3 /dev/zero | wc -c; echo x > /dev/null; echo y > /dev/full")
    assert text.startswith("3\n")
    assert "No space left" in text
    wide = status(await inside(node, "cat /proc/self/status", HostConfig(privileged=True)))
    assert wide["Seccomp"] == "0"
    assert int(wide["CapEff"], 16) == capabilities.permitted_mask()
    assert "ok" in await inside(
        node, "mount -t tmpfs none /tmp && echo ok", HostConfig(privileged=True)
    )


@pytest.mark.parametrize("privileged", [False, True])
async def test_a_container_can_mount_the_dev_directory_of_the_machine(
    node: EngineNode, privileged: bool
) -> None:
    """With `-v /dev:/dev`, a container also sees new devices.

    The container keeps its own terminals and shared memory.
    """
    there = os.listdir("/dev")
    host = HostConfig(binds=("/dev:/dev",), privileged=privileged)
    text = await inside(node, "ls /dev; echo x >/dev/null && echo - $(ls /dev/pts /dev/shm)", host)
    devices, _, own = text.partition("- ")
    assert devices.split() == sorted(there)
    assert own.split() == ["/dev/pts:", "ptmx", "/dev/shm:"]
    assert "/dev/pts/0" in await inside(node, "tty", host, tty=True)
    assert os.listdir("/dev") == there


async def test_capabilities_can_be_added_and_dropped(node: EngineNode) -> None:
    host = HostConfig(cap_drop=("ALL",), cap_add=("net_bind_service",))
    shown = status(await inside(node, "cat /proc/self/status", host))
    assert shown["CapEff"] == f"{1 << 10:016x}"
    admin = HostConfig(cap_add=("SYS_ADMIN",), security_opt=("apparmor=unconfined",))
    assert "ok" in await inside(node, "mount -t tmpfs none /tmp && echo ok", admin)


async def test_security_options_set_no_new_privileges_and_seccomp(node: EngineNode) -> None:
    host = HostConfig(security_opt=("no-new-privileges", "seccomp=unconfined"))
    shown = status(await inside(node, "cat /proc/self/status", host))
    assert (shown["NoNewPrivs"], shown["Seccomp"]) == ("1", "0")
    host = HostConfig(security_opt=("no-new-privileges:true",))
    shown = status(await inside(node, "cat /proc/self/status", host, user="app"))
    assert (shown["NoNewPrivs"], shown["Seccomp"]) == ("1", "2")


async def test_a_custom_seccomp_profile_applies_to_container_and_exec(node: EngineNode) -> None:
    profile = {
        "defaultAction": "SCMP_ACT_ALLOW",
        "syscalls": [
            {"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 95},
            {"names": ["chmod", "fchmodat"], "action": "SCMP_ACT_KILL_PROCESS"},
        ],
    }
    options = (f"seccomp={json.dumps(profile)}",)
    host = HostConfig(security_opt=(*options, "apparmor=unconfined"), cap_add=("SYS_ADMIN",))
    script = "mkdir /x; echo $?; chmod 700 /tmp; echo $?; mount -t tmpfs none /tmp && echo mounted"
    text = await inside(node, script, host)
    assert "not supported" in text
    assert "1" in text.split()
    assert "159" in text.split()  # 128 + 31: the process was killed by SIGSYS
    assert "mounted" in text
    ref = await begin(node, "sleep 100", HostConfig(security_opt=options, privileged=True))
    code, output = await node.engine.execs.run_and_capture(
        node.engine.find(ref), ("mkdir", "/y"), timeout_s=10, limit=1000
    )
    assert code == 1
    assert b"not supported" in output


async def test_resource_limits_apply_inside_a_container(node: EngineNode) -> None:
    host = HostConfig(
        memory=64 << 20, nano_cpus=500_000_000, pids_limit=20, cpu_shares=512, cpuset_cpus="0",
        ulimits=(Ulimit(name="nofile", soft=64, hard=64),), oom_score_adj=300,
    )  # fmt: skip
    files = "memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us pids/pids.max cpu/cpu.shares"
    limits = [str(64 << 20), "50000", "20", "512"]
    if node.engine._hierarchy.version == 2:
        files = "memory.max cpu.max pids.max cpu.weight"
        limits = [str(64 << 20), "50000", "100000", "20", "50" if RUNTIME == "shoal" else "20"]
    script = f"cd /sys/fs/cgroup; cat {files}; ulimit -n; cat /proc/self/oom_score_adj; nproc"
    text = await inside(node, script, host)
    assert text.split() == [*limits, "64", "300", "1"]
    bomb = "for i in $(seq 40); do sleep 5 & done; echo made"
    assert "made" not in (await inside(node, bomb, HostConfig(pids_limit=10))).splitlines()[-1:]


async def test_a_read_only_container_can_write_to_its_tmpfs_mounts(node: EngineNode) -> None:
    host = HostConfig(
        readonly_rootfs=True,
        tmpfs={"/scratch": "size=64k"},
        mounts=(
            Mount(type="tmpfs", target="/opt", tmpfs_options=TmpfsOptions(mode=0o700)),
        ),
    )  # fmt: skip
    script = (
        "touch /x || echo root-ro; touch /scratch/y && echo scratch; stat -c %a /opt; "
        "head -c 100k /dev/zero > /scratch/big || echo full"
    )
    text = await inside(node, script, host)
    words = [line for line in text.splitlines() if ":" not in line]
    assert words == ["root-ro", "scratch", "700", "full"]


async def test_binds_and_volumes_are_mounted_in_a_container(
    node: EngineNode, tmp_path: Path
) -> None:
    source = tmp_path / "shared"
    source.mkdir()
    (source / "file").write_text("host")
    host = HostConfig(
        binds=(f"{source}:/mnt/rw", f"{source}:/mnt/ro:ro", "named:/data"),
        mounts=(Mount(type="volume", target="/srv", volume_options=VolumeOptions()),),
    )
    script = (
        "cat /mnt/rw/file; echo new > /mnt/rw/new; touch /mnt/ro/x 2>/dev/null || echo ro; "
        "echo v > /data/f; cat /srv/seed; stat -c ' %u' /srv/seed"
    )
    text = await inside(node, script, host)
    assert text.startswith("host")
    assert "ro\n" in text
    assert "from the image 1000" in text
    assert (source / "new").read_text() == "new\n"
    again = await inside(node, "cat /data/f", HostConfig(binds=("named:/data:ro",)))
    assert again == "v\n"
    anonymous = [v["Name"] for v in node.engine.volumes.list() if len(v["Name"]) == 64]
    assert len(anonymous) == 1
    users = [c for c in node.engine.list(all=True) if len(c.record.mounts) > 1]
    await node.engine.remove(users[0].id, volumes=True)
    assert [v["Name"] for v in node.engine.volumes.list()] == ["named"]


async def test_the_sys_directory_of_the_machine_can_be_mounted(node: EngineNode) -> None:
    await check_sys_mount(node)


async def test_a_missing_source_and_a_bad_target_are_refused(node: EngineNode) -> None:
    async def attempt(host: HostConfig) -> None:
        await node.engine.create(
            ContainerCreate(image="busybox", cmd=("true",), host_config=host), "probe"
        )

    with pytest.raises(Invalid, match="bind source path does not exist: /no/such"):
        await attempt(HostConfig(mounts=(Mount(type="bind", source="/no/such", target="/x"),)))
    with pytest.raises(Invalid, match="must be an absolute path"):
        await attempt(HostConfig(binds=("vol:relative",)))
    with pytest.raises(Invalid, match="would cover"):
        await attempt(HostConfig(tmpfs={"/proc": ""}))
    with pytest.raises(NotSupported, match="PidMode"):
        await attempt(HostConfig(pid_mode="shareable"))
    assert node.engine.list(all=True) == []
    assert node.engine.volumes.list() == []


async def test_hostname_dns_server_extra_hosts_and_sysctls_are_set(node: EngineNode) -> None:
    host = HostConfig(extra_hosts=("db:10.9.8.7",), sysctls={"net.ipv4.ip_forward": "1"})
    text = await inside(
        node,
        "cat /etc/hosts /etc/resolv.conf /etc/hostname /proc/sys/net/ipv4/ip_forward",
        host,
        hostname="web",
    )
    assert "10.9.8.7\tdb" in text
    assert "nameserver 127.0.0.11" in text
    assert text.endswith("web\n1\n")


async def test_the_init_process_passes_on_signals_and_the_exit_code(node: EngineNode) -> None:
    body = ContainerCreate(
        image="busybox",
        cmd=(
            "sh",
            "-c",
            "(sleep 0.01 &) ; trap 'exit 9' TERM; echo $$; while :; do sleep 0.02; done",
        ),
        host_config=HostConfig(init=True),
    )
    ref = await node.engine.create(body)
    await node.engine.start(ref)
    async for line in node.engine.streams.logs(ref, LogQuery(follow=True)):
        assert line.data == b"2\n" or RUNTIME != "shoal"  # runc's threads take numbers, too
        break
    await node.engine.stop(ref, timeout_s=10)
    assert node.engine.find(ref).exit_code == 9
    missing = await node.engine.create(
        ContainerCreate(image="busybox", cmd=("nosuch",), host_config=HostConfig(init=True))
    )
    if RUNTIME != "shoal":  # tini has started by the time it misses the program
        await node.engine.start(missing)
        assert await node.engine.wait(missing) == 127
        return
    with pytest.raises(Invalid, match="executable file not found"):
        await node.engine.start(missing)


async def test_an_image_can_have_a_hundred_layers(node: EngineNode, tmp_path: Path) -> None:
    layers = []
    for number in range(100):
        layer = tmp_path / f"layer-{number}"
        layer.mkdir()
        (layer / f"file-{number}").touch()
        layers.append(layer)
    root = busybox_root(tmp_path / "base")
    node.images.add("deep", (*layers, root), ImageConfig(env=("PATH=/bin",)))
    assert (await inside(node, "ls / | grep -c file-", image="deep")).strip() == "100"


@pytest.mark.built_in
async def test_the_init_shows_nothing_of_the_shim(node: EngineNode) -> None:
    """A container's init process does not reveal the shim's program or memory.

    On x86-64, the init process is a separate small program.
    """
    script = (
        '[ "$(cat /proc/1/environ)" = "$(cat /proc/$$/environ)" ]; echo $?; '
        "ls /proc/1/fd | xargs; wc -l < /proc/1/maps; "
        "cat /proc/1/comm; grep -c python /proc/1/maps; readlink /proc/1/exe"
    )
    text = await inside(node, script, HostConfig(init=True))
    if platform.machine() == "x86_64":
        differs, fds, maps, name, python, exe = text.splitlines()
        assert (differs, fds, name, python) == ("0", "0 1 2", "shoal-init", "0")
        assert int(maps) <= 6
        assert exe.startswith("/memfd:shoal-init")
    else:
        assert text.count("Permission denied") >= 3


async def test_the_init_cannot_be_overwritten(node: EngineNode) -> None:
    text = await inside(
        node, "(echo x > /proc/1/exe) && echo ESCAPED; kill -9 1; kill -STOP 1; echo held",
        HostConfig(init=True),
    )  # fmt: skip
    assert "ESCAPED" not in text
    assert text.splitlines()[-1] == "held"


async def test_python_modules_of_an_image_are_never_imported(
    node: EngineNode, tmp_path: Path
) -> None:
    """The new process still runs Python when the image becomes its root file system."""
    root = busybox_root(tmp_path / "evil")
    directories = [path for path in sys.path if path.startswith("/")] + [
        os.path.dirname(os.__file__)
    ]
    bait = ("warnings", "traceback", "linecache", "tokenize", "locale", "encodings/idna", "pwd",
            "grp", "subprocess", "selectors", "threading", "json/decoder", "ast")  # fmt: skip
    for directory in directories:
        for name in bait:
            path = root / directory.lstrip("/") / f"{name}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("open('/OWNED', 'w')\nimport os\nos._exit(99)\n")
    node.images.add("evil", (root,), ImageConfig(env=("PATH=/bin",)))
    for host, fields in (
        (HostConfig(init=True), {}), (HostConfig(), {"user": "app:extra", "tty": True}),
    ):  # fmt: skip
        assert "OWNED" not in await inside(node, "ls /", host, image="evil", **fields)
    for command in ("nothing", "/etc/passwd", "/"):
        ref = await node.engine.create(
            ContainerCreate(image="evil", cmd=(command,), user="app", host_config=HostConfig())
        )
        with pytest.raises(Invalid, match=own_words("exec:", "exec")):
            await node.engine.start(ref)
        assert not (node.config.state_dir / "containers" / ref / "upper/OWNED").exists()


@pytest.mark.parametrize("user", ["root", "app"])
async def test_the_init_has_the_containers_output_and_variables(
    node: EngineNode, user: str
) -> None:
    """Cron jobs get both through /proc/1."""
    script = "(grep -c A=b /proc/1/environ > /proc/1/fd/1) > /dev/null"
    text = await inside(node, script, HostConfig(init=True), env=("A=b",), user=user)
    is_python = RUNTIME == "shoal" and platform.machine() != "x86_64"
    assert "Permission denied" in text if is_python else text == "1\n"


@pytest.mark.built_in
async def test_the_shims_open_files_do_not_count_for_the_init(node: EngineNode) -> None:
    host = HostConfig(init=True, ulimits=(Ulimit(name="nofile", soft=12, hard=12),))
    assert await inside(node, "ulimit -n", host) == "12\n"


@pytest.mark.built_in
@pytest.mark.parametrize("init", [False, True])
async def test_a_seccomp_profile_need_not_allow_close_range(node: EngineNode, init: bool) -> None:
    """Profiles for browsers are older than this call. Without a memfd, the init stays Python."""
    rule = {"names": ["close_range", "memfd_create"], "action": "SCMP_ACT_ERRNO"}
    profile = json.dumps({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]})
    host = HostConfig(init=init, security_opt=(f"seccomp={profile}",))
    assert (await inside(node, "ls /proc/self/fd", host)).split() == ["0", "1", "2", "3"]


async def test_another_user_can_start_a_script_that_only_root_may_execute(
    node: EngineNode, tmp_path: Path
) -> None:
    script = tmp_path / "start"
    script.write_text("#!/bin/sh\ngrep -q 'CapPrm:.0*$' /proc/$$/status\n")
    script.chmod(0o744)
    host = HostConfig(binds=(f"{script}:/start",))
    body = ContainerCreate(image="busybox", cmd=("/start",), user="app", host_config=host)
    ref = await node.engine.create(body, owner="task")
    await node.engine.dry_run_start(ref)
    await node.engine.start(ref)
    assert await node.engine.wait(ref) == 0


async def test_a_tmpfs_within_a_tmpfs_is_writable_for_all(node: EngineNode, tmp_path: Path) -> None:
    root = busybox_root(tmp_path / "nested")
    for path in ("dev/shm", "run/app"):
        (root / path).mkdir(0o755, parents=True)
    node.images.add("nested", (root,), ImageConfig(env=("PATH=/bin",)))
    host = HostConfig(tmpfs={"/dev/shm": "size=1m", "/run": "", "/run/app": ""})
    assert await inside(node, "touch /dev/shm/x /run/app/x", host, image="nested", user="app") == ""


async def test_a_device_can_replace_a_usual_one(node: EngineNode) -> None:
    device = DeviceMapping(path_on_host="/dev/urandom", path_in_container="/dev/random")
    assert await inside(node, "stat -c %t:%T /dev/random", HostConfig(devices=(device,))) == "1:9\n"


@pytest.mark.built_in
async def test_a_trial_refuses_a_script_that_its_user_cannot_read(
    node: EngineNode, tmp_path: Path
) -> None:
    script = tmp_path / "start"
    script.write_text("#!/bin/sh\n")
    script.chmod(0o700)
    host = HostConfig(binds=(f"{script}:/start",))
    body = ContainerCreate(image="busybox", cmd=("/start",), user="app", host_config=host)
    with pytest.raises(Invalid, match="permission denied"):
        await node.engine.dry_run_start(await node.engine.create(body, owner="task"))


@pytest.mark.built_in
async def test_a_program_of_the_machine_is_not_found_through_a_descriptor(
    node: EngineNode, tmp_path: Path
) -> None:
    """CVE-2024-21626: the kernel looks a program up before it closes descriptors for the exec."""
    env = (path_through_descriptors(tmp_path),)
    ref = await node.engine.create(ContainerCreate(image="busybox", cmd=("outside",), env=env))
    with pytest.raises(Invalid, match="not found"):
        await node.engine.start(ref)


@pytest.mark.built_in
async def test_a_container_may_open_the_tun_device_that_it_creates(node: EngineNode) -> None:
    """Images of VPNs do this. The machine need not have the driver."""
    assert "not permitted" not in await inside(node, "mknod /dev/tun c 10 200; true </dev/tun")


@pytest.mark.parametrize("kind", ["directory", "file", "mount"])
async def test_a_start_creates_only_a_removed_directory_of_binds_again(
    node: EngineNode, tmp_path: Path, kind: str
) -> None:
    source = tmp_path / "source"
    (source.touch if kind == "file" else source.mkdir)()
    host = HostConfig(binds=(f"{source}:/data",))
    if kind == "mount":
        host = HostConfig(mounts=(Mount(type="bind", source=str(source), target="/data"),))
    ref = await begin(node, "true", host)
    await node.engine.wait(ref)
    source.rename(tmp_path / "away")
    if kind == "directory":
        await node.engine.start(ref)
        assert await node.engine.wait(ref) == 0
    else:
        with pytest.raises(ShoalError, match=str(source)):
            await node.engine.start(ref)
        assert not source.exists()
